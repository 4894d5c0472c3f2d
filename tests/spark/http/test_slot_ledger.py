"""What a replica tells its routers, and whom a held turn lets go first, on a clock that the test controls."""

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from dspark_spark.http.router_offers import Offer, wait_for_slot
from dspark_spark.http.slot_ledger import ROUTER_SILENCE_S, SlotLedger
from dspark_spark.requests import load_protocol
from dspark_spark.requests.load_protocol import OfferKind, Probe, RouterState


def make_ledger(slots, is_kv_pool_full=False):
    clock = SimpleNamespace(now_s=100.0)
    return SlotLedger(slots, lambda: is_kv_pool_full, lambda: clock.now_s), clock


def make_generation(choice_count=1, prompt_tokens=10, ttft_s=1.0):
    request = SimpleNamespace(priority=0, prompt_ids=range(prompt_tokens), resumed_ids=())
    fields = {"request": request, "finish_reason": None, "cached_tokens": 0, "started_at": 1, "first_at": 1 + ttft_s}
    return SimpleNamespace(choices=[SimpleNamespace(**fields) for _ in range(choice_count)])


def test_a_routers_limit_changes_only_with_what_it_cannot_count():
    ledger, _ = make_ledger(4)
    with ledger.open_claim("a") as claim:
        assert ledger.describe_capacity("a") == b"4% maxconn:4\n"
        assert ledger.describe_capacity("b") == b"3% maxconn:3\n"
        batch = make_generation(32)
        ledger.start(claim, batch)
        assert ledger.describe_capacity("a") == b"1% maxconn:1\n"
        assert ledger.describe_capacity("b") == b"0% maxconn:1\n"
        ledger.record_state(RouterState("b", waiting=1))
        assert ledger.describe_capacity("b") == b"1% maxconn:1\n"
        for choice in batch.choices[2:]:
            choice.finish_reason = "stop"
        assert ledger.describe_capacity("a") == b"3% maxconn:3\n"


def test_weights_stay_in_haproxys_range_and_never_look_unreported():
    assert make_ledger(100)[0].describe_capacity("a") == b"101% maxconn:100\n"
    assert make_ledger(300)[0].describe_capacity("a") == b"256% maxconn:300\n"
    assert make_ledger(8, is_kv_pool_full=True)[0].describe_capacity("a") == b"1% maxconn:8\n"


def test_the_time_of_a_prompt_follows_the_earlier_ones():
    ledger, _ = make_ledger(1)
    with ledger.open_claim("a") as claim:
        ledger.start(claim, make_generation(prompt_tokens=1000, ttft_s=2))
    assert ledger.estimate_prefill_s(4000) == pytest.approx(8)


def test_any_bytes_are_a_state_and_only_a_whole_probe_is_one():
    header = b"id=a replicas=2 moved=- waiting=" + b"9" * 5000 + b" \xff=1 free_slots=\xb2"
    assert RouterState.parse(header) == RouterState("a", replicas=2)
    probe = Probe("a", 255)
    line = load_protocol.format_probe(probe).encode()
    assert [load_protocol.parse_probe(data) for data in (line, line + b"\r\n", line[:-1])] == [probe, None, None]


async def test_a_seat_that_a_replica_has_left_takes_no_news_from_its_present_seat():
    ledger, _ = make_ledger(2)
    probes = [Probe("a", 0), Probe("a", 1)]
    async with asyncio.timeout(60):  # the ledger's clock stands still, so only news ends a probe
        assert [await ledger.answer_probe(probe) for probe in probes] == [b"2% maxconn:2\n"] * 2
        with ledger.open_claim("b"):
            assert [await ledger.answer_probe(probe) for probe in probes] == [b"1% maxconn:1\n"] * 2


@pytest.mark.parametrize(("router_id", "age_s"), [("b", 0), ("a", ROUTER_SILENCE_S)], ids=["another's", "an old one"])
async def test_only_a_recent_notice_of_its_own_router_hands_a_turn_back(router_id, age_s):
    ledger, clock = make_ledger(1)
    state = RouterState("a", replicas=1)
    ledger.record_withdrawal(router_id)
    clock.now_s += age_s
    ledger.record_state(state)
    offer = Offer(OfferKind.LATER_TURN, state, 0)
    with ledger.open_claim("a"), ledger.open_claim(None) as claim, ledger.open_claim(None) as late_claim:
        holding = asyncio.create_task(wait_for_slot(ledger, claim, offer, 10))
        await asyncio.sleep(0)
        assert not holding.done()
        ledger.record_withdrawal("a")
        ledger.record_closed_port()
        assert not await asyncio.wait_for(holding, 60)
        assert not await wait_for_slot(ledger, late_claim, offer, 10)


@pytest.mark.parametrize(
    "state", [{"waiting": 1, "entered": 1}, {"moved": 1}], ids=["an older request", "a moved stream"]
)
async def test_a_held_turn_leaves_a_free_slot_to_the_queue_until_its_router_falls_silent(state):
    ledger, clock = make_ledger(1)
    offer = Offer(OfferKind.LATER_TURN, RouterState("a", replicas=1, **state), 0)
    ledger.record_state(RouterState("a", replicas=1, **{"waiting": 1, "entered": 1} | state))
    with ledger.open_claim(None) as claim:
        holding = asyncio.create_task(wait_for_slot(ledger, claim, offer, 10))
        await asyncio.sleep(0)
        assert not holding.done()
        assert ledger.count_waiting_outside() == 2
        assert ledger.describe_capacity("a") == b"1% maxconn:1\n"
        clock.now_s += ROUTER_SILENCE_S + 1
        ledger.announce_change()
        assert await holding
        assert ledger.count_waiting_outside() == 0


async def test_later_requests_in_the_engines_queue_do_not_starve_a_held_turn():
    ledger, _ = make_ledger(1)
    state = RouterState("a", replicas=1)
    ledger.record_state(state)
    with ExitStack() as older, ledger.open_claim(None) as claim:
        older.enter_context(ledger.open_claim("a"))
        holding = asyncio.create_task(wait_for_slot(ledger, claim, Offer(OfferKind.LATER_TURN, state, 0), 10))
        await asyncio.sleep(0)
        assert ledger.describe_capacity("a") == b"0% maxconn:1\n"  # or the router would refill the slot at once
        with ledger.open_claim(None) as younger:
            ledger.start(younger, make_generation())
            assert not holding.done()
            older.close()
            assert await asyncio.wait_for(holding, 60)


async def test_a_held_turn_stays_with_its_cache_while_its_line_moves():
    ledger, clock = make_ledger(1)
    with ledger.open_claim("a") as earlier:
        ledger.start(earlier, make_generation(prompt_tokens=10, ttft_s=1))

    async def let_others_pass(count):
        state = ledger.find_router("a").state
        ledger.record_state(RouterState("a", replicas=2, waiting=1, entered=state.served + count + 1))
        for _ in range(10):
            await asyncio.sleep(0)

    await let_others_pass(0)
    offer = Offer(OfferKind.LATER_TURN, RouterState("a", replicas=2), 0)
    with ExitStack() as first, ledger.open_claim("a"), ledger.open_claim(None) as claim:
        first.enter_context(ledger.open_claim("a"))
        holding = asyncio.create_task(wait_for_slot(ledger, claim, offer, 10))
        await asyncio.sleep(0)
        await let_others_pass(10)
        assert not holding.done()  # its prompt takes a second
        clock.now_s += 1
        first.close()
        await let_others_pass(10)
        clock.now_s += 1
        await let_others_pass(2)
        assert not holding.done()
        await let_others_pass(1)
        assert holding.done()
        assert not holding.result()

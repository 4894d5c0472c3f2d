"""Long texts behind the wire: what a drafter reads of them, what travels for that, and that drafts never stop."""

import random
from dataclasses import replace
from itertools import pairwise

import pytest

from dspark.drafters.draft_window import with_draft_window
from dspark.errors import UserError
from dspark.lab.sim.toy_states import StrictStates
from dspark.models.engines.engine import Options
from dspark.startup import speculative
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_workers.server import WorkerSettings, find_drafter
from tests.support.drafts import known_text, tamper
from tests.support.rig import build_rig, plain_settings

pytestmark = pytest.mark.usefixtures("retry_at_once")

TEXT, REACH = random.Random(0).choices(range(3, 200), k=900), 128


def served(parts, reach=REACH, length=None, slots=2, files=None, **hello):
    parts = replace(parts, drafter=replace(parts.drafter, config=with_draft_window(parts.drafter.config, reach)))
    settings = plain_settings(slots, 1000, prefill_chunk=96, enable_prefix_caching=True, prefix_cache_gib=0.1)
    worker = parts.worker(slots, length or reach or 1000, step_deadline_ms=600_000, **hello)
    return build_rig(parts, worker=worker, settings=settings, files=files)


def drafts_of(rig, monkeypatch):
    """Record drafts by their anchor's position. Their confidences depend on all that the drafter has read."""
    seen = {}

    def spy(draft):
        seen[draft.anchor_position] = list(draft.proposal.tokens), list(draft.proposal.confidences)
        return draft.proposal

    tamper(monkeypatch, rig.wire.worker, spy)
    return seen


def has_no_pause(rig, answer):
    return not (answer.last.stats.target_only_steps > 1 or rig.wire.worker.counters.failed_steps)


@pytest.mark.expensive_except("100-block-128")
@pytest.mark.parametrize(
    ("kind", "reach"), [("block", REACH), ("model", REACH), ("translated", 256), ("head", REACH), ("head", 0)]
)
@pytest.mark.parametrize("first", [100, 500])
def test_a_later_turn_gets_the_drafts_of_a_miss_for_few_bytes(request, monkeypatch, kind, reach, first):
    parts = request.getfixturevalue(kind)
    hit, miss = served(parts, reach), served(parts, reach)
    turn = [*TEXT[:first], *hit.answer(TEXT[:first]).ids, *TEXT[first : first + 20]]
    sent, drafts = hit.link.sent_bytes, [drafts_of(rig, monkeypatch) for rig in (hit, miss)]
    later, fresh = (rig.answer(turn, max_tokens=80) for rig in (hit, miss))
    assert later.last.cached_tokens >= first > fresh.last.cached_tokens
    assert later.ids == fresh.ids
    assert drafts[0] == drafts[1]
    assert drafts[0][len(turn)][1][0] > 0
    assert has_no_pause(hit, later)
    steps = 400 * len(drafts[0])
    assert hit.link.sent_bytes - sent < 2 * parts.drafter.config.tap_width * (REACH + 80) + 4 * len(turn) + steps
    hit.check_idle()


@pytest.mark.parametrize(("first", "later"), [(200, 200), (600, 600), (400, 800)])
def test_a_hit_on_disk_gets_the_drafts_of_a_miss(block, monkeypatch, tmp_path, first, later):
    def answer(length, folder):
        rig = served(block, files=PrefixFiles(tmp_path / folder, 1 << 30, "tiny"))
        rig.answer([1], max_tokens=3)  # the link is up behind this
        drafts = drafts_of(rig, monkeypatch)
        cached = rig.answer(TEXT[:length]).last.cached_tokens
        rig.engine.stop()
        return cached, drafts

    answer(first, "used")
    reusable = first - 1 if first == later else first
    assert answer(later, "used") == (reusable // BLOCK * BLOCK, answer(later, "new")[1])


def test_a_recurrent_target_goes_on_from_memory_after_a_hit_on_disk_that_brought_only_a_window_of_taps(block, tmp_path):
    for _ in range(2):
        rig = served(replace(block, model=StrictStates(block.model, 1000)), files=PrefixFiles(tmp_path, 1 << 30, ""))
        first = rig.answer(TEXT[:600], max_tokens=12)
        later = rig.answer([*TEXT[:600], *first.ids, 5], max_tokens=2) if first.last.cached_tokens else None
        rig.engine.stop()
    assert first.last.cached_tokens == 592 < 600 < later.last.cached_tokens


def test_the_memory_for_taps_goes_by_the_pool_and_not_by_the_slots(block):
    """A system refuses a mapping that is larger than its memory, however little of it would be written."""
    parts = replace(block, drafter=replace(block.drafter, config=with_draft_window(block.drafter.config, 0)))
    rig = build_rig(parts, worker=parts.worker(8, 1000), settings=plain_settings(8, 1000, kv_cache_tokens=1000))
    rig.finish(*(rig.ask(TEXT[start : start + 200], max_tokens=100) for start in range(4)))
    taps = rig.engine.core.contexts.client.taps
    assert (len(taps.store.rows) < 1500, taps.positions["dropped"]) == (True, 0)
    assert rig.total("num_preemptions_total")


@pytest.mark.parametrize("kind", ["block", "model", "head"])
def test_a_worker_that_takes_over_drafts_as_for_a_new_request(request, monkeypatch, kind):
    fresh, rig = (served(request.getfixturevalue(kind)) for _ in range(2))
    reader = rig.ask(TEXT[:300], max_tokens=300)
    while len(reader.ids) < 90:
        rig.engine.step()
    rig.wire.replace_worker(rig.parts.worker(2, REACH, step_deadline_ms=600_000))
    drafts, expected = drafts_of(rig, monkeypatch), drafts_of(fresh, monkeypatch)
    rig.finish(reader)
    fresh.answer([*TEXT[:300], *reader.ids][: min(drafts)], max_tokens=600 - min(drafts))
    assert len(drafts) > 10
    assert drafts == expected
    assert rig.wire.worker.counters.failed_steps == 0


@pytest.mark.expensive_except("True-*")
@pytest.mark.parametrize("kind", ["block", "model", "translated", "head"])
@pytest.mark.parametrize("bare_tokens", [True, False])
def test_a_request_that_outgrows_the_worker_keeps_its_drafts(request, kind, bare_tokens):
    rig = served(request.getfixturevalue(kind), 0, length=96, bare_tokens=bare_tokens)
    first = rig.answer(TEXT[:70], max_tokens=110)
    later = rig.answer([*TEXT[:70], *first.ids, 5, 6], max_tokens=70)
    assert has_no_pause(rig, first)
    assert has_no_pause(rig, later)
    assert first.ids == rig.answer(TEXT[:70], max_tokens=110, speculate=False).ids


def test_a_draft_model_with_its_own_reach_drafts_right_behind_a_move(model):
    rig = served(model, model.drafter.config.draft_window)
    reader = rig.ask(TEXT[: model.drafter.config.draft_window - 30], max_tokens=60)
    while not reader.ids:
        rig.engine.step()
    rig.wire.idle_slices = 0
    rig.finish(reader)
    assert has_no_pause(rig, reader)


def test_an_opening_keeps_to_the_pace_of_the_link(block):
    rig = served(block)
    rig.answer(TEXT[:500], max_tokens=4)
    rig.link.pace(10)
    before = rig.wire.worker.counters.context_rows
    rig.answer(TEXT[:500], max_tokens=4)
    assert (rig.wire.worker.counters.context_rows - before, rig.link.last_error) == (10, None)


def test_a_block_drafter_knows_the_whole_text_and_the_verifier_keeps_only_the_window(block, monkeypatch):
    rig, known = served(block), []
    store = rig.engine.core.contexts.client.taps.store

    def spy(draft):
        known.append((known_text(rig.wire.worker, draft), store.held_bytes // store.rows[0].nbytes))
        return draft.proposal

    tamper(monkeypatch, rig.wire.worker, spy)
    text = [*TEXT[:700], *rig.answer(TEXT[:700], max_tokens=150).ids]
    assert all(own == text[: len(own)] and len(own) > 700 and held <= REACH + BLOCK for own, held in known)
    assert store.cached_bytes // store.rows[0].nbytes <= REACH + 150
    assert store.held_bytes == 0


def test_the_opening_stays_in_the_window(block, model, monkeypatch):
    rig = served(model)
    seen = []
    contexts = rig.wire.worker._chains.drafter._contexts
    tamper(
        monkeypatch, rig.wire.worker, lambda draft: seen.append([*contexts.text(draft.chain.slot)]) or draft.proposal
    )
    rig.answer(TEXT[:500], max_tokens=100)
    assert all(text[:16] == TEXT[:16] and REACH // 2 < len(text) <= REACH for text in seen)
    assert sum(len(later) < len(earlier) for earlier, later in pairwise(seen)) == 2
    short, rig = served(block), served(block)
    short.answer(TEXT[:40], max_tokens=4)
    rig.answer(TEXT[:500], max_tokens=4)
    (opening,), (kept,) = (one.wire.worker._leases._state._kept.values() for one in (short, rig))
    assert (kept[:16] == opening[:16]).all()


def test_a_hit_is_cut_no_further_than_to_the_window_whose_taps_are_missing(block):
    rig = served(block)
    rig.answer(TEXT[:700])
    assert rig.answer([*TEXT[:400], 1, 2]).last.cached_tokens == 336
    assert rig.answer([*TEXT[:400], 2, 1]).last.cached_tokens == 400


def test_a_worker_without_bare_tokens_gets_the_window_alone(block):
    rig = served(block, length=1000, bare_tokens=False)
    assert has_no_pause(rig, rig.answer(TEXT[:700]))
    assert rig.wire.worker.counters.context_rows < REACH + 24


def test_an_mtp_head_that_has_lost_a_chat_gets_it_again(head, monkeypatch):
    rig, fresh = served(head, 0), served(head, 0)
    turn = [*TEXT[:200], *rig.answer(TEXT[:200]).ids, 5, 6]
    for line in rig.wire.worker._chains.drafter._contexts._lines:
        line.tokens = []  # as for another verifier's requests
    drafts, expected = drafts_of(rig, monkeypatch), drafts_of(fresh, monkeypatch)
    assert rig.answer(turn, max_tokens=60).ids == fresh.answer(turn, max_tokens=60).ids
    assert rig.labelled("proposal_discards_total") == {"draft_failed": 1}
    both = drafts.keys() & expected.keys()
    assert len(both) > 5
    assert all(drafts[at] == expected[at] for at in both)


def test_an_mtp_head_is_spared_only_what_it_can_have_kept(head):
    rig, chats = served(head, 0), [TEXT[start : start + 100] for start in (0, 100, 200)]
    for number in (0, 1, 0, 2, 1, 0, 0, 2):
        chats[number] += [*rig.answer(chats[number], max_tokens=12).ids, 5]
    sent = rig.link.sent_bytes
    rig.answer(chats[2], cache_salt="another")
    assert rig.link.sent_bytes - sent > 2 * head.drafter.config.tap_width * len(chats[2])
    assert rig.wire.worker.counters.failed_steps == 0


@pytest.mark.parametrize("kind", ["block", "model", "head"])
def test_a_footprint_is_that_of_the_reach(request, kind):
    spec = request.getfixturevalue(kind).drafter.config
    whole, short = (with_draft_window(spec, reach).footprint(Options()) for reach in (0, REACH))
    assert (whole.max_context, short.max_context) == (spec.max_context, REACH)
    assert short.slot_bytes - whole.slot_bytes == REACH * spec.tap_width


def test_the_reach_is_the_drafter_s_own_unless_one_is_given(sibling_pair, packed_pair):
    def length(pair, **given):
        return find_drafter(WorkerSettings("", str(pair.target), pair.drafter, max_context=2000, **given))[3].length

    assert [length(sibling_pair, draft_reach=reach) for reach in (None, 0, 100)] == [768, 2000, 100]
    assert [length(packed_pair, draft_reach=reach) for reach in (None, 100)] == [2000, 100]
    with pytest.raises(UserError, match="--draft-reach 9: give at least 64"):
        length(packed_pair, draft_reach=9)
    with pytest.raises(UserError, match="draft_reach: give at least 64"):
        speculative.parse('{"draft_reach": 9}')


@pytest.mark.parametrize(("kind", "reach"), [("model", REACH), ("head", REACH), ("head", 0)])
def test_the_other_kinds_draft_after_a_hit_on_disk_as_after_a_miss(request, monkeypatch, tmp_path, kind, reach):
    parts, seen = request.getfixturevalue(kind), []
    monkeypatch.setattr(parts.model, "description", replace(parts.model.description, layout="tiny"))
    for _ in range(2):
        rig = served(parts, reach, files=PrefixFiles(tmp_path, 1 << 30, "tiny"))
        rig.answer([1], max_tokens=3)  # the link is up behind this
        drafts, reader = drafts_of(rig, monkeypatch), rig.answer(TEXT[:600], max_tokens=12)
        rig.engine.stop()
        seen.append((reader.last.cached_tokens, reader.ids, drafts))
    assert seen[1] == (592, *seen[0][1:])
    assert seen[0][2]

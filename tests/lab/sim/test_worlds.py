"""The simulator's worlds: what holds in a clean one, in a swarm, twice, and in another process."""

import json
import os
import subprocess
import sys
from collections import Counter
from copy import replace

import pytest

from dspark.drafters.translation import view
from dspark.drafters.translation.view import WordTranslator
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.engine.sequence import Sequence
from dspark_spark.ranks.rank import REPLICATED, REQUESTS, VOCABULARY
from tests.lab.sim import campaign
from tests.lab.sim.faults import KINDS, RANK_KINDS
from tests.lab.sim.ledger import EXERCISED, SOURCES
from tests.lab.sim.options import Source, draw_options
from tests.lab.sim.worker import ToyWorker
from tests.lab.sim.world import World

pytestmark = pytest.mark.system

SEED = 11


def test_without_faults_nothing_is_discarded_and_almost_everything_is_drafted() -> None:
    for number in (2, 5):
        result = World(SEED, number, 300, [], options=replace(draw_options(SEED, number), adaptive_depth=False)).run()
        assert result.violations == []
        assert result.rounds >= 300
        assert not result.discards
        wanted = result.rounds - result.target_only["first_token"] - result.target_only["budget"]
        assert result.proposals > 0.8 * wanted
        assert result.proposals + sum(result.target_only.values()) == result.rounds


def test_a_short_swarm_is_clean_and_every_fault_is_verified() -> None:
    tally = campaign.run(SEED, 2000)
    assert tally.failures == []
    assert tally.unverified == 0
    assert tally.rounds >= 2000
    assert sum(tally.injected.values()) > 100
    assert tally.liveness_ms


@pytest.mark.expensive_except("drop", "corrupt", "partition", "kill", "lie", "rank_restart")
@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_of_fault_takes_hold_and_does_no_harm(kind: str) -> None:
    """World 0 of this seed has ratio requests, two workers and no other faults than these."""
    result = World(SEED, 0, 150, kinds=(kind,)).run()
    assert result.violations == []
    injected = [fault for fault in result.faults if fault.injected]
    assert injected
    assert all(fault.verified for fault in injected)


@pytest.mark.expensive
def test_the_same_seed_gives_the_same_trace_in_every_process() -> None:
    """Hash randomisation orders sets and dictionaries of names differently there than here. It has two ranks."""
    code = f"from tests.lab.sim.world import World; print(World({SEED}, 3, 200).run().trace_hash)"
    salt = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    elsewhere = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | {"PYTHONHASHSEED": salt},
        capture_output=True,
        text=True,
        check=True,
        timeout=300,
    )
    here = World(SEED, 3, 200).run().trace_hash
    assert elsewhere.stdout == here + "\n"
    assert World(SEED, 4, 200).run().trace_hash != here


def test_a_world_alone_is_the_world_of_the_run() -> None:
    first = campaign.run(SEED, 300)
    again = campaign.Tally()
    again.add(World(SEED, 0, 300).run(), 300)
    assert again.hashes.hexdigest() == first.hashes.hexdigest()


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("source", "counts"),
    [
        (Source.TAPS, ("taps", "copies_beside", "prediction")),
        (Source.TOKENS, ("tokens", "copies_beside", "prediction")),
        (Source.COPIES, ("copies_alone", "prediction")),
    ],
)
def test_every_source_is_accepted_and_rejected_under_faults(source: Source, counts: tuple[str, ...]) -> None:
    drawn = draw_options(SEED, 8 if source is Source.COPIES else 0)
    options = replace(drawn, source=source, adaptive_depth=True, predictions=True, period=1, vocab=12, fault_every=20)
    rounds = 1000 if source is Source.TAPS else 500  # beside that drafter a copy is seldom wrong
    result = World(SEED, 0, rounds, options=options).run()
    done = result.exercised
    assert result.violations == []
    assert [name for name in SOURCES if 0 < done[f"{name}_accepted"] < done[f"{name}_verified"]] == list(counts)
    assert bool(done["fillers"]) == (source is Source.TOKENS)


def test_an_mtp_head_gets_the_token_of_every_tap_under_faults(monkeypatch) -> None:
    options = replace(draw_options(SEED, 12), vocab=12, fault_every=10)
    result = World(SEED, 12, 300, options=options).run()
    assert (options.final_norm, result.violations) == (True, [])
    assert min(result.exercised["taps_accepted"], result.exercised["fillers"]) > 0
    raw_tokens = DraftLease.raw_tokens
    monkeypatch.setattr(DraftLease, "raw_tokens", lambda *span: bytes(len(raw_tokens(*span))))
    assert World(SEED, 12, 30, options=options).run().exercised["taps_verified"] == 0


def test_a_worker_with_another_tokenizer_reads_the_committed_text_under_faults(monkeypatch) -> None:
    options = replace(draw_options(SEED, 4), vocab=8, fault_every=20)
    result = World(SEED, 4, 300, options=options).run()
    assert (options.translated, result.violations) == (True, [])
    assert result.exercised["tokens_accepted"] > 0
    spell = WordTranslator.spell
    monkeypatch.setattr(WordTranslator, "spell", lambda self, word: spell(self, word)[::-1])
    monkeypatch.setattr(view, "LONG_WORD_BYTES", 4)
    assert World(SEED, 4, 300, options=options).run().violations[0].kind == "wrong_context"


@pytest.mark.parametrize("source", SOURCES)
def test_a_run_in_which_a_source_never_acted_is_not_clean(source: str) -> None:
    done = Counter(dict.fromkeys((*EXERCISED, "fillers"), 1000))
    for name in SOURCES:
        done.update({f"{name}_rounds": 10_000, f"{name}_verified": 2000, f"{name}_accepted": 1000})
    assert campaign.Tally(rounds=100_000, exercised=done).clean
    all_right = campaign.Tally(rounds=100_000, exercised=done + Counter({f"{source}_accepted": 1000}))
    assert all_right.unexercised == [f"{source}_rejected"]
    no_world = Counter({name: count for name, count in done.items() if not name.startswith(source)})
    assert campaign.Tally(rounds=100_000, exercised=no_world).unexercised == [source]


def test_copies_do_not_hide_a_worker_that_never_drafts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ToyWorker, "_answer", lambda *_: None)
    monkeypatch.setattr(World, "watchdog_ms", 1000)
    result = World(
        SEED, 0, 30, [], options=replace(draw_options(SEED, 0), adaptive_depth=True, period=1, vocab=8)
    ).run()
    assert result.exercised["copies_beside_accepted"]
    assert [one.kind for one in result.violations] == ["not_live"]


def test_the_report_has_every_figure() -> None:
    report = campaign.report(campaign.run(SEED, 200), SEED, 1.0)
    zero = ("wrong_tokens", "stale_accepted", "corrupt_accepted", "half_commits", "leaked", "faults_unverified")
    assert [report[key] for key in zero] == [0] * len(zero)
    assert report["rounds"] == report["proposals"] + report["target_only_rounds"]
    assert report["faults"] == sum(kind["injected"] for kind in report["by_kind"].values())
    assert report["failures"] == []
    assert json.loads(json.dumps(report)) == report


def test_preempted_requests_go_on_with_fresh_random_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    assert World(1, 2, 300).run().violations == []
    suspend = Sequence.suspend
    monkeypatch.setattr(Sequence, "suspend", lambda self: (suspend(self), setattr(self, "round", 0)))
    assert World(1, 2, 300).run().violations[0].kind == "keys_reused"


@pytest.mark.expensive_except("vocabulary")
@pytest.mark.parametrize("sampler", [VOCABULARY, REQUESTS, REPLICATED])
def test_two_ranks_cut_drafts_hit_the_cache_and_end_their_group_under_faults(sampler: str) -> None:
    served = {"adaptive_depth": True, "prefix_caching": True, "request_groups": None}
    options = replace(draw_options(SEED, 0, RANK_KINDS), sampler=sampler, prompt_max=70, depth=4, **served)
    result = World(SEED, 0, 200, options=options).run()
    assert result.violations == []
    assert [name for name in EXERCISED if not result.exercised[name]] == []


@pytest.mark.expensive_except("0-True")
@pytest.mark.parametrize(("world", "recurrent"), [(0, True), (1, False)])
def test_requests_move_between_a_group_and_the_whole_target(world: int, recurrent: bool) -> None:
    options = replace(draw_options(SEED, world, RANK_KINDS), falls_back=True, recurrent=recurrent, prompt_max=70)
    result = World(SEED, world, 200, options=options).run()
    assert result.violations == []
    assert result.exercised["moved_requests"] > 0


def test_a_run_that_has_not_met_a_feature_is_not_clean() -> None:
    done = Counter(dict.fromkeys(EXERCISED, 1000), adaptive_rounds=10_000, caching_rounds=10_000)
    assert campaign.Tally(rounds=10_000, exercised=done).clean
    for name in ("verified_drafts", "accepted_drafts", "cut_drafts", "cached_tokens"):
        idle = campaign.Tally(rounds=10_000, exercised=done - Counter({name: 990}))
        assert (idle.unexercised, idle.clean) == ([name], False)


def test_a_clock_that_stands_still_does_not_upset_the_choice_of_groups() -> None:
    options = replace(draw_options(SEED, 0, ("clock_stall",)), request_groups=None, slots=3, max_in_flight=3)
    assert World(SEED, 0, 300, options=options).run().violations == []


def test_a_slot_whose_prompt_waits_behind_others_has_not_failed_to_recover() -> None:
    crowded = {"slots": 12, "prefill_chunk": 8, "prompt_max": 70, "forward_us": (150_000, 300_000)}
    world = World(1, 15, 30, [], options=replace(draw_options(1, 15), adaptive_depth=False, **crowded))
    result = world.run()
    assert result.violations == []
    assert max(world.liveness_ms) > 2 * world.watchdog_ms


@pytest.mark.parametrize("recurrent", [False, True])
def test_eight_requests_that_outgrow_the_pool_all_get_on(recurrent: bool) -> None:
    sizes = {"slots": 8, "max_in_flight": 8, "prompt_max": 70, "tokens_max": 90, "priorities": 1, "abort_permille": 0}
    options = replace(draw_options(SEED, 0), pooled=True, recurrent=recurrent, prefix_caching=True, **sizes)
    result = World(SEED, 0, 600, [], options=options).run()
    assert result.violations == []
    assert 0 < result.exercised["preemptions"] <= result.target_only["first_token"]

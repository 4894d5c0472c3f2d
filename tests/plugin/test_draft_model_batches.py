"""The plugin between made-up vLLM batches and a real worker whose drafter reads no taps."""

from functools import partial

import pytest

from dspark.drafters.small_model import drafter as small_drafter
from dspark.native import step_library
from tests.plugin.runner import DEPTH, FILLERS, PROMPT, SLOTS, Runner
from tests.support.drafts import passes
from tests.support.rig import load_parts, with_draft_model

pytestmark = [pytest.mark.system, pytest.mark.skipif(step_library.library() is None, reason="needs the compiled pass")]


@pytest.fixture(scope="module")
def make(packed_pair, sibling_pair):
    parts = load_parts(packed_pair.target, packed_pair.drafter)

    def runner(rows=False, stop_below=0.0, pair=sibling_pair, **how):
        return Runner(with_draft_model(parts, pair.target, pair.drafter, DEPTH, stop_below), rows, **how)

    return runner


def drafts_after(make, text):
    """Return the drafts of a request that computed `text` in one step."""
    fresh = make()
    fresh.add("fresh", 0, text[:-1])
    (drafts,) = fresh.step(fresh=len(text) - 1)
    assert (fresh.texts["fresh"], drafts != FILLERS) == (text, True)
    return drafts


@pytest.mark.expensive_except("cpu")
def test_the_worker_has_the_prompt_before_the_first_chunk_and_keeps_its_lease(make, device):
    runner = make(device=device)
    runner.add("a", 2)
    assert runner.wire.worker.counters.context_rows == len(PROMPT) - 1
    assert runner.step(a=15) == runner.step(a=15) == [FILLERS]
    for number in (10, 0, 4, 2):
        assert runner.step(a=number) == [drafts_after(make, runner.texts["a"])]
    assert runner.client.last_session == 1
    assert runner.count("spec_decode_num_accepted_tokens_total") == 6
    assert not [family for family in runner.series.collect() if "tap_" in family.name]
    runner.check()


@pytest.mark.expensive
@pytest.mark.parametrize("rows", [False, True])
def test_a_model_with_another_tokenizer_drafts_for_vllm(make, stranger_pair, rows):
    make = partial(make, rows, pair=stranger_pair)
    runner = make()
    runner.add("a", 2)
    for number in (len(PROMPT), 0, 1):
        assert runner.step(a=number) == [drafts_after(make, runner.texts["a"])]
    runner.check()


def test_the_worker_shares_a_prefix_only_where_vllm_does(make, monkeypatch):
    runner = make()
    seen = passes(runner.wire.worker, monkeypatch)

    def computed(name, slot, **how):
        seen.clear()
        runner.add(name, slot, **how)
        return sum(map(sum, seen))

    assert computed("first", 0, block=7) == 39
    assert computed("hit", 1, computed=32, block=7) == 0
    assert computed("salted", 2, block=8) == 39
    drafts = runner.step(first=40, hit=8, salted=40)
    assert drafts == [drafts[0]] * 3 != [FILLERS] * 3
    runner.check()
    assert computed("in a block that was given away", 0, block=7) == 39


def test_a_preempted_request_makes_room_and_resumes(make):
    runner = make()
    for slot, name in enumerate("abcd"):
        runner.add(name, slot, block=slot + 1)
    runner.step(a=40, b=40, c=40, d=40)
    runner.step(a=3)
    del runner.running["a"], runner.running["b"]
    runner.add("a", 1, runner.texts["a"], computed=32)
    assert runner.wire.worker.free_slots == SLOTS - 3
    assert runner.step(a=13) == [drafts_after(make, runner.texts["a"])]
    runner.check()


def test_a_draft_model_gets_no_prompt_during_a_rest_and_the_whole_text_after_it(make):
    runner = make(max_drafted_batch=1)
    for slot, name in enumerate("abc"):
        runner.add(name, slot, block=slot + 1)
    runner.step(depth=0, a=40, b=40, c=40)
    sent = runner.wire.worker.counters.context_rows
    runner.add("d", 3, block=4)
    runner.step(depth=0, a=0, b=0, c=0, d=40)
    assert runner.wire.worker.counters.context_rows == sent
    runner.finish("a", "b", "c")
    assert runner.step(d=0) == [drafts_after(make, runner.texts["d"])]
    runner.check()


def test_tokens_that_vllm_takes_back_leave_the_workers_context(make):
    runner = make()
    runner.add("a", 0)
    runner.step(a=40)
    runner.step(a=2)
    runner.texts["a"], runner.computed["a"] = list(PROMPT), 16
    del runner.drafts["a"]
    runner.step(a=10)
    assert runner.step(a=14) == [drafts_after(make, runner.texts["a"])]
    runner.check()


@pytest.mark.parametrize("rows", [False, True])
def test_a_short_or_empty_proposal_is_filled_up_and_counted_as_it_came(make, monkeypatch, rows):
    runner = make(rows, stop_below=1.0)
    runner.wire.idle_slices = 0
    runner.add("a", 0, temperature=0.7, seed=1)
    with monkeypatch.context() as patch:
        patch.setattr(small_drafter, "ROUND_BACKLOG", 8)
        assert runner.step(a=40) == [FILLERS]
    (drafts,) = runner.step(a=1)  # fillers can be accepted too
    assert (drafts[0] != 0, drafts[1:]) == (True, FILLERS[1:])
    if rows:
        assert runner.q[1][0, 1:].isfinite().nonzero()[:, 1].tolist() == FILLERS[1:]
    runner.step(depth=0, a=3)
    counted = ("drafts", "draft_tokens", "verified_tokens", "accepted_tokens")
    assert [runner.count(f"spec_decode_num_{name}_total") for name in counted] == [2, 1, 1, 1]
    assert runner.count("proposal_discards_total") == 0
    runner.check()

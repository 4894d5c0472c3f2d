"""`dspark bench spec` on the tiny pair: every figure that it promises, and figures that agree with each other."""

import json
import os
from copy import replace
from itertools import pairwise

import pytest

from dspark.bench import speculation, speculation_report
from dspark.bench.cases import BenchCase, BenchPrompts, named_case
from dspark.bench.record import BenchRecord, Repetition
from dspark.bench.remote_pair import RemotePair, RoleCpus, split_cores
from dspark.bench.speculation import BenchOptions
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from dspark.training.held_out import PREDICTIONS, PROMPT_SETS
from dspark_spark.engine.stopwatch import LapStopwatch
from tests.benchmarks import joined
from tests.conftest import TinyPair
from tests.lab.two_hosts import Cable

pytestmark = pytest.mark.system

PER_TEMPERATURE = ("tok_s", "target_only_tok_s", "speedup", "tokens_per_step", "acceptance_per_position")
KEYS = {f"{key}_{t}" for key in PER_TEMPERATURE for t in ("t0", "t1")} | {"drafted", "verified", "accepted", "round_ms"}
STAGES = {"send", "drafter", "link", "validate", "verify", "sample"}


def options_for(pair, *cases, **others):
    chosen = [named_case(name) for name in cases]
    one_thread = ["--threads", "1"]
    options = BenchOptions(str(pair.target), pair.speculative(), 2, 24, cases=chosen, repetitions=1, max_context=256)
    return replace(options, arguments=["--fixed-depth"], local_arguments=one_thread, **others)


@pytest.mark.expensive
def test_two_prompts(packed_pair: TinyPair) -> None:
    log: list[str] = []
    result = speculation.run(options_for(packed_pair, "t0", "t1", "people_3_t0", "prefill_300"), log.append)
    assert set(result) >= KEYS
    assert json.loads(json.dumps(result)) == result
    drafted, verified, accepted = (result[k] for k in ("drafted", "verified", "accepted"))
    assert 0 < accepted <= verified <= drafted
    for name in ("t0", "t1"):
        assert all(1 >= a >= b > 0 for a, b in pairwise(result[f"acceptance_per_position_{name}"]))
        assert 1 <= result[f"tokens_per_step_{name}"] <= 5
        speedup = result[f"tok_s_{name}"] / result[f"target_only_tok_s_{name}"]
        assert result[f"speedup_{name}"] == pytest.approx(speedup, rel=0.02)
        stages = result["round_ms"][name]
        assert set(stages) == {*STAGES, "total"}
        assert stages["total"] == pytest.approx(sum(v for k, v in stages.items() if k != "total"), abs=0.01)
        assert result[f"target_only_step_ms_{name}"] > 0
    assert result["acceptance_per_position_t1"]
    assert [arms["alone"]["drafted"] for arms in result["arms"].values()] == [0] * 4
    assert result["drafted_prefill_300"] > 0, "the drafter has to take the long prompt in"
    assert (result["greedy_texts_compared"], result["text_differences"]) == (2 + 3 + 1, [])
    assert [line.partition(", tokens/s")[0] for line in log[1:3]] == ["t0, repetition 1/2", "t0, repetition 2/2"]
    assert f"drafted {drafted}, verified {verified}, accepted {accepted}" in speculation_report.as_table(result)


@pytest.mark.slow
@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs a core for each role")
def test_remote_drafters_have_their_own_cores_and_their_link(packed_pair, monkeypatch) -> None:
    placed, stop, before = [], RemotePair.stop, os.sched_getaffinity(0)

    def look_and_stop(pair):
        placed.append(RoleCpus(*(tuple(sorted(os.sched_getaffinity(s.child.pid))) for s in (pair, pair._worker))))
        stop(pair)

    monkeypatch.setattr(RemotePair, "stop", look_and_stop)
    sibling = json.dumps({"method": "draft_model", "model": str(packed_pair.target), "num_speculative_tokens": 2})
    options = options_for(packed_pair, "t1", speculative=sibling, prompts=1, delays_ms=[0, 40])
    result = speculation.run(options, lambda line: None)
    assert (placed, os.sched_getaffinity(0)) == ([split_cores()] * 2, before)
    arms = result["arms"]["t1"]
    _, _, share, local, *remote = arms
    assert remote == ["remote, 0 ms", "ahead, 0 ms", "remote, 40 ms", "ahead, 40 ms"]
    assert [arms[name]["versus"]["arm"] for name in (local, *remote)] == [share, local, remote[0], local, remote[2]]
    assert arms[local]["accepted"] > 0
    assert [arms[name]["ahead_hit_share"] is None for name in remote] == [True, False, True, False]
    assert (arms[share]["drafted"], min(arms[name]["accepted"] for name in remote) > 0) == (0, True)
    assert arms["remote, 40 ms"]["round_ms"]["link"] > 20, "most passes wait for a whole round trip"
    assert "% hits" in speculation_report.as_table(result)


def test_copies_need_no_worker_and_an_edit_is_sent_with_its_prediction(packed_pair) -> None:
    options = options_for(packed_pair, "edit_t0", "t0", speculative='{"method": "suffix"}', prompts=1, max_context=1024)
    result = speculation.run(options, lambda line: None)
    assert [list(arms)[2:] for arms in result["arms"].values()] == [["with prediction"], []]
    assert result["arms"]["edit_t0"]["with prediction"]["drafted"] > 0
    assert (result["greedy_texts_compared"], result["text_differences"]) == (3, [])
    with pytest.raises(UserError, match="need no worker"):
        speculation.run(replace(options, delays_ms=[0]), lambda line: None)


@pytest.mark.slow
@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs a core for each role")
def test_a_joined_machine_behind_a_long_link_is_set_aside(sibling_pair) -> None:
    config = json.dumps({"model": str(sibling_pair.drafter)})
    options = options_for(sibling_pair, "t0", speculative=config, prompts=4, max_tokens=100)
    result = joined.run(options, [Cable(round_trip_ms=200)], lambda line: None)
    (row,), memory = result["machines"].values(), result["memory_mib"]
    assert (row["state"], row["is_used"], result["text_differences"]) == ("up", False, [])
    assert memory[joined.TARGET] < min(memory[joined.ALONE], memory["joined, 200 ms"])
    assert "It is not used, because a round trip" in joined.as_table(result)


def test_the_cores_of_the_two_roles() -> None:
    assert split_cores([(0,), (1,)]) == split_cores([(0, 1)]) == RoleCpus((0,), (1,))
    assert split_cores([(0, 2), (1, 3)]) == RoleCpus((0, 2), (1, 3))
    assert split_cores([(cpu,) for cpu in range(8)]) == RoleCpus((0, 1, 2, 3, 4, 5), (6, 7))
    with pytest.raises(UserError, match="a core for each role"):
        split_cores([(0,)])


def repetition(seconds, text="abc", rounds=0, accepted=0, counts=None, ttft_s=1.0):
    """One answer of seven tokens."""
    said = {"rounds": rounds, "drafted": 4 * rounds, "verified": 4 * rounds, "accepted": accepted}
    said["target_only_steps"] = 6 - rounds - accepted
    return Repetition.of(
        seconds, [TimedCompletion(ttft_s, seconds, 9, 7, 0, text=text, speculation=said)], counts=counts
    )


def test_figures_count_decode_steps_only() -> None:
    """The first token is the prefill's; tokens per step, positions and the rate behind it come from the others."""
    counts = {f'spec_decode_num_accepted_tokens_per_pos_total{{position="{at}"}}': n for at, n in enumerate((2, 1, 0))}
    arms = {
        "alone": [repetition(7.0)],
        "speculative": [repetition(3.5, rounds=2, accepted=3, counts=counts, ttft_s=1.5)],
    }
    result = speculation_report.result_of(BenchRecord({"t0": arms}), {})
    assert (result["tokens_per_step_t0"], result["acceptance_per_position_t0"]) == (2.0, [1.0, 0.5])
    assert (result["tok_s_t0"], result["speedup_t0"]) == (2.0, 2.0)
    assert (result["decode_speedup_t0"], result["ttft_ratio_t0"]) == (3.0, 1.5)


def test_the_overhead_of_a_round_is_a_share_of_a_plain_step() -> None:
    def timed(**stages):
        sums = {f'round_stage_seconds_sum{{stage="{stage}"}}': seconds for stage, seconds in stages.items()}
        return [repetition(1.5, counts={**sums, 'round_stage_seconds_count{stage="verify"}': 2})]

    rounds = timed(send=1, link=2, drafter=30, validate=3, verify=300, sample=4)
    result = speculation_report.result_of(BenchRecord({"t0": {"alone": timed(verify=200), "speculative": rounds}}), {})
    assert result["round_overhead_t0"] == 0.05


def test_a_greedy_text_that_differs_is_reported() -> None:
    record = BenchRecord(
        {"t0": {"alone": [repetition(2)], "speculative": [repetition(2, "abd")], "cut": [repetition(2, "a")]}}
    )
    record.repetitions["t0"]["same"] = [repetition(2)]
    record.compare_texts("t0", 0)
    facts = dict.fromkeys(["model", "dtype", "device", "speculative_config", "num_speculative_tokens"], "x")
    result = {**facts, "max_tokens": 7, "prompt_set": "self", **speculation_report.result_of(record, {})}
    assert [(one["arm"], one["at"]) for one in result["text_differences"]] == [("speculative", 2), ("cut", 1)]
    table = speculation_report.as_table(result)
    assert "3 compared, 2 differ" in table
    assert "nothing was drafted" in table


def test_the_names_of_cases() -> None:
    assert named_case("code_t0.7") == BenchCase("code_t0.7", 1, 0.7, prompt_set="code")
    assert named_case("16_t0") == BenchCase("16_t0", 16)
    assert named_case("prefill_1000") == BenchCase("prefill_1000", 1, prefill=1000)
    for name in ("", "chat_t0", "0_t0", "257_t0", "t3", "t-1", "prefill_0", "code"):
        with pytest.raises(UserError, match=f"--case {name}: write"):
            named_case(name)


def test_a_long_prompt_gets_a_whole_answer_only_where_that_is_measured() -> None:
    prompts = BenchPrompts(lambda text: list(text.encode()), PROMPT_SETS["people"], 8, ignore_eos=False)
    requests = [prompts.requests(named_case(name), 0)[0] for name in ("prefill_500", "after_500")]
    assert [(len(request.tokens), request.max_tokens) for request in requests] == [(500, 1), (500, 8)]


def test_json_cases_send_schemas_that_the_warm_up_has_compiled() -> None:
    prompts = BenchPrompts(lambda text: list(text.encode()), PROMPT_SETS["people"], 8, ignore_eos=False)
    case = named_case("json_t0")
    compiled = [request.body()["structured_outputs"] for request in prompts.schema_warm_up(case)]
    sent = [prompts.requests(case, repetition)[0].body()["structured_outputs"] for repetition in range(4)]
    assert sent == compiled
    assert "structured_outputs" not in prompts.requests(named_case("t0"), 0)[0].body()


def test_only_edits_have_a_prediction_and_it_is_their_file() -> None:
    prompts = BenchPrompts(lambda text: list(text.encode()), PROMPT_SETS["edit"], 8, ignore_eos=False)
    names = ("t0", "edit_t0", "code_t0", "prefill_9")
    assert [prompts.have_predictions(named_case(name)) for name in names] == [True, True, False, False]
    body = prompts.requests(named_case("edit_t0"), 1)[0].body(predicted=True)
    question = PROMPT_SETS["edit"][1]
    assert body["messages"] == [{"role": "user", "content": question}]
    assert body["prediction"] == {"type": "content", "content": PREDICTIONS[question]}
    assert question.endswith(f"\n{PREDICTIONS[question]}```")


@pytest.mark.parametrize(("name", "fewest"), [("self", 20), ("people", 20), ("code", 16), ("edit", 8)])
def test_the_held_out_prompts_are_different_and_enough(name, fewest) -> None:
    assert len(set(PROMPT_SETS[name])) == len(PROMPT_SETS[name]) >= fewest


def test_stopwatch_splits_and_takes() -> None:
    watch = LapStopwatch()
    for lap, now_s in ((None, 5.0), ("a", 6.0), ("c", 8.0), ("a", 11.0)):
        watch.lap = lap
        watch.advance(now_s)
    watch.advance(20.0)
    watch.split("c", "b", 1000.0)  # more than there was: all of it is b's
    laps = watch.end()
    assert laps == {"a": 4.0, "b": 2.0, "c": 0.0}
    rounds, totals = watch.take()
    assert (rounds, totals) == (1, laps)
    assert watch.take() == (0, {})

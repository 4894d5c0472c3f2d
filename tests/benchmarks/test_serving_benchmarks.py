"""`dspark bench features`, `prefixes`, `load` and `ranks` on a tiny pair: what they count, not how quick it is."""

import json
import subprocess
import sys

import pytest

from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.peer_servers import RunningBenchServer
from dspark.bench.record import Repetition
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.bench.streamed_completions import RequestFailed, TimedCompletion
from dspark.errors import UserError
from tests.benchmarks import features, load, prefixes, ranks

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def bench(packed_pair):
    def run(words):
        command = [sys.executable, "-m", "dspark.cli", "bench", *words.split(), "--json", "--threads", "1"]
        command += ["--target", str(packed_pair.target), "--speculative-config", packed_pair.speculative()]
        done = subprocess.run(command, capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return run


@pytest.mark.slow
def test_features_compares_every_arm_and_a_hit_with_a_miss(bench):
    result = bench("features --prompts 2 --max-tokens 32 --long-prompt 520 --fixed-depth")
    arms, fresh, cached = result["arms"], result["prefix_cache"]["fresh"], result["prefix_cache"]["cached"]
    assert arms["logprobs"]["tokens_per_step"] == arms["plain"]["tokens_per_step"] > 1
    assert arms["plain, no drafts"]["tokens_per_step"] == 1
    assert (fresh["cached_tokens"], cached["cached_tokens"]) == (0, 512)
    assert fresh["tokens_per_step"] == cached["tokens_per_step"]
    resident = result["abandoned"]["resident_mib"]
    assert resident[4] - resident[0] < 2
    assert "schema / schema, no drafts" in features.as_table(result)


@pytest.mark.slow
def test_prefixes_finds_its_prompt_after_each_restart_and_restores_it_beside_a_stream(bench):
    result = bench("prefixes --prompt-tokens 520")
    assert [(one["cached_tokens"], one["same_text"]) for one in result["starts"].values()] == [
        (0, True),
        *[(512, True)] * 2,
    ]
    assert result["stream"]["restored_tokens"] == 512 or not result["stream"]["outlasts_copies"]
    assert "from the disk" in prefixes.as_table(result)


@pytest.mark.slow
def test_load_answers_every_request_at_every_level(bench):
    rows = bench("load --streams 1,16 --repetitions 1 --max-tokens 16")
    assert [(r["streams"], r["speculation"], r["answered"]) for r in rows] == [
        (1, "on", 8),
        (1, "off", 8),
        (16, "on", 16),
        (16, "off", 16),
    ]
    assert "16/16" in load.as_table(rows)


@pytest.mark.slow
def test_two_ranks_write_the_tokens_of_one_and_come_back_after_faults(packed_pair):
    arguments = ["--target", str(packed_pair.target), "--speculative-config", packed_pair.speculative()]
    result = ranks.run([*arguments, "--threads", "1"], 2, 2, 12, True, print)
    assert [result[name]["identical"] for name in ("greedy", "seeded")] == [2, 2]
    for fault in (result["killed"], result["stopped"]):
        assert fault["request_failed"] is False
        assert 0 < fault["error_s"] <= fault["unready_s"] < fault["ready_s"]
    assert "a rank stopped: no error" in ranks.as_table(result)
    assert "2 of 2" in ranks.as_table(result)


class Scripted(RunningBenchServer):
    """Answers with the tokens that `tokens` makes of a request."""

    def __init__(self, tokens):
        super().__init__("scripted")
        self.tokens = tokens

    def tokenize(self, question):
        return list(question.encode())

    def _answer(self, body):
        ids = self.tokens(body)
        return TimedCompletion(0.0, 0.4, len(body["prompt"]), body["max_tokens"], 0, (0.1, 0.3), token_ids=ids)


def test_ranks_compares_tokens_under_the_same_seed():
    one, group = Scripted(lambda body: (body.get("seed"),)), Scripted(lambda body: (body.get("seed") and 1,))
    result = ranks.compare([one, group], 3, 5, print)
    assert [result[name]["identical"] for name in ("greedy", "seeded")] == [3, 2]


def test_a_request_that_fails_is_counted_under_load_and_ends_any_other_benchmark():
    def tokens(body):
        if body["prompt"] == list(b"b"):
            raise RequestFailed("503")
        return ()

    arms = [BenchArm("on", Scripted(tokens)), BenchArm("off", Scripted(lambda body: ()))]
    measured = BenchCase("2", 2, requests=3), arms, BenchPrompts(arms[0].server.tokenize, "abc", 5, ignore_eos=True), 1
    on, off = load.rows_of({2: BenchRunner(print, counts_failures=True).measure(*measured)})
    assert (on["answered"], on["requests"], on["failures"], off["answered"]) == (2, 3, ["503"], 3)
    assert [on[name]["p50"] for name in ("gap_ms", "per_token_ms")] == [200, 100]
    with pytest.raises(UserError, match="scripted failed: 503"):
        BenchRunner(print).measure(*measured)


def test_the_worst_load_is_found_by_all_turns_together_and_a_drift_of_the_machine_is_no_error():
    seconds = {1: {"on": [1, 2, 4], "off": [1.5, 3, 6]}, 4: {"on": [1, 1, 3], "off": [1, 1, 1]}}
    repetitions = {
        n: {k: [Repetition(8 / s, 0, seconds=s) for s in of] for k, of in arms.items()} for n, arms in seconds.items()
    }
    rows = load.rows_of(repetitions)
    assert [(r["speedup"], r["speedup_error"], r["worst"]) for r in rows[::2]] == [(1.5, 0, False), (0.6, 0.24, True)]
    assert load.as_table(rows).splitlines()[-2].split()[-5:] == ["0.600", "0.240", "the", "worst", "load"]

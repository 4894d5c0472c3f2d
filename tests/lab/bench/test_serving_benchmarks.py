"""`dspark bench features` and `dspark bench load` on a tiny pair: what they count, not how quick it is."""

import json
import subprocess
import sys

import pytest

from dspark.lab.bench import features, load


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
def test_load_answers_every_request_at_every_level(bench):
    rows = bench("load --streams 1,16 --repetitions 1 --max-tokens 16")
    assert [(r["streams"], r["speculation"], r["answered"]) for r in rows] == [
        (1, "on", 8),
        (1, "off", 8),
        (16, "on", 16),
        (16, "off", 16),
    ]
    assert "16/16" in load.as_table(rows)


def test_a_request_that_fails_is_counted(monkeypatch):
    def ask(url, body):
        if not body:
            raise load.RequestFailed("503")
        return load.Answer(0.1, 0.5, 3, 5, 0, (0.1, 0.3))

    monkeypatch.setattr(load, "ask", ask)
    level = load.Level(2)
    level.load("", [{}, {"prompt": "a"}])
    found = level.figures()
    assert (found["answered"], found["requests"], found["failures"]) == (1, 2, ["503"])
    assert [found[name]["p50"] for name in ("first_token_ms", "gap_ms", "per_token_ms")] == [100, 200, 100]


def test_the_worst_load_is_found_by_all_turns_together_and_a_drift_of_the_machine_is_no_error():
    turns = {(1, "on"): [1, 2, 4], (1, "off"): [1.5, 3, 6], (4, "on"): [1, 1, 3], (4, "off"): [1, 1, 1]}
    rows = load.rows_of({key: load.Level(key[0], seconds) for key, seconds in turns.items()})
    assert [(r["speedup"], r["speedup_error"], r["worst"]) for r in rows[::2]] == [(1.5, 0, False), (0.6, 0.24, True)]
    assert load.as_table(rows).endswith("4   0.600 ± 0.240  the worst load")

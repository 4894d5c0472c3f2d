"""`dspark bench spec` on the tiny pair: every figure that it promises, and figures that agree with each other."""

from __future__ import annotations

import json
from itertools import pairwise

import pytest

from dspark.app import roles
from dspark.app.local_worker import LocalWorker
from dspark.lab.bench import speculation
from dspark.lab.bench.held_out import PROMPTS
from dspark.lab.bench.speculation import BenchOptions
from dspark_spark.engine.stopwatch import Stopwatch
from tests.conftest import TinyPair

PER_TEMPERATURE = ("tok_s", "target_only_tok_s", "speedup", "tokens_per_step", "acceptance_per_position")
KEYS = {f"{key}_{t}" for key in PER_TEMPERATURE for t in ("t0", "t1")} | {"drafted", "verified", "accepted", "round_ms"}
STAGES = {"send", "drafter", "link", "validate", "verify", "sample"}


def test_two_prompts(tiny_pair: TinyPair, tiny_worker: LocalWorker) -> None:
    machine = roles.Machine(str(tiny_pair.target), "cpu", "fp32", 1, 2, 256)
    spark = roles.build_spark(machine, tiny_pair.speculative(), tiny_worker.endpoint, 5000)
    log: list[str] = []
    result = speculation.run(spark, BenchOptions(2, 24), log.append)
    assert set(result) >= KEYS
    assert json.loads(json.dumps(result)) == result
    drafted, verified, accepted = (result[k] for k in ("drafted", "verified", "accepted"))
    assert 0 < accepted <= verified <= drafted  # type: ignore[operator]
    for name in ("t0", "t1"):
        per_position: list[float] = result[f"acceptance_per_position_{name}"]  # type: ignore[assignment]
        assert all(1 >= a >= b > 0 for a, b in pairwise(per_position))
        assert 1 <= result[f"tokens_per_step_{name}"] <= 5  # type: ignore[operator]
        speedup = result[f"tok_s_{name}"] / result[f"target_only_tok_s_{name}"]  # type: ignore[operator]
        assert result[f"speedup_{name}"] == pytest.approx(speedup, rel=0.02)
        stages: dict[str, float] = result["round_ms"][name]  # type: ignore[index]
        assert set(stages) == {*STAGES, "total"}
        assert stages["total"] == pytest.approx(sum(v for k, v in stages.items() if k != "total"), abs=0.01)
        assert result[f"target_only_step_ms_{name}"] > 0  # type: ignore[operator]
    assert [line.partition(":")[0] for line in log] == ["prompt 1/2", "prompt 2/2"]
    table = speculation.as_table(result)
    assert f"drafted {drafted}, verified {verified}, accepted {accepted}" in table
    assert not spark.engine.alive


def test_figures_count_decode_steps_only() -> None:
    """The first delta is the prefill's token; tokens per step and positions come from the others."""
    from dspark_spark.engine.api import Delta, SpeculationStats

    arm = speculation.ArmTotals()
    stats = SpeculationStats("greedy", rounds=2, drafted=8, verified=8, accepted=3, target_only_steps=1)
    steps = [
        Delta(token_ids=(1,), from_draft=(False,)),
        Delta(token_ids=(1, 2, 3), from_draft=(True, True, False)),
        Delta(token_ids=(4,), from_draft=(False,)),
        Delta(token_ids=(5, 6), from_draft=(True, False), finish_reason="length", stats=stats),
    ]
    speculation._add(arm, steps, 2.0, 4, {"verify": 1.0})
    assert (arm.tokens, arm.steps, arm.accepted_at) == (7, 3, [2, 1])
    assert speculation._tokens_per_step(arm, 1) == 2.0
    assert arm.tok_s == 3.5


def test_the_held_out_prompts_are_different_and_enough() -> None:
    assert len(set(PROMPTS)) == len(PROMPTS) >= 20


def test_stopwatch_splits_and_takes() -> None:
    watch = Stopwatch()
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

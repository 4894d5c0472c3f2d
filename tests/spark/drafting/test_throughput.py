"""The estimate of a drafter's gain, on simulated steps whose true gain is known from a long run."""

from random import Random

import pytest

from dspark_spark.drafting.choice.interference import estimate_slowdown
from dspark_spark.drafting.choice.throughput import StepLog, StepSample, estimate_speedup


def simulate(count, rejection_rate, *, works_ahead, seed=0, slowness=1.0, requests=1):
    """Return steps in which a pass takes 1 s, and making or verifying a draft 0.1 s. A hit is deep and has no wait."""
    rng = Random(f"{seed} {works_ahead}")
    steps = []
    for _ in range(count):
        is_hit = works_ahead and rng.random() < 0.7
        depth = rng.randint(3, 6) if is_hit else rng.randint(1, 2 if works_ahead else 4)
        accepted = next((index for index in range(depth) if rng.random() < rejection_rate), depth)
        judged = min(depth, accepted + 1)
        target_s = slowness * (1 + 0.1 * depth) * rng.uniform(0.9, 1.1)
        wait_s = 0 if is_hit else slowness * 0.1 * depth
        step = StepSample(target_s + wait_s, target_s, requests, depth + 1, accepted + 1, judged, judged - accepted)
        steps.append(step)
    return steps


def log_of(steps):
    log = StepLog()
    for step in steps:
        log.append(step)
    return log


def speed(steps):
    return sum(step.committed_tokens for step in steps) / sum(step.step_s for step in steps)


@pytest.mark.parametrize(("baseline_rate", "baseline_slowness"), [(0.2, 0.7), (0.4, 1.4)])
def test_neither_another_text_nor_drift_misleads_it(baseline_rate, baseline_slowness):
    local_speed = speed(simulate(10_000, 0.3, works_ahead=False))
    true_gain = speed(simulate(10_000, 0.3, works_ahead=True)) / local_speed
    for seed in range(5):
        local = simulate(192, baseline_rate, works_ahead=False, seed=seed, slowness=baseline_slowness)
        remote = simulate(500, 0.3, works_ahead=True, seed=seed)
        estimate = estimate_speedup(log_of(remote), log_of(local))
        assert abs(speed(remote) / speed(local) - true_gain) > 0.3
        assert estimate.value == pytest.approx(true_gain, abs=0.07)
        assert estimate.bound(-3) < true_gain < estimate.bound(3)


@pytest.mark.parametrize(("is_neutral", "gain"), [(True, 1.5), (False, 4 / 3)])
def test_steps_without_remote_drafts_count(is_neutral, gain):
    local = [StepSample(2.0, 1.0, 1, 4, 3, 3, 1)] * 64
    remote = [StepSample(1.0, 1.0, 1, 4, 3, 3, 1), StepSample(1.0, 1.0, 1, 1, 1, is_neutral=is_neutral)] * 64
    assert estimate_speedup(log_of(remote), log_of(local)).value == pytest.approx(gain)


def test_only_enough_steps_of_the_same_load_are_compared():
    remote = log_of(simulate(100, 0.3, works_ahead=True))
    assert estimate_speedup(remote, StepLog()) is None
    assert estimate_speedup(remote, log_of(simulate(12, 0.3, works_ahead=False))) is None
    assert estimate_speedup(remote, log_of(simulate(100, 0.3, works_ahead=False, requests=8))) is None


def test_neither_a_busy_moment_nor_a_longer_context_counts_as_a_slowdown_by_the_drafter():
    local = simulate(192, 0.3, works_ahead=False)
    remote = simulate(30, 0.3, works_ahead=True, slowness=2) + simulate(200, 0.3, works_ahead=True, slowness=1.1)
    remote += [step._replace(context_tokens=4000) for step in simulate(500, 0.3, works_ahead=True, slowness=2)]
    assert estimate_slowdown(log_of(remote), log_of(local)).value == pytest.approx(1.1, abs=0.03)
    assert estimate_slowdown(log_of(remote), StepLog()).value == 1

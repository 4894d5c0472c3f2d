"""The rules for a hang and for a restart, on clocks that the tests control."""

import math
import os
import queue

import pytest

from dspark.app.multi_model.load_progress import LoadProgress, LoadResourceUsage
from dspark.process.children.restart import FailureHistory, RestartPolicy
from dspark.process.health import progress
from dspark.process.health.watchdog import Watchdog
from dspark_spark.engine.expected_times import ExpectedTimes


def measure_stall_s(ticks):
    """Return the stall after these pairs of elapsed time and CPU time, in none of which there was progress."""
    stall = progress.StallTimer(0)
    stall.sample(0, "no progress")
    now_s = 0
    cpu_s = 0
    for elapsed_s, used_s in ticks:
        now_s += elapsed_s
        cpu_s += used_s
        stall.sample(now_s, "no progress", cpu_s)
    return stall.duration_s


@pytest.mark.parametrize(
    ("ticks", "counted_s"),
    [
        pytest.param([(1, 0)] * 100, 100, id="blocked"),
        pytest.param([(1, 1)] * 100, 100, id="spinning"),
        pytest.param([(1, 8)] * 100, 100, id="on a clock of the whole process"),
        pytest.param([(1, 0.25)] * 100, 25, id="on a quarter of a core"),
        pytest.param([(1, 0.01)] * 100, 10, id="polling"),
        pytest.param([(1, 0), (8 * 3600, 0), (1, 0)], 4, id="through a night's sleep"),
    ],
)
def test_only_time_in_which_a_thread_could_have_finished_counts(ticks, counted_s):
    assert measure_stall_s(ticks) == pytest.approx(counted_s)


def test_progress_ends_a_stall():
    stall = progress.StallTimer(0)
    for now_s, count in enumerate([0, 0, 0, 1, 1]):
        stall.sample(now_s, count)
    assert stall.duration_s == 1


@pytest.mark.parametrize(
    ("text", "deadline_s"), [(None, 60), ("", 60), ("soon", 60), ("0", math.inf), ("0.5", 3), ("600", 600)]
)
def test_the_deadline_comes_from_the_environment(text, deadline_s, monkeypatch):
    monkeypatch.setattr(progress, "_chosen_deadline_s", None)
    monkeypatch.setenv(progress.DEADLINE_VARIABLE, text or "")
    if text is None:
        monkeypatch.delenv(progress.DEADLINE_VARIABLE)
    assert progress.read_deadline_s() == deadline_s


def test_a_pass_is_expected_from_the_weights_and_then_from_the_nearest_measured_one():
    times = ExpectedTimes(weight_bytes=20e9)
    assert times.predict_pass_s(256) == 256
    times.record_pass(1, 0.5)
    assert times.predict_pass_s(256) == 26
    times.record_pass(256, 30)
    assert [times.predict_pass_s(work) for work in (1, 200, 1036)] == [0.5, 30, 120]


def test_a_chosen_deadline_reaches_only_the_children_that_have_no_option_for_it(monkeypatch):
    monkeypatch.setattr(progress, "_chosen_deadline_s", None)
    monkeypatch.delenv(progress.DEADLINE_VARIABLE, raising=False)
    progress.set_deadline(7)
    assert progress.make_child_environment()[progress.DEADLINE_VARIABLE] == "7"
    assert progress.DEADLINE_VARIABLE not in os.environ


def test_a_thread_that_polls_is_not_taken_for_a_starved_one():
    stall = progress.StallTimer(0)
    for now_s in range(101):
        stall.sample(now_s, "no progress", cpu_s=0.02 * now_s, is_asleep=True)
    assert stall.duration_s == 100


def test_the_wait_for_a_peer_gets_twice_its_own_deadline(monkeypatch):
    monkeypatch.setattr(progress, "TICK_S", 0.01)
    hangs = queue.SimpleQueue()
    watchdog = Watchdog("the test", hangs.put, read_peer_wait_s=lambda: 1.0)
    with watchdog.watching(deadline_s=0.1):
        assert "no progress for 2 s" in str(hangs.get(timeout=60))


@pytest.mark.parametrize(
    ("resident_per_s", "read_per_s", "cpu_share", "stalled_after_s"),
    [
        pytest.param(0, 0, 0, 15, id="blocked"),
        pytest.param(0, 300, 0.02, 15, id="polling"),
        pytest.param(0, 0, 1, 60, id="spinning"),
        pytest.param(0, 200_000, 0.001, None, id="reading from a slow share"),
        pytest.param(1_000_000, 0, 0.01, None, id="converting on a starved machine"),
    ],
)
def test_a_load_stalls_when_it_neither_reads_nor_grows(resident_per_s, read_per_s, cpu_share, stalled_after_s):
    loading = LoadProgress(0)
    stalled_at_s = []
    for now_s in range(600):
        loading.sample(
            now_s, LoadResourceUsage(resident_per_s * now_s, read_per_s * now_s, cpu_share * now_s), deadline_s=60
        )
        if loading.is_stalled:
            stalled_at_s.append(now_s)
    assert min(stalled_at_s, default=None) == stalled_after_s


def test_delays_grow_to_the_last_one_and_begin_again_after_a_stable_run():
    policy = RestartPolicy(delays_s=(1, 2, 4), stable_after_s=30)
    failures = FailureHistory()
    assert [failures.record(policy, now_s=0, uptime_s=up_s) for up_s in (0, 0, 0, 0, 31, 0)] == [1, 2, 4, 4, 1, 2]


def test_restarts_are_limited_within_a_window():
    policy = RestartPolicy(delays_s=(0, 5), max_restarts=2, window_s=100)
    failures = FailureHistory()
    assert [failures.record(policy, now_s) for now_s in (0, 10, 200, 210, 220)] == [0, 5, 0, 5, None]

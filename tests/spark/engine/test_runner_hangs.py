"""The engine's watchdog also covers the work outside its steps. The engine itself is a mock."""

import threading
import time
from unittest import mock

import pytest

from dspark.process.health import progress
from dspark_spark.engine import runner as runner_module
from dspark_spark.engine.events import StageOutput
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.engine.settings import EngineSettings


@pytest.fixture
def release():
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def runner(monkeypatch):
    monkeypatch.setattr(progress, "TICK_S", 0.02)
    core = mock.MagicMock(settings=EngineSettings(), model=object(), planner=None, link=None)
    core.ahead.step = None
    core.shut_down.return_value = StageOutput()
    started = EngineRunner(core, mock.Mock())
    started.step = lambda: time.sleep(0.001) or True
    started.start(progress_deadline_s=0.5)
    yield started
    started.stop()


def wait_for_hang(runner, cause):
    has_hung = threading.Event()
    runner.on_hang.append(lambda error: has_hung.set())
    cause()
    assert has_hung.wait(30)
    assert not runner.alive


def test_a_trial_pass_for_a_paired_machine_that_never_returns_is_a_hang(runner, release):
    wait_for_hang(runner, lambda: runner.call_with_target(lambda target: release.wait()))


def test_a_probe_may_take_the_time_that_it_has_announced(runner):
    runner.call_with_target(lambda target: time.sleep(1), expected_s=60).result(30)
    assert runner.alive


def test_a_stop_that_waits_for_a_hung_read_of_a_prefix_is_a_hang(runner, release, monkeypatch):
    monkeypatch.setattr(runner_module, "EXPECTED_SHUTDOWN_S", 0)
    runner.core.disk_tier.close.side_effect = lambda flush: release.wait()
    wait_for_hang(runner, lambda: threading.Thread(target=runner.stop, daemon=True).start())


def test_a_pass_that_waits_for_pipeline_stages_is_reported_with_all_its_time(runner):
    """The watchdog counts hardly any of it, because each wait is progress."""
    durations_s = []
    runner.on_pass = lambda batch, duration_s: durations_s.append(duration_s)
    runner._run_stage = lambda events: StageOutput()
    with mock.patch.object(runner_module, "time", perf_counter_ns=iter([0, 40 * 10**9]).__next__):
        runner._run_pass()
    assert durations_s == [40]

"""When a device is asked whether it lives, and what counts as its end."""

from unittest.mock import Mock

import pytest

from dspark.app import cli
from dspark.errors import DeviceFailedError, UserError
from dspark.process.hardware import device_health
from tests.support.failing_cuda import ILLEGAL, FailingCuda, out_of_memory


def test_only_an_error_that_stays_is_the_end_of_a_device():
    with FailingCuda() as gpu:
        for passing in ([out_of_memory()] * 2, [RuntimeError("CUDA error: invalid configuration argument")]):
            gpu.errors = passing
            device_health.check("cuda")
        gpu.is_dead = True
        device_health.check("cpu")
        with pytest.raises(DeviceFailedError, match=rf"--device cuda:0 has failed for good \({ILLEGAL}\)"):
            device_health.check("cuda:0")


@pytest.mark.parametrize(
    ("is_dead", "raised", "seen"),
    [(False, KeyError, KeyError), (True, KeyError, DeviceFailedError), (True, UserError, UserError)],
)
def test_a_dead_device_gets_the_blame(is_dead, raised, seen):
    with FailingCuda() as gpu:
        gpu.is_dead = is_dead
        with pytest.raises(seen), device_health.probe_on_error("cuda"):
            raise raised


@pytest.mark.parametrize(
    "error",
    [
        out_of_memory(),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate`\nMore"),
        MemoryError("[Errno 12] Cannot allocate memory"),
    ],
)
def test_a_command_that_runs_out_of_memory_ends_with_one_line_and_a_remedy(error, monkeypatch, capsys):
    monkeypatch.setattr(cli.interrupts, "ignore", lambda: None)
    monkeypatch.setattr(cli, "app", Mock(side_effect=[error, RuntimeError("a bug")]))
    with pytest.raises(SystemExit, match="2"):
        cli.main()
    [line] = capsys.readouterr().err.splitlines()
    assert (str(error)[:30] in line, "fewer --slots" in line) == (True, True)
    with pytest.raises(RuntimeError, match="a bug"):
        cli.main()


def test_good_rounds_pay_nothing_and_failures_and_idleness_are_looked_into(monkeypatch):
    asked, now = [], 0.0
    monkeypatch.setattr(device_health, "check", lambda device: asked.append(now))
    watch = device_health.DeviceWatch("cuda", lambda: now)
    for now in range(20):
        watch.poll(successes=now)
    for now, failures in ((20, 1), (20.01, 2), (20.5, 2), (21, 2), (25, 2), (26, 2)):  # noqa: B007
        watch.poll(19, failures)
    assert asked == [20, 20.5, 26]

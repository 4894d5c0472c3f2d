"""A check's process can fail in every way, and leaves neither a process nor a file."""

from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from dspark.app.doctor import check_process
from dspark.app.doctor.checks import CannotCheckError, DoctorCheck, DoctorVerdict, MismatchError
from tests.support.processes import wait_until

pytestmark = pytest.mark.system
CRASHING = """
import os, subprocess, tempfile, time

def crash(signal_file):
    print(subprocess.Popen(["sleep", "600"], start_new_session=True).pid, tempfile.mkdtemp())
    while not os.path.exists(signal_file):
        time.sleep(0.05)
    os.abort()
"""


def test_a_crashed_check_leaves_no_process_and_no_file(tmp_path, monkeypatch):
    (tmp_path / "crashing.py").write_text(CRASHING)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    list_descendants = check_process._list_descendants

    def list_and_allow_crash(pid):
        if descendants := list_descendants(pid):
            (tmp_path / "seen").touch()
        return descendants

    monkeypatch.setattr(check_process, "_list_descendants", list_and_allow_crash)
    outcome = check_process.run_check(DoctorCheck("crash", "crashing:crash", {"signal_file": str(tmp_path / "seen")}))
    assert (outcome.verdict, outcome.summary) == (DoctorVerdict.FAILED, "its process crashed (Aborted)")
    assert "in crash" in outcome.details
    pid, folder = outcome.details.splitlines()[-1].split(maxsplit=1)
    wait_until(lambda: not psutil.pid_exists(int(pid)) or psutil.Process(int(pid)).status() == psutil.STATUS_ZOMBIE)
    assert not Path(folder).exists()


def test_a_check_that_exits_without_a_result_has_not_passed():
    outcome = check_process.run_check(DoctorCheck("exit", "sys:exit"))
    assert (outcome.verdict, outcome.summary) == (DoctorVerdict.FAILED, "its process crashed (exit status 0)")


def test_a_hung_check_is_stopped():
    outcome = check_process.run_check(DoctorCheck("hang", "signal:pause", limit_s=0.5))
    assert outcome.verdict is DoctorVerdict.FAILED
    assert outcome.has_timed_out


@pytest.mark.parametrize(
    ("error", "verdict", "summary"),
    [
        (CannotCheckError("it needs two GPUs"), DoctorVerdict.NOT_CHECKED, "it needs two GPUs"),
        (MismatchError("the text differs"), DoctorVerdict.FAILED, "the text differs"),
        (RuntimeError("CUDA error\nadvice"), DoctorVerdict.FAILED, "RuntimeError: CUDA error"),
    ],
)
def test_an_exception_becomes_an_outcome(monkeypatch, error, verdict, summary):
    monkeypatch.setattr(check_process, "resolve_name", lambda name: Mock(side_effect=error))
    outcome = check_process._call("any:function", {})
    assert (outcome.verdict, outcome.summary) == (verdict, summary)

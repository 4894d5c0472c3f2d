"""A guest keeps its machine awake through the system's programs, for which scripts stand in here."""

import os
import shutil
import subprocess
import sys

import pytest

from dspark import system
from tests.support.processes import wait_until

HOLD_AND_DIE = """
import os, signal, sys
from dspark.system.sleep import prevent_idle_sleep
with prevent_idle_sleep("a reason"):
    sys.stdin.read()
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def log(tmp_path, monkeypatch):
    """The file in which the only inhibitor on the PATH notes its arguments, and later its end."""
    log = tmp_path / "log"
    log.touch()
    for name in ("systemd-inhibit", "caffeinate"):
        script = tmp_path / name
        script.write_text(f'#!/bin/sh\ntrap "" TERM\necho "$@" >> {log}\n{shutil.which("cat")}\necho ended >> {log}\n')
        script.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    return log


@pytest.mark.parametrize(
    ("platform", "arguments"), [("linux", "--what=idle --who=dspark --why=a reason cat"), ("darwin", "-i cat")]
)
def test_the_inhibitor_runs_during_the_block(log, monkeypatch, platform, arguments):
    monkeypatch.setattr(sys, "platform", platform)
    with system.prevent_idle_sleep("a reason"):
        wait_until(log.read_text)
        assert log.read_text().splitlines() == [arguments]
    wait_until(lambda: "ended" in log.read_text())


@pytest.mark.system
def test_the_inhibitor_ends_with_a_process_that_is_killed(log):
    with subprocess.Popen([sys.executable, "-c", HOLD_AND_DIE], stdin=subprocess.PIPE):
        wait_until(log.read_text)
        assert "ended" not in log.read_text()
    wait_until(lambda: "ended" in log.read_text())


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="KDE's program is used only on Linux")
def test_the_command_of_kde_inhibit_ends_although_it_gets_another_input(tmp_path, monkeypatch):
    log = tmp_path / "log"
    os.mkfifo(endless_input := tmp_path / "input")
    (tmp_path / "cat").symlink_to(shutil.which("cat"))
    script = tmp_path / "kde-inhibit"
    script.write_text(f'#!/bin/sh\nshift\necho began > {log}\n"$@" <> {endless_input}\necho ended > {log}\n')
    script.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with subprocess.Popen([sys.executable, "-c", HOLD_AND_DIE], stdin=subprocess.PIPE):
        wait_until(lambda: log.exists() and log.read_text())
        assert log.read_text() == "began\n"
    wait_until(lambda: "ended" in log.read_text())

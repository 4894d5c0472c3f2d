"""Children: ready lines, deaths, stopped processes; and the endings that must come whatever state a child is in."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from dspark import system
from dspark.bench.processes import BenchChildStartError, RestartableProcess, cpu_seconds, process_tree
from dspark.process.children.signals import exit_on_signals
from tests.support.process_status import process_state, rss_kib
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

SLEEPER = "print('hello'); print('ready now', flush=True); import time; time.sleep(600)"


def child(tmp_path: Path, code: str = SLEEPER) -> RestartableProcess:
    return RestartableProcess("straw", [sys.executable, "-c", code], "ready ", tmp_path / "straw.log")


def test_a_child_says_when_it_is_ready_and_its_successor_does_so_again(tmp_path: Path) -> None:
    straw = child(tmp_path)
    straw.start()
    try:
        assert straw.wait_ready(20) == "now"
        first = straw.pid
        assert process_state(first) in (psutil.STATUS_SLEEPING, psutil.STATUS_RUNNING)
        assert rss_kib(first) > 1000
        assert os.getsid(first) == first  # an interrupt of the terminal does not reach it
        assert straw.ended(0) is None
        straw.signal(signal.SIGKILL)
        assert straw.ended(20) == -signal.SIGKILL
        assert (process_state(first), rss_kib(first)) == ("", 0)
        straw.start()
        assert straw.wait_ready(20) == "now"
        assert straw.pid != first
    finally:
        straw.stop()
    assert straw.ended(0) == -signal.SIGTERM
    assert (tmp_path / "straw.log").read_text("utf-8") == "hello\nready now\n" * 2


def test_a_child_that_ends_at_start_is_reported_with_its_last_words(tmp_path: Path) -> None:
    straw = child(tmp_path, "print('no such model'); raise SystemExit(2)")
    straw.start()
    with pytest.raises(BenchChildStartError, match=r"(?s)straw ended at start.*no such model"):
        straw.wait_ready(20)
    straw.stop()


def test_stopped_and_deaf_children_are_ended_too(tmp_path: Path) -> None:
    straw = child(tmp_path)
    straw.start()
    straw.wait_ready(20)
    straw.signal(signal.SIGSTOP)
    wait_until(lambda: process_state(straw.pid) == psutil.STATUS_STOPPED, 10)
    straw.stop()
    assert straw.ended(0) == -signal.SIGTERM
    deaf = child(tmp_path, "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN);" + SLEEPER)
    deaf.start()
    deaf.wait_ready(20)
    deaf.stop(patience_s=0.1)
    assert deaf.ended(0) == -signal.SIGKILL


def test_an_interrupt_does_not_lose_a_child_that_is_being_born(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    born: list[int] = []
    popen = system.Subprocess

    def interrupted(*arguments: Any, **options: Any) -> subprocess.Popen[str]:
        process = popen(*arguments, **options)
        born.append(process.pid)
        signal.raise_signal(signal.SIGINT)
        return process

    monkeypatch.setattr(system, "Subprocess", interrupted)
    straw = child(tmp_path)
    # Whoever started this process, or an earlier test, may have left interrupts ignored.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            straw.start()
    finally:
        signal.signal(signal.SIGINT, before)
    straw.stop()
    assert [process_state(pid) for pid in born] == [""]


def test_a_family_is_a_process_and_its_descendants(tmp_path: Path) -> None:
    code = "import subprocess as s, sys; s.Popen([sys.executable, '-c', 'while True: pass']); " + SLEEPER
    straw = child(tmp_path, code)
    straw.start()
    straw.wait_ready(20)
    parent, heir = process_tree(straw.pid)
    try:
        assert parent == straw.pid
        wait_until(lambda: cpu_seconds(heir) > 0.2, 20)
        assert process_tree(heir) == [heir]
    finally:
        os.kill(heir, signal.SIGKILL)
        straw.stop()
    assert (process_tree(parent), cpu_seconds(parent)) == ([parent], 0)


def test_a_hangup_stays_ignored_under_nohup_and_a_second_signal_is_dropped() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with exit_on_signals():
            signal.raise_signal(signal.SIGHUP)
            with pytest.raises(SystemExit, match="143"):
                signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
        assert signal.getsignal(signal.SIGTERM) != signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)

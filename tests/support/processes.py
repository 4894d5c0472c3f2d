"""Processes that tests start, and waiting for what they do. Each is ended by its own process id."""

import asyncio
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
START_S = 90.0


@dataclass
class WatchedProcess:
    """A `dspark` process; `lines` is what it has said."""

    process: subprocess.Popen[str]
    lines: list[str] = field(default_factory=list)

    def read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(line.rstrip())

    def wait_for(self, pattern: str) -> str:
        """The first group of the first line that matches."""
        until = time.monotonic() + START_S
        while time.monotonic() < until and self.process.poll() is None:
            for line in list(self.lines):
                if found := re.search(pattern, line):
                    return found.group(1)
            time.sleep(0.05)
        raise AssertionError("\n".join(self.lines))


@contextmanager
def child(*arguments: str) -> Iterator[WatchedProcess]:
    process = subprocess.Popen(
        [sys.executable, "-m", "dspark.cli", *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    started = WatchedProcess(process)
    reader = threading.Thread(target=started.read, daemon=True)
    reader.start()
    try:
        yield started
    finally:
        process.terminate()
        try:
            process.wait(20)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        reader.join(5)


def wait_until[T](condition: Callable[[], T], timeout_s: float = 60.0, interval_s: float = 0.02) -> T:
    """Poll `condition` until it returns a true value, and return that value."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"the condition was still false after {timeout_s:g} s"
        time.sleep(interval_s)
    return result


async def wait_until_async[T](condition: Callable[[], T], timeout_s: float = 60.0, interval_s: float = 0.005) -> T:
    """Poll `condition` as `wait_until` does, and let the event loop run meanwhile."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"the condition was still false after {timeout_s:g} s"
        await asyncio.sleep(interval_s)
    return result


def until_ready(command: list[str], prefix: str) -> tuple[subprocess.Popen[str], str]:
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT)
    assert process.stdout is not None
    seen = []
    for line in process.stdout:
        seen.append(line)
        if line.startswith(prefix):
            return process, line
    raise AssertionError("".join(seen))

"""Starts, stops and inspects the child processes of benchmarks and fault-injection (chaos) runs.

These are other programs, other builds of dspark, and servers that a run freezes on purpose. So they lack the control
channel of dspark's usual children (`has_link=False`). A child is ready when it prints a line with a known prefix.
"""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import psutil

from dspark.errors import UserError
from dspark.process.access.api_keys import KEY_VARIABLE
from dspark.process.children import child
from dspark.system import termination_signals


class BenchChildStartError(UserError):
    """A child exited or timed out before it was ready. The message quotes its last output."""


class RestartableProcess:
    """A child process that can be started again with the same command, once it has ended."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        ready_prefix: str,
        log: Path,
        on_line: Callable[[str], None] | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Prepare the process, which counts as ready once it prints a line that begins with `ready_prefix`.

        Its output is appended to the file `log`. With `on_line`, all lines but the ready line go there instead.
        `environment` is added to this process's environment.
        """
        self.name = name
        self.command = list(command)
        self._ready_prefix = ready_prefix
        self._log = log
        self._on_line = on_line
        # The key of the user's own servers would make the child refuse a benchmark's requests.
        inherited = {variable: value for variable, value in os.environ.items() if variable != KEY_VARIABLE}
        self.environment = {**inherited, **(environment or {})}
        self._ready = threading.Event()
        self._ready_text = ""
        self._child: child.Child | None = None

    @property
    def process(self) -> subprocess.Popen[bytes] | None:
        """The process that was started last."""
        return self._child.process if self._child else None

    @property
    def pid(self) -> int:
        """The id of the process that was started last."""
        assert self.process is not None
        return self.process.pid

    def start(self) -> None:
        """Spawn the process, without waiting for it to be ready."""
        self._ready.clear()
        with defer_signals():
            self._child = child.Child(
                self.command,
                on_output=self._read_line,
                has_link=False,
                stdin=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=self.environment,
            )

    def wait_ready(self, timeout_s: float = 120.0) -> str:
        """Wait for the ready line, and return what follows its prefix. Raises BenchChildStartError."""
        self.wait_until(lambda: self._ready.wait(0.05), timeout_s)
        return self._ready_text

    def wait_until(self, ready: Callable[[], bool], timeout_s: float) -> None:
        """Poll `ready`, which must wait a moment itself. Raises BenchChildStartError if the child ends or is late."""
        deadline_s = time.monotonic() + timeout_s
        while not ready():
            if self._child is not None and self._child.has_ended:
                raise BenchChildStartError(self.with_last_lines("ended at start"))
            if time.monotonic() > deadline_s:
                raise BenchChildStartError(self.with_last_lines(f"was not ready after {timeout_s:.0f} s"))

    def with_last_lines(self, what: str) -> str:
        """Return an error text with the child's name, `what` has happened to it, and its last lines of output."""
        return f"{self.name} {what}:\n" + "\n".join(self._child.tail if self._child else ())

    def _read_line(self, line: str) -> None:
        is_ready_line = line.startswith(self._ready_prefix)
        if self._on_line is not None and not is_ready_line:
            self._on_line(line)
            return
        with self._log.open("a", encoding="utf-8") as log:
            log.write(line + "\n")
        if is_ready_line:
            self._ready_text = line.removeprefix(self._ready_prefix)
            self._ready.set()

    def signal(self, number: int) -> None:
        """Send a signal to the process, by its id; harmless when it has ended."""
        if self.process is not None:
            self.process.send_signal(number)

    def ended(self, timeout_s: float) -> int | None:
        """Wait up to `timeout_s` for the process to end. Return its exit status, or None if it still runs."""
        assert self._child is not None
        self._child.wait(timeout_s)
        return self._child.process.returncode

    def stop(self, patience_s: float = 10.0) -> None:
        """Terminate the process, and kill it after `patience_s`. SIGCONT comes first, in case it is frozen."""
        if self._child is not None:
            self.signal(signal.SIGCONT)
            self._child.stop(patience_s)


@contextmanager
def defer_signals() -> Iterator[None]:
    """Defer interrupts until the end of the block.

    Otherwise an interrupt between spawning a child and storing its process id would leave the child behind.
    """
    if threading.current_thread() is not threading.main_thread():  # where no signal is handled
        yield
        return
    deferred_signals: list[int] = []
    signal_numbers = (signal.SIGINT, *termination_signals())
    previous_handlers = {
        number: signal.signal(number, lambda number, frame: deferred_signals.append(number))
        for number in signal_numbers
    }
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
        for deferred_signal in deferred_signals:
            signal.raise_signal(deferred_signal)


@contextmanager
def bound_to(cores: Sequence[int]) -> Iterator[None]:
    """Pin this thread, and the processes that it starts, to `cores` during the block. No cores means no pinning."""
    if not cores:
        yield
        return
    previous_affinity = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, previous_affinity)


def ask_process[Value](pid: int, read: Callable[[psutil.Process], Value], if_ended: Value) -> Value:
    """Return what `read` finds out about a process, or `if_ended`, since a chaos run may kill it at any time."""
    try:
        return read(psutil.Process(pid))
    except psutil.NoSuchProcess, psutil.AccessDenied:  # An ended process denies access to its descriptors.
        return if_ended


def cpu_seconds(pid: int) -> float:
    """Return the user and system time of all threads of a process, or 0 if it has ended."""
    return ask_process(pid, lambda process: sum(process.cpu_times()[:2]), if_ended=0.0)


def process_tree(pid: int) -> list[int]:
    """Return a process and its descendants, each parent before its children."""
    descendants: list[psutil.Process] = ask_process(pid, lambda process: process.children(recursive=True), [])
    return [pid, *(descendant.pid for descendant in descendants)]

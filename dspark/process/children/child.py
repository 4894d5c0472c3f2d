"""A parent's handle on one child process, which relays its output, detects a freeze, and stops it.

The *link* is a pipe on which a dspark child sends heartbeats and its state. The module `link` is the child's side. To
*drain* a child is to send it SIGTERM, after which it finishes its requests and exits.

Invariants:

- Every wait for the child has a bound: a frozen child is killed, and an unkillable child is abandoned.
- Its output is always read, so that it never blocks on a full pipe, even if the parent's own log has been closed.
- It gets at most one SIGTERM from here.

`dspark run` imports this module before all others, to start its server early. So it imports little itself.
"""

import json
import math
import os
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import IO, Any

from dspark import system
from dspark.process.children import link
from dspark.process.children.link import ChildEvent, Message
from dspark.process.health import progress
from dspark.system.processes import SIGNAL_POLL_INTERVAL_S

KILL_TIMEOUT_S = 10.0
"""The wait for a killed process. A process that hangs in a driver may never end."""
LAST_OUTPUT_TIMEOUT_S = 2.0
"""The wait for the rest of an ended child's output. A grandchild may keep its pipes open."""
TAIL_LINES = 40

LineHandler = Callable[[str], None]


class Child:
    """A running `command`. The callbacks are called from other threads, and the owner may set them later.

    Args:
        on_output: gets each line of standard output.
        on_log: gets each line of standard error.
        on_message: gets each message of the link except heartbeats, after this object has updated its state.
        on_end: is called once the child has exited and its output has been read, and before any wait for it returns.
        has_link: whether the command is a dspark that sends heartbeats. Another program is not watched for a freeze.
        load_deadline_s: the time after which a child that is not ready is killed.
        options: the options of `system.Subprocess`.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        on_output: LineHandler | None = None,
        on_log: LineHandler | None = None,
        on_message: Callable[[Message], None] = lambda message: None,
        on_end: Callable[[], None] = lambda: None,
        has_link: bool = True,
        load_deadline_s: float = math.inf,
        **options: Any,
    ) -> None:
        self.on_output = on_output or (lambda line: None)
        self.on_log = on_log or (lambda line: None)
        self.on_message = on_message
        self.on_end = on_end
        self._has_link = has_link
        self.ready_message: Message | None = None
        self.is_stopping = False
        """Whether the child has said that it takes no new requests."""
        self.failure: str | None = None
        """The reason for its exit that the child has reported."""
        self.needs_torch = False
        """Whether that reason is that torch is not installed."""
        self.hang: str | None = None
        """Why the child was killed as hung, if it was."""
        self.tail: deque[str] = deque(maxlen=TAIL_LINES)
        """The last lines of its log. That is standard error if `on_log` is given, and otherwise standard output."""
        self.progress_deadline_s = progress.read_deadline_s()
        """The silence after which the child counts as frozen. Each heartbeat carries the child's value."""
        self._load_deadline_s = load_deadline_s
        self._is_loading = False
        self._message_count = 0
        self._is_in_on_message = False
        self._has_sent_sigterm = False
        self._kill_at_s = math.inf
        self._give_up_at_s = math.inf
        self._is_ready_or_ended = threading.Event()
        self._has_exited = threading.Event()  # the process is gone
        self._has_ended = threading.Event()  # its output has been read too, and `on_end` has returned

        if on_output:
            options["stdout"] = subprocess.PIPE
        if on_log:
            options["stderr"] = subprocess.PIPE
        self._readers: list[threading.Thread] = []
        if has_link:
            self.process, link_pipe = _start_with_link(command, options)
            self._readers.append(_start_thread(self._read_link, link_pipe))
        else:
            self.process = system.Subprocess(command, **options)
        self.pid = self.process.pid
        if on_output:
            # With `on_log`, standard output carries replies. They may be large and private, so stay out of `tail`.
            tail = None if on_log else self.tail
            self._readers.append(
                _start_thread(_relay_lines, self.process.stdout, lambda line: self.on_output(line), tail)
            )
        if on_log:
            self._readers.append(
                _start_thread(_relay_lines, self.process.stderr, lambda line: self.on_log(line), self.tail)
            )
        _start_thread(self._wait_for_exit)
        self._watcher = _start_thread(self._watch)

    @property
    def has_ended(self) -> bool:
        return self._has_ended.is_set()

    @property
    def is_available(self) -> bool:
        """Whether the child runs, and is neither stopping nor hung. It may still be loading."""
        return not (self.is_stopping or self.hang or self._has_exited.is_set())

    @property
    def is_serving(self) -> bool:
        """Whether the child is ready, and takes new requests."""
        return self.ready_message is not None and self.is_available

    def wait_ready(self, timeout_s: float = math.inf) -> Message | None:
        """Wait until the child is ready, and return its message. Return None if it ends first, or after the timeout."""
        _wait_interruptibly(self._is_ready_or_ended, timeout_s)
        return self.ready_message

    def wait(self, timeout_s: float = math.inf) -> bool:
        """Wait until the child has ended, and return False after the timeout."""
        return _wait_interruptibly(self._has_ended, timeout_s)

    def join(self) -> None:
        """Wait until the child has ended, without polling. On Windows, Ctrl-C does not interrupt this."""
        self._has_ended.wait()

    def describe_crash(self) -> str | None:
        """Return the hang or the signal that has ended the child, or None if it has exited by itself."""
        if self.hang or self.process.returncode is None:
            return self.hang or "it cannot be killed"
        return system.describe_crash(self.process.returncode)

    def explain_end(self) -> str:
        """Return why the child has ended, in a few words."""
        return self.describe_crash() or self.failure or f"exit status {self.process.returncode}"

    def drain(self, timeout_s: float) -> None:
        """Ask the child to finish its requests and exit, and have it killed after `timeout_s`. This does not wait."""
        self._kill_at_s = min(self._kill_at_s, time.monotonic() + timeout_s)
        if not self._has_sent_sigterm:
            self._has_sent_sigterm = True
            self.process.terminate()

    def close_input(self) -> None:
        """Close the child's standard input, if that is a pipe. A draining child then ends its requests at once."""
        if self.process.stdin:
            with suppress(OSError):
                self.process.stdin.close()

    def stop(self, timeout_s: float) -> None:
        """Drain the child and wait for its end. Kill it after `timeout_s`, or if Ctrl-C interrupts the wait."""
        self.drain(timeout_s)
        try:
            _wait_interruptibly(self._has_exited, timeout_s)
        finally:
            self.kill()
            if threading.current_thread() not in (self._watcher, *self._readers):  # a finalizer runs in any thread
                self.wait()

    def kill(self) -> None:
        """Kill the child and its descendants, which may be frozen too. This does not wait."""
        if self._has_exited.is_set():
            return
        import psutil

        descendants = []
        with suppress(psutil.Error):
            descendants = psutil.Process(self.pid).children(recursive=True)
        self._give_up_at_s = min(self._give_up_at_s, time.monotonic() + KILL_TIMEOUT_S)
        self.process.kill()
        for descendant in descendants:
            with suppress(psutil.Error):
                descendant.kill()

    def _receive(self, message: Message) -> None:
        self._message_count += 1
        event = message["event"]
        if event == ChildEvent.HEARTBEAT:
            self.progress_deadline_s = message.get("deadline_s", self.progress_deadline_s)
            return
        if event == ChildEvent.READY:
            self.ready_message = message
        elif event == ChildEvent.LOADING:
            self._is_loading = message["is_loading"]
        elif event == ChildEvent.STOPPING:
            self.is_stopping = True
        elif event == ChildEvent.FAILURE:
            self.failure = message["reason"]
            self.needs_torch = message.get("needs_torch", False)
        self._is_in_on_message = True
        try:
            with suppress(OSError, ValueError):  # the log that it was for is closed
                self.on_message(message)
        finally:
            self._is_in_on_message = False
        if event == ChildEvent.READY:
            self._is_ready_or_ended.set()

    def _read_link(self, pipe: IO[bytes]) -> None:
        with pipe:
            for line in pipe:
                with suppress(ValueError):  # the last line of a killed child may be incomplete
                    self._receive(json.loads(line))

    def _wait_for_exit(self) -> None:
        self.process.wait()
        self._has_exited.set()

    def _watch(self) -> None:
        """Enforce the deadlines until the child exits, and then report its end."""
        silence_timer = progress.StallTimer(time.monotonic())
        load_timer = progress.StallTimer(time.monotonic())
        cpu_s = 0.0
        while not self._has_exited.wait(progress.TICK_S) and time.monotonic() < self._give_up_at_s:
            now_s = time.monotonic()
            is_ready = self.ready_message is not None
            # An import or a load may hold the GIL and delay heartbeats. So CPU time then counts as progress too.
            is_loading = self._is_loading or not is_ready
            if is_loading and self._has_link and silence_timer.duration_s > progress.MAX_TICK_S:
                cpu_s = _measure_cpu_s(self.pid)
            # While `on_message` blocks, as on a full log, heartbeats wait unread in the pipe. That is no freeze.
            can_see_heartbeats = self._has_link and not self._is_in_on_message
            silence_timer.sample(now_s, (self._message_count, cpu_s) if can_see_heartbeats else now_s)
            load_timer.sample(now_s, progress=None)
            if silence_timer.duration_s > self.progress_deadline_s:
                self.hang = f"it was frozen for {self.progress_deadline_s:g} s, and was killed"
            elif not is_ready and load_timer.duration_s > self._load_deadline_s:
                self.hang = f"it did not load within {self._load_deadline_s:g} s, and was killed"
            if self.hang or now_s >= self._kill_at_s:
                self.kill()

        deadline_s = time.monotonic() + LAST_OUTPUT_TIMEOUT_S
        for reader in self._readers:
            reader.join(max(deadline_s - time.monotonic(), 0))
        try:
            with suppress(OSError, ValueError):  # the log that it writes to is closed
                self.on_end()
        finally:
            self._has_ended.set()
            self._is_ready_or_ended.set()


def _start_with_link(command: Sequence[str], options: dict[str, Any]) -> tuple[system.Subprocess, IO[bytes]]:
    """Start a process with a link, and return both."""
    read_end, write_end = system.open_pipe_for_child()
    try:
        name, inheritance = system.pass_pipe_to_child(write_end)
        environment = {**options.pop("env", os.environ), link.VARIABLE: name}
        environment[link.PROTOCOL_VARIABLE] = link.PROTOCOL_VERSION
        process = system.Subprocess(command, env=environment, **inheritance, **options)
    except BaseException:
        os.close(read_end)
        raise
    finally:
        os.close(write_end)
    return process, open(read_end, "rb")


def _relay_lines(pipe: IO[bytes], on_line: LineHandler, tail: deque[str] | None) -> None:
    with pipe:
        for raw_line in pipe:
            line = raw_line.decode(errors="replace").rstrip()
            if tail is not None:
                tail.append(line)
            with suppress(OSError, ValueError):  # if a closed log ended this thread, the child could write no more
                on_line(line)


def _start_thread(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, name="dspark-child", daemon=True)
    thread.start()
    return thread


def _wait_interruptibly(event: threading.Event, timeout_s: float) -> bool:
    """Wait for an event in short pieces, because on Windows Ctrl-C does not interrupt a wait."""
    deadline_s = time.monotonic() + timeout_s
    while not event.is_set() and (remaining_s := deadline_s - time.monotonic()) > 0:
        event.wait(min(remaining_s, SIGNAL_POLL_INTERVAL_S))
    return event.is_set()


def _measure_cpu_s(pid: int) -> float:
    """Return the CPU time of a child, or 0 if it is gone."""
    import psutil

    with suppress(psutil.Error):
        times = psutil.Process(system.find_interpreter(pid)).cpu_times()
        return float(times.user + times.system)
    return 0.0

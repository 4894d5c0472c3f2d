"""The parent's side of `process.calls`, which runs functions that may crash or hang in a separate process.

A `ChildConnection` is one child process, from its start to its end. A `ChildProcess` holds a connection between calls,
and replaces it after the child has ended. A caller that needs a new process for each call uses `ChildConnection`.
"""

import itertools
import logging
import os
import queue
import subprocess
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

from dspark.process.calls.messages import CallReply, encode_header, read_message, write_message
from dspark.process.children import child_processes, link
from dspark.process.children.child import Child
from dspark.process.health import progress
from dspark.system.processes import SIGNAL_POLL_INTERVAL_S

logger = logging.getLogger(__name__)

_EXIT_TIMEOUT_S = 1.0
"""How long a child that has closed its pipe may take to exit. Killing it at once would hide its real exit status."""


class ChildError(RuntimeError):
    """A call has no result: the child did not start, has ended, or has raised an error that was not expected."""


class ChildTimeoutError(ChildError):
    """The call has exceeded its deadline, and the child has been killed."""


class ChildEndedError(ChildError):
    """The child has crashed or has been closed. `cause` names the signal or the exit status."""

    def __init__(self, title: str, cause: str, exit_status: int | None, last_log_line: str) -> None:
        super().__init__(f"{title} has crashed ({cause})")
        self.cause = cause
        self.exit_status = exit_status
        self.last_log_line = last_log_line


class BystanderError(ChildError):
    """The child has ended while several calls were pending. Another call may be the cause, so a retry is reasonable."""


class ChildProcess:
    """A child that is started at its first use, and again after it has ended. Any thread may use it.

    `list_arguments` is called for each start. The other parameters go to `ChildConnection`.
    """

    def __init__(
        self,
        title: str,
        module: str,
        list_arguments: Callable[[], Sequence[str]] = tuple,
        *,
        expected_errors: Sequence[type[Exception]] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._start: Callable[[], ChildConnection] = lambda: ChildConnection(
            title, module, *list_arguments(), expected_errors=expected_errors, environment=environment
        )
        self._lock = threading.Lock()
        self._connection: ChildConnection | None = None
        self._kill_connection: Callable[[], object] = lambda: None

    def connect(self) -> ChildConnection:
        """Return the connection to the child, and start a child if none runs. This does not wait until it is ready."""
        with self._lock:
            if self._connection is None or not self._connection.is_alive:
                self._kill_connection()  # a finalizer keeps its connection until it has been called
                self._connection = self._start()
                self._kill_connection = weakref.finalize(self, self._connection.kill)
            return self._connection

    def close(self) -> None:
        """End the child, which fails the calls that are under way."""
        with self._lock:
            if self._connection is not None:
                self._connection.close()


class ChildConnection:
    """One run of `python -m module arguments`, which calls `child.serve`. The constructor raises ChildError.

    Args:
        title: what errors call the child, such as "the image decoder".
        expected_errors: the errors of the child's functions that `call` raises again, with the same text.
        environment: the variables that the child gets in addition to this process's.
        on_log: gets each line that the child prints, in another thread. By default the lines go to the debug log.
    """

    def __init__(
        self,
        title: str,
        module: str,
        *arguments: str,
        expected_errors: Sequence[type[Exception]] = (),
        environment: Mapping[str, str] | None = None,
        on_log: Callable[[str], None] | None = None,
    ) -> None:
        self._title = title
        self._expected_errors = expected_errors
        try:
            self._child = Child(
                child_processes.module_command(module, *arguments),
                on_log=on_log or (lambda line: logger.debug("%s: %s", title, line)),
                has_link=False,  # a call's deadline also covers a child that is frozen
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, **(environment or {}), link.PROTOCOL_VARIABLE: link.PROTOCOL_VERSION},
            )
        except OSError as error:
            raise ChildError(f"{title} cannot be started ({error.strerror})") from None
        self.pid = self._child.pid
        self._call_numbers = itertools.count()
        self._lock = threading.Lock()
        self._pending: dict[int, Future[CallReply]] = {}
        self._has_ended = False
        # A thread writes the calls, because a write blocks for ever if the child has stopped reading.
        self._unwritten_calls: queue.SimpleQueue[tuple[bytes, bytes] | None] = queue.SimpleQueue()
        threading.Thread(target=self._write_calls, name="dspark-child-calls", daemon=True).start()
        threading.Thread(target=self._read_replies, name="dspark-child-replies", daemon=True).start()

    @property
    def is_alive(self) -> bool:
        return not self._has_ended and self._child.is_available

    def call(
        self,
        function: str,
        *arguments: object,
        payload: bytes = b"",
        timeout_s: float,
        while_waiting: Callable[[], None] = lambda: None,
    ) -> CallReply:
        """Call a function of the child, and kill the child after `timeout_s`. Raises ChildError or an expected error.

        `while_waiting` is called ten times a second. Time in which this process is suspended does not count.
        """
        future: Future[CallReply] = Future()
        number = next(self._call_numbers)
        header_line = encode_header({"number": number, "function": function, "arguments": arguments}, payload)
        with self._lock:
            if self._has_ended:
                raise BystanderError(f"{self._title} has ended")
            self._pending[number] = future
            self._unwritten_calls.put((header_line, payload))
        del payload, header_line  # the traceback of an error would keep them until the next garbage collection
        wait_timer = progress.StallTimer(time.monotonic())
        while not wait([future], min(SIGNAL_POLL_INTERVAL_S, timeout_s)).done:
            wait_timer.sample(time.monotonic(), None)
            if wait_timer.duration_s >= timeout_s:
                self._give_up(number, timeout_s)
            else:
                while_waiting()
        return future.result()

    def kill(self) -> None:
        """Kill the child and its descendants, which fails the calls that are under way. This does not wait."""
        self._has_ended = True
        self._child.kill()

    def close(self) -> None:
        """Kill the child, and wait until it has ended and its log has been read."""
        self.kill()
        self._child.wait()

    def _give_up(self, number: int, timeout_s: float) -> None:
        with self._lock:
            if number not in self._pending:  # its reply has just arrived
                return
            future = self._pending.pop(number)
            bystanders = self._stop_taking_calls()
        message = f"{self._title} has not answered within {timeout_s:.0f} s"
        for bystander in bystanders:
            bystander.set_exception(BystanderError(message))
        self.close()
        future.set_exception(ChildTimeoutError(message))

    def _stop_taking_calls(self) -> list[Future[CallReply]]:
        """Return the calls that are under way, which the caller must fail. The caller holds the lock."""
        self._has_ended = True
        self._unwritten_calls.put(None)
        futures = list(self._pending.values())
        self._pending.clear()
        return futures

    def _write_calls(self) -> None:
        pipe = self._child.process.stdin
        assert pipe is not None
        with suppress(OSError, ValueError), pipe:  # `_read_replies` reports the child's end
            while message := self._unwritten_calls.get():
                write_message(pipe, *message)
                del message  # its payload may be large, and the next call may be hours away

    def _read_replies(self) -> None:
        child = self._child
        assert child.process.stdout is not None
        with child.process.stdout as pipe, suppress(OSError, ValueError):
            while message := read_message(pipe):
                self._deliver(*message)
                del message
        if not child.wait(_EXIT_TIMEOUT_S):
            self.close()
        with self._lock:
            futures = self._stop_taking_calls()
        last_log_line = next(filter(None, reversed(list(child.tail))), "")
        ended_error = ChildEndedError(self._title, child.explain_end(), child.process.returncode, last_log_line)
        for future in futures:
            if ended_error.exit_status == link.OTHER_VERSION_STATUS:  # no call has caused this, and no retry can help
                future.set_exception(ChildError(f"{self._title} cannot be started: {link.OTHER_VERSION}"))
            else:
                future.set_exception(BystanderError(str(ended_error)) if len(futures) > 1 else ended_error)

    def _deliver(self, header: dict[str, Any], payload: bytes) -> None:
        with self._lock:
            future = self._pending.pop(header["number"], None)
        if future is None:
            return
        if "error" in header:
            future.set_exception(self._rebuild_error(header["error"]))
        else:
            future.set_result(CallReply(header["value"], payload))

    def _rebuild_error(self, error_fields: Mapping[str, Any]) -> Exception:
        for error_type in self._expected_errors:
            if error_type.__name__ in error_fields["types"]:
                return error_type(*error_fields["arguments"])
        error = ChildError(f"{self._title} has failed with {error_fields['repr']}")
        error.add_note(error_fields["traceback"])
        return error

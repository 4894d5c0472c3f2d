"""Calls functions in a child process, which may crash or hang, and is then started again.

A message is one line of JSON, followed by a payload of bytes. Calls have numbers, so several can be under way at once.
The child ends as soon as its standard input is closed, and therefore with the server.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import subprocess
import threading
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import IO, Any, NamedTuple, NoReturn

from dspark import system
from dspark.images.interface import EncoderError, ImageError
from dspark.process import child_processes

logger = logging.getLogger(__name__)


class Reply(NamedTuple):
    """The result of a call. `value` is anything that JSON can hold."""

    value: Any = None
    payload: bytes = b""


Handler = Callable[..., Reply]
"""A function of the child. It gets the call's payload, and then its arguments."""


class BystanderError(EncoderError):
    """The child ended while it worked for other calls too, so this one may not be the cause."""


class ChildProcess:
    """A child that runs `python -m module`, and calls `serve` there. Any thread may use it. Errors call it `title`.

    `list_arguments` is called for each start.
    """

    def __init__(self, title: str, module: str, list_arguments: Callable[[], Sequence[str]] = tuple) -> None:
        self._title = title
        self._module = module
        self._list_arguments = list_arguments
        self._lock = threading.Lock()
        self._connection: Connection | None = None
        self._close_connection: Callable[[], object] = lambda: None

    def connect(self) -> Connection:
        """Return the connection to the child, and start one if none runs. This does not wait until it is ready."""
        with self._lock:
            if self._connection is None or not self._connection.is_alive:
                self._close_connection()  # a finalizer keeps its connection until it has been called
                command = child_processes.module_command(self._module, *self._list_arguments())
                self._connection = Connection(self._title, command)
                self._close_connection = weakref.finalize(self, self._connection.close)
            return self._connection

    def close(self) -> None:
        """End the child, which fails the calls that are under way."""
        with self._lock:
            self._close_connection()


class Connection:
    """The pipes to one run of the child. The constructor raises EncoderError."""

    def __init__(self, title: str, command: Sequence[str]) -> None:
        self._title = title
        pipe = subprocess.PIPE
        # numpy's BLAS is not used there, and would reserve a buffer for each core.
        environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
        try:
            self._process = system.Subprocess(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment)
        except OSError as error:
            raise EncoderError(f"{title} cannot be started ({error.strerror})") from None
        self._numbers = itertools.count()
        self._write_lock = threading.Lock()
        self._lock = threading.Lock()
        self._pending: dict[int, Future[Reply]] = {}
        self._has_ended = False
        self._last_words = ""
        self._log_reader = threading.Thread(target=self._read_log, name="dspark-image-log", daemon=True)
        self._log_reader.start()
        threading.Thread(target=self._read_replies, name="dspark-image-replies", daemon=True).start()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        return not self._has_ended and self._process.poll() is None

    def call(self, function: str, *arguments: object, payload: bytes = b"", timeout_s: float) -> Reply:
        """Call a function of the child, and kill the child after `timeout_s`. Raises ImageError or EncoderError."""
        future: Future[Reply] = Future()
        with self._lock:
            if self._has_ended:
                raise BystanderError(f"{self._title} has ended; send the request again")
            number = next(self._numbers)
            self._pending[number] = future
        # A timer also ends a write that blocks because the child has stopped reading.
        timer = threading.Timer(timeout_s, self._give_up, (number, timeout_s))
        timer.daemon = True
        timer.start()
        try:
            assert self._process.stdin is not None
            with self._write_lock, suppress(OSError, ValueError):  # `_read_replies` reports the child's end
                _write(self._process.stdin, {"number": number, "function": function, "arguments": arguments}, payload)
            del payload  # the traceback of an error would keep it until the next garbage collection
            return future.result()
        finally:
            timer.cancel()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def _give_up(self, number: int, timeout_s: float) -> None:
        with self._lock:
            future = self._pending.pop(number, None)
            if future is None:
                return
            self._has_ended = True
            bystanders = self._take_pending()
        self.close()
        message = f"{self._title} has not answered within {timeout_s:.0f} s"
        logger.warning("%s, and starts again with the next image", message)
        future.set_exception(EncoderError(f"{message}; try a smaller image"))
        for bystander in bystanders:
            bystander.set_exception(BystanderError(f"{message}; send the request again"))

    def _take_pending(self) -> list[Future[Reply]]:
        futures = list(self._pending.values())
        self._pending.clear()
        return futures

    def _read_replies(self) -> None:
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        with process.stdout, suppress(OSError, ValueError):
            while message := _read(process.stdout):
                self._deliver(*message)
        child_processes.wait_or_kill(process, timeout_s=1)  # its own exit status says more than that of a kill
        with self._write_lock, suppress(OSError):
            process.stdin.close()
        self._log_reader.join()
        with self._lock:
            self._has_ended = True
            futures = self._take_pending()
        cause = system.describe_crash(process.returncode) or f"status {process.returncode}"
        if futures:
            logger.warning("%s has crashed (%s): %s", self._title, cause, self._last_words or "it gave no reason")
        error_type = BystanderError if len(futures) > 1 else EncoderError
        for future in futures:
            future.set_exception(error_type(f"{self._title} has crashed ({cause}); send the request again"))

    def _deliver(self, header: dict[str, Any], payload: bytes) -> None:
        with self._lock:
            future = self._pending.pop(header["number"], None)
        if future is None:
            return
        if "error" in header:
            error_type = ImageError if header["is_image_error"] else EncoderError
            future.set_exception(error_type(header["error"]))
        else:
            future.set_result(Reply(header["value"], payload))

    def _read_log(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as stream:
            for raw_line in stream:
                if line := raw_line.decode(errors="replace").strip():
                    logger.debug("%s: %s", self._title, line)
                    self._last_words = line.removeprefix("dspark: ")


def serve(make_handlers: Callable[[], Mapping[str, Handler]], slow_functions: Collection[str] = ()) -> NoReturn:
    """Answer the parent's calls until it closes the pipe. `slow_functions` take turns in a thread of their own."""
    system.disable_crash_reports()
    input_descriptor, output_descriptor = child_processes.take_over_pipes()
    calls = os.fdopen(input_descriptor, "rb")
    replies = os.fdopen(output_descriptor, "wb")
    write_lock = threading.Lock()
    handlers = make_handlers()

    def answer(call: dict[str, Any], payload: bytes) -> None:
        header: dict[str, Any] = {"number": call["number"]}
        reply = Reply()
        try:
            reply = handlers[call["function"]](payload, *call["arguments"])
            header["value"] = reply.value
        except Exception as error:  # the parent must get an answer, whatever has failed
            header["error"] = str(error) if isinstance(error, ImageError | EncoderError) else repr(error)
            header["is_image_error"] = isinstance(error, ImageError)
        with write_lock:
            _write(replies, header, reply.payload)

    slow_thread = ThreadPoolExecutor(1)
    while message := _read(calls):
        if message[0]["function"] in slow_functions:
            slow_thread.submit(answer, *message)
        else:
            answer(*message)
    os._exit(0)  # without waiting for the slow thread


def _write(stream: IO[bytes], header: Mapping[str, object], payload: bytes) -> None:
    stream.write(json.dumps({**header, "payload_bytes": len(payload)}).encode() + b"\n")
    stream.write(payload)
    stream.flush()


def _read(stream: IO[bytes]) -> tuple[dict[str, Any], bytes] | None:
    """Return the next message, or None if the other side has ended."""
    line = stream.readline()
    if not line.endswith(b"\n"):
        return None
    header = json.loads(line)
    payload = stream.read(header["payload_bytes"])
    return (header, payload) if len(payload) == header["payload_bytes"] else None

"""Runs a codec under test as a child process, and sends it one request at a time with a deadline.

A testee that hangs, floods, dies or sends garbage fails only that request, and is restarted for the next. Memory is
bounded: only one message and the tail of its stderr are held. `messages` defines the format, and `runner` judges the
answers.
"""

import contextlib
import os
import selectors
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from enum import StrEnum
from typing import Final

from .messages import LENGTH_BYTES, Object, PipeError, decode_length, encode_message, parse_message

UNSUPPORTED_EXIT: Final = 127
"""The exit code with which a testee says that it supports none of the operations."""
_STDERR_TAIL_BYTES: Final = 2000
_CHUNK_BYTES: Final = 65536


class CodecPipeFailure(StrEnum):
    """Why a request got no answer."""

    TIMEOUT = "timeout"
    CRASH = "crash"
    UNSUPPORTED = "unsupported"
    NONSENSE = "nonsense"


class TesteeError(Exception):
    """The testee did not answer. ``failure`` says in which way, and the message has details such as its exit code."""

    def __init__(self, failure: CodecPipeFailure, detail: str) -> None:
        super().__init__(f"{failure.value}: {detail}")
        self.failure = failure


class PipeProcess(AbstractContextManager["PipeProcess"]):
    """The testee's process, which the first call of ``ask`` starts. ``command`` is run without a shell.

    ``ask`` raises ``OSError`` if the command cannot be started.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._command = list(command)
        self._process: subprocess.Popen[bytes] | None = None
        self._stderr = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115  # closed in `close`

    def ask(self, request: Object, timeout_s: float) -> Object:
        """Send ``request``, and return the answer. Raises :class:`TesteeError` after stopping the process."""
        self._stderr.seek(0)  # the child inherits this file, and so writes at the same offset
        self._stderr.truncate()
        try:
            process = self._ensure_started()
            deadline = time.monotonic() + timeout_s
            self._write(process, encode_message(request), deadline)
            length = decode_length(self._read(process, LENGTH_BYTES, deadline))
            return parse_message(self._read(process, length, deadline))
        except PipeError as error:
            self.stop()
            raise TesteeError(CodecPipeFailure.NONSENSE, str(error)) from error
        except TesteeError:
            self.stop()
            raise

    def _ensure_started(self) -> subprocess.Popen[bytes]:
        if self._process is None:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._stderr,
                bufsize=0,
            )
            assert self._process.stdin is not None
            os.set_blocking(self._process.stdin.fileno(), False)
        return self._process

    def _write(self, process: subprocess.Popen[bytes], data: bytes, deadline: float) -> None:
        assert process.stdin is not None
        rest = memoryview(data)
        while rest:
            self._wait(process, process.stdin.fileno(), selectors.EVENT_WRITE, deadline)
            try:
                rest = rest[os.write(process.stdin.fileno(), rest) :]
            except BlockingIOError:
                continue
            except BrokenPipeError:
                raise self._closed_pipe_error(process) from None

    def _read(self, process: subprocess.Popen[bytes], byte_count: int, deadline: float) -> bytes:
        """Read exactly ``byte_count`` bytes. Memory grows as they arrive, and not by the announced length."""
        assert process.stdout is not None
        data = bytearray()
        while len(data) < byte_count:
            self._wait(process, process.stdout.fileno(), selectors.EVENT_READ, deadline)
            chunk = os.read(process.stdout.fileno(), min(_CHUNK_BYTES, byte_count - len(data)))
            if not chunk:
                raise self._closed_pipe_error(process)
            data += chunk
        return bytes(data)

    @staticmethod
    def _wait(process: subprocess.Popen[bytes], descriptor: int, event: int, deadline: float) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(descriptor, event)
            if not selector.select(max(0.0, deadline - time.monotonic())):
                raise TesteeError(CodecPipeFailure.TIMEOUT, f"process {process.pid} did not answer in time")

    def _closed_pipe_error(self, process: subprocess.Popen[bytes]) -> TesteeError:
        """Return the error for a closed pipe, with the exit code if the process ends soon."""
        try:
            code = process.wait(5.0)
        except subprocess.TimeoutExpired:
            return TesteeError(CodecPipeFailure.CRASH, "it closed its pipe")
        if code == UNSUPPORTED_EXIT:
            return TesteeError(CodecPipeFailure.UNSUPPORTED, f"exit code {code}")
        return TesteeError(CodecPipeFailure.CRASH, f"exit code {code}")

    def stderr(self) -> str:
        """Return the tail of what the testee has written to stderr since the last request."""
        size = os.fstat(self._stderr.fileno()).st_size
        tail = os.pread(self._stderr.fileno(), _STDERR_TAIL_BYTES, max(0, size - _STDERR_TAIL_BYTES))
        return tail.decode("utf-8", "replace").strip()

    def stop(self) -> None:
        """End the process, if it runs."""
        process = self._process
        self._process = None
        if process is None:
            return
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        process.wait()
        for stream in (process.stdin, process.stdout):
            if stream is not None:
                stream.close()

    def close(self) -> None:
        """End the process, and delete its captured stderr."""
        self.stop()
        self._stderr.close()

    def __exit__(self, *_: object) -> None:
        self.close()

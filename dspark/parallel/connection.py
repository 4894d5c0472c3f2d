"""A TCP or TLS connection between rank 0 and another rank. Each frame names its kind, its step and its length.

Ranks are the processes that share one model under tensor or pipeline parallelism. A frame is a msgpack message or a raw
array. Its *step* is a counter that both ends keep, so that a rank that has diverged is noticed at once.
"""

import os
import selectors
import socket
import ssl
import struct
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import msgspec

from dspark.process.output import streams

_HEADER = struct.Struct("<4sQQ")
"""A frame's kind (`MESSAGE` or `ARRAY`), its step, and the length of its body in bytes."""
MESSAGE = b"dsrm"
ARRAY = b"dsra"
WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
"""The errors of a non-blocking socket that is not ready."""
DECODE_ERRORS = (msgspec.DecodeError, UnicodeError, RecursionError)
"""The errors of msgspec for a bad message. The last comes from deep nesting, also in a field that is skipped."""
MAX_LINE_CHARACTERS = 4096
_BUSY_POLL_S = 0.0005
"""The time for which a rank polls before it sleeps. Most waits within a pass are shorter, and waking up is slow."""
_WAIT_SLICE_S = 1.0
"""A wait is counted in slices of this length, so a pause of this process (Ctrl-Z) uses up at most one slice."""
_yield_core = getattr(os, "sched_yield", lambda: time.sleep(0))


class OutOfStepError(OSError):
    """The other end sent a frame with an unexpected kind, step, length or content."""


def printable_line(text: str) -> str:
    """Return text that another machine may have written as one line that is safe in a log or a terminal."""
    return streams.escape_line(" ".join(text[:MAX_LINE_CHARACTERS].split()))


class RankConnection:
    """A connection to the rank `peer`. Sending and receiving raise OSError if they fail.

    It uses its socket's own timeout until `make_duplex` is called. Only one thread at a time may use it, as TLS needs.
    """

    def __init__(self, connected: socket.socket, peer: int = 0) -> None:
        self.socket = connected
        self.peer = peer
        self.timeout_s = 0.0
        """The longest time that a duplex connection waits without any progress."""
        self.stay_awake_s = 0.0
        """The time for which a transfer keeps polling after `busy_poll_s`, yielding its core to other threads."""
        self.on_receive: Callable[[], None] = lambda: None
        """The callback that runs whenever some bytes have arrived."""
        self.is_wait_excused: Callable[[], bool] = lambda: False
        """Called after each second of waiting. If it returns True, that second does not count towards `timeout_s`."""
        self._header = memoryview(bytearray(_HEADER.size))
        self._unsent: deque[bytes | memoryview] = deque()
        self._selector: selectors.BaseSelector | None = None
        self._events = selectors.EVENT_READ
        self.busy_poll_s = _BUSY_POLL_S if isinstance(connected, socket.socket) else 0  # 0 in a simulation
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def make_duplex(self, selector: selectors.BaseSelector, timeout_s: float) -> None:
        """Make the socket non-blocking, so that it can send while it receives. The connection owns `selector`."""
        self.socket.setblocking(False)
        selector.register(self.socket, self._events)
        self._selector = selector
        self.timeout_s = timeout_s

    def close(self) -> None:
        if self._selector is not None:
            self._selector.close()
        self.socket.close()

    def send(self, message: object, step: int = 0) -> None:
        self.post(message, step)
        self.flush()

    def post(self, message: object, step: int) -> None:
        """Start to send a message. What the socket cannot take now goes out during later calls."""
        self._write(MESSAGE, step, memoryview(msgspec.msgpack.encode(message)))

    def advance(self) -> bool:
        """Send as much of the posted frames as the socket takes without waiting, and return whether some is left."""
        self._send_available()
        return bool(self._unsent)

    def receive[Message](
        self, decoder: msgspec.msgpack.Decoder[Message], step: int = 0, limit: int = 1 << 16
    ) -> Message:
        """Receive and decode the message of `step`, which may have at most `limit` bytes."""
        length = self._read_header(MESSAGE, step)
        if length > limit:
            raise OutOfStepError(f"it sent a message of {length} bytes")
        body = memoryview(bytearray(length))
        self._read(body)
        try:
            return decoder.decode(body)
        except DECODE_ERRORS as error:
            raise OutOfStepError(f"its message cannot be read: {printable_line(str(error))}") from None

    def send_array(self, data: memoryview, step: int) -> None:
        self._write(ARRAY, step, data)
        self.flush()

    def post_array(self, data: memoryview, step: int) -> None:
        """Start to send a copy of `data`. What the socket cannot take now goes out during later calls."""
        self._write(ARRAY, step, data)

    def flush(self, except_last: int = 0) -> None:
        """Wait until the socket has taken all frames, except for the last `except_last` frames."""
        while len(self._unsent) > except_last:
            self._wait(selectors.EVENT_WRITE)
            self._send_available()

    def await_frame(self, timeout_s: float) -> bool:
        """Wait until the next frame begins to arrive or the connection ends, and return whether that has happened."""
        if isinstance(self.socket, ssl.SSLSocket) and self.socket.pending():
            return True
        return self._select(selectors.EVENT_READ, timeout_s)

    def receive_array(self, into: memoryview, step: int) -> None:
        if (length := self._read_header(ARRAY, step)) != len(into):
            raise OutOfStepError(f"it sent {length} bytes where {len(into)} are due")
        self._read(into)

    def interrupt(self) -> None:
        """Shut the socket down, so that a thread that waits on it gets an error."""
        with suppress(OSError):
            if isinstance(self.socket, ssl.SSLSocket):
                # `SSLSocket.shutdown` first drops the TLS layer, after which another thread would send in the clear.
                socket.socket.shutdown(self.socket, socket.SHUT_RDWR)
            else:
                self.socket.shutdown(socket.SHUT_RDWR)

    def _write(self, kind: bytes, step: int, body: memoryview) -> None:
        self._unsent.append(_HEADER.pack(kind, step, len(body)) + body)
        self._send_available()

    def _send_available(self) -> None:
        """Send as much as the socket takes without waiting."""
        unsent = self._unsent
        while unsent:
            try:
                sent_bytes = self.socket.send(unsent[0])
            except WOULD_BLOCK:
                return
            if sent_bytes == len(unsent[0]):
                unsent.popleft()
            else:
                unsent[0] = memoryview(unsent[0])[sent_bytes:]

    def _read_header(self, kind: bytes, step: int) -> int:
        self._read(self._header)
        their_kind, their_step, length = _HEADER.unpack(self._header)
        if (their_kind, their_step) != (kind, step):
            raise OutOfStepError(f"it is at step {their_step}" if their_kind == kind else "it sent an unexpected frame")
        return int(length)

    def _read(self, into: memoryview) -> None:
        while into:
            if self._unsent:
                self._send_available()
            try:
                received_bytes = self.socket.recv_into(into)
            except WOULD_BLOCK:
                self._wait(selectors.EVENT_READ | (selectors.EVENT_WRITE if self._unsent else 0))
                continue
            if not received_bytes:
                raise ConnectionError("it closed the connection")
            into = into[received_bytes:]
            self.on_receive()

    def _wait(self, events: int) -> None:
        if not self._select(events, self.timeout_s, self.stay_awake_s, self.is_wait_excused):
            raise TimeoutError("timed out")

    def _select(
        self, events: int, timeout_s: float, stay_awake_s: float = 0, is_excused: Callable[[], bool] = lambda: False
    ) -> bool:
        """Return whether `events` occur within the timeout. Spin first, then poll while yielding, and then sleep."""
        selector = self._selector
        assert selector is not None
        try:
            if events != self._events:
                selector.modify(self.socket, events)
                self._events = events
            busy_until_s = time.perf_counter() + self.busy_poll_s
            while (now_s := time.perf_counter()) < busy_until_s + stay_awake_s:
                if selector.select(0):
                    return True
                if now_s > busy_until_s:
                    _yield_core()
            while timeout_s > _WAIT_SLICE_S:
                if selector.select(_WAIT_SLICE_S):
                    return True
                if not is_excused():
                    timeout_s -= _WAIT_SLICE_S
            # Poll once more after the timeout, which may have expired only because this process was suspended.
            return bool(selector.select(timeout_s) or selector.select(0))
        except ValueError, KeyError:  # another thread has closed the selector
            raise ConnectionError("the connection was closed") from None

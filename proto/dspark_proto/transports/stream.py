"""Sends and receives the wire protocol's frames on one non-blocking stream socket, plain or under TLS (SPEC.md 14).

Sending goes straight from the caller's buffers to the kernel. Only what the kernel does not take is copied, into a
bounded queue. ``send`` waits for a peer that is reading, but not for a stalled peer. Receiving goes into a
:class:`FrameBuffer`. A fault of the peer, an end of the stream or a reset closes the stream, and raises nothing.
"""

import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from ..buffers import Buffer, byte_view
from ..placement import Received
from ..prefix import MAGIC
from ..system import POLLOUT, send_parts
from .dialer import wait_for
from .frame_buffer import FrameBuffer
from .tls import explain

STALL_MS: Final = 5
"""How long ``send`` waits for a peer that takes nothing before it copies the rest into the queue."""

PATIENCE_S: Final = 0.05
"""How long one ``send`` waits in all for a peer that does take bytes."""

_VIEWS_MAX: Final = 256
"""The most buffers per system call. The system's own limit is 1,024."""

_MAX_TLS_RECORD_BYTES: Final = 16 * 1024

_MAGIC: Final = (memoryview(MAGIC),)


class Stream:
    """A plain TCP connection. ``queue_bytes_max`` bounds what is queued behind a frame that is under way.

    ``is_ready`` says that frames can be sent, which under TLS needs the handshake first.
    """

    def __init__(self, connected: socket.socket, buffer: FrameBuffer, queue_bytes_max: int) -> None:
        self.socket = connected
        self.buffer = buffer
        self.is_closed = False
        self.trouble: str | None = None
        """The reason why the stream closed, if the system or TLS gave one."""
        self.handshake_error: OSError | None = None
        self.tls_refused = False
        """Whether a TLS error closed the stream. A port probe that just disconnects does not count."""
        self.is_ready = True
        self.has_pending = False
        """Whether TLS has buffered bytes, which polling the socket does not show."""
        self._queue_bytes_max = queue_bytes_max
        self._queue: deque[memoryview] = deque()
        self._queued_bytes = 0
        self._magic_bytes_sent = 0

    @property
    def wants_write(self) -> bool:
        """Whether to call ``advance`` when the socket becomes writable."""
        return bool(self._queue)

    def advance(self) -> None:
        """Continue sending what is queued."""
        self._flush()

    def knock(self) -> None:
        """Wake the peer by sending the next frame's magic bytes early.

        This must not be used under TLS, where a failed write has to be repeated.
        """
        if not (self._queue or self._magic_bytes_sent or self.is_closed):
            self._magic_bytes_sent = self._write(_MAGIC)

    def send(self, frames: Sequence[Buffer], timeout_ms: int) -> bool:
        """Send or queue all of ``frames``. Return False, and take none, if the stream is closed or its queue full."""
        parts = [byte_view(frame) for frame in frames]
        if self._queue and not self.drains_to(self._queue_bytes_max - sum(map(len, parts)), timeout_ms):
            return False
        if self.is_closed or not self.is_ready:
            return False
        if self._magic_bytes_sent:
            parts[0] = parts[0][self._magic_bytes_sent :]
            self._magic_bytes_sent = 0
        unsent_parts = parts if self._queue else self._transmit(parts)
        for part in unsent_parts:
            self._queue.append(memoryview(bytes(part)))
            self._queued_bytes += len(part)
        return not self.is_closed

    def drains_to(self, backlog_bytes: int, timeout_ms: int) -> bool:
        """Wait up to ``timeout_ms`` until at most ``backlog_bytes`` are queued, and return whether that is so."""
        deadline = time.monotonic() + timeout_ms / 1000
        self._flush()
        while self._queue and self._queued_bytes > backlog_bytes and not self.is_closed:
            remaining_ms = (deadline - time.monotonic()) * 1000
            if remaining_ms <= 0 or not wait_for(self.socket, POLLOUT, remaining_ms):
                return False
            self._flush()
        return True

    def _transmit(self, parts: list[memoryview]) -> list[memoryview]:
        """Write ``parts``, and return what is left when the peer stalls or ``PATIENCE_S`` is over."""
        deadline = time.monotonic() + PATIENCE_S
        while parts and not self.is_closed:
            written = self._write(parts)
            if written:
                parts = _drop_written(parts, written)
            elif not self.is_closed and not self._becomes_writable(deadline):
                break
        return [] if self.is_closed else parts

    def _becomes_writable(self, deadline: float) -> bool:
        """Wait up to ``STALL_MS`` for the socket to become writable, unless the ``deadline`` has passed."""
        return time.monotonic() <= deadline and wait_for(self.socket, POLLOUT, STALL_MS)

    def _flush(self) -> None:
        while self._queue and not self.is_closed:
            written = self._write([self._queue[0]])
            if not written:
                return
            self._queued_bytes -= written
            unsent_parts = _drop_written([self._queue.popleft()], written)
            self._queue.extendleft(unsent_parts)

    def receive(self) -> list[Received]:
        """Return the frames that are complete. This invalidates the frames of the previous call."""
        self.buffer.recycle()
        while not self.is_closed:
            free_space = self.buffer.free_space()
            bytes_read = self._read(free_space) if free_space else 0
            if bytes_read is None:
                return []
            if bytes_read == 0:
                self.close()
                return []
            frames = self.buffer.add(bytes_read)
            if self.buffer.fault is not None:
                self.close()
            # A short read means that nothing is left, and reading again would cost a call and an exception.
            if frames or bytes_read < len(free_space):
                return frames
        return []

    def close(self) -> None:
        """End the stream; what is queued is dropped."""
        self.is_closed = True
        self.is_ready = False
        self._queue.clear()
        self._queued_bytes = 0
        self.socket.close()

    def _fail(self, error: OSError) -> None:
        """Close the stream, and record the error of the system or of TLS."""
        self.trouble = explain(error)
        self.tls_refused = type(error) in (ssl.SSLError, ssl.SSLCertVerificationError)
        self.close()

    def _write(self, parts: Sequence[memoryview]) -> int:
        """Return the number of bytes written, which is 0 if the socket takes none. An error closes the stream."""
        try:
            return send_parts(self.socket, parts[:_VIEWS_MAX])
        except BlockingIOError:
            return 0
        except OSError as error:
            self._fail(error)
            return 0

    def _read(self, free: memoryview) -> int | None:
        """Return the number of bytes read: 0 at the end of the stream, or None if nothing has arrived."""
        try:
            return self.socket.recv_into(free)
        except BlockingIOError:
            return None
        except OSError as error:
            self._fail(error)
            return 0


class TlsStream(Stream):
    """A TLS connection over ``connected``; not ready until both sides have proved who they are.

    ``wrap`` puts the socket under TLS without starting the handshake.
    """

    def __init__(
        self,
        connected: socket.socket,
        buffer: FrameBuffer,
        queue_bytes_max: int,
        wrap: Callable[[socket.socket], ssl.SSLSocket],
    ) -> None:
        self._tls = wrap(connected)
        super().__init__(self._tls, buffer, queue_bytes_max)
        self.is_ready = False
        self._handshake_writes = False

    @property
    def wants_write(self) -> bool:
        """Whether to call ``advance`` when the socket becomes writable."""
        return self._handshake_writes or super().wants_write

    def advance(self) -> None:
        """Continue the handshake, or sending what is queued."""
        if not self.is_ready and not self.is_closed:
            self._advance_handshake()
        if self.is_ready:
            self._flush()

    def _advance_handshake(self) -> None:
        self._handshake_writes = False
        try:
            self._tls.do_handshake()
            self.is_ready = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLWantWriteError:
            self._handshake_writes = True
        except OSError as error:
            self.handshake_error = error
            self._fail(error)

    def receive(self) -> list[Received]:
        """Return the complete frames, or none before the handshake has ended."""
        self.advance()
        if not self.is_ready:
            return []
        frames = super().receive()
        self.has_pending = not self.is_closed and self._tls.pending() > 0
        return frames

    def send(self, frames: Sequence[Buffer], timeout_ms: int) -> bool:
        """Send as :meth:`Stream.send` does. Small frames share a TLS record, since each record costs a system call."""
        if len(frames) > 1 and sum(map(len, frames)) <= _MAX_TLS_RECORD_BYTES:
            frames = [b"".join(frames)]
        return super().send(frames, timeout_ms)

    def _write(self, parts: Sequence[memoryview]) -> int:
        """Write at most one TLS record, so that a write which has to be repeated has the same bytes."""
        try:
            return self._tls.send(parts[0][:_MAX_TLS_RECORD_BYTES])
        except ssl.SSLWantWriteError, ssl.SSLWantReadError:
            return 0
        except OSError as error:
            self._fail(error)
            return 0

    def _read(self, free: memoryview) -> int | None:
        try:
            return self._tls.recv_into(free)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return None
        except OSError as error:
            self._fail(error)
            return 0


def _drop_written(parts: list[memoryview], written: int) -> list[memoryview]:
    """Return what is left of ``parts`` after their first ``written`` bytes."""
    for index, part in enumerate(parts):
        if written < len(part):
            return [part[written:], *parts[index + 1 :]]
        written -= len(part)
    return []

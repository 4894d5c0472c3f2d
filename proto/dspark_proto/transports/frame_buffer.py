"""Reassembles the wire protocol's frames from a byte stream, in one buffer that is reused (SPEC.md 14).

The caller receives directly into the buffer, and frames are views of it, so nothing is copied. A frame ends with raw
arrays, its *bodies*. A large frame can be *placed*: the callback ``place`` returns the final buffer for its last body.
What has already arrived of that body is copied there, and the rest is received there. Nothing else is written there.

A frame's 48-byte header, its *prefix*, is validated before anything is sized by it. A bad prefix ends the stream, since
the next frame cannot be found, but the frames before it still count. Memory doubles with the bytes that have arrived,
never with an announced length, and stays within the frame limit.
"""

from collections.abc import Callable
from typing import Final

from ..errors import RemoteProtocolError
from ..limits import PREFIX_BYTES
from ..memory import aligned_memory
from ..placement import Place, PlacedFrame, Received
from ..prefix import frame_bytes
from ..registry import ErrorCode

START_BYTES: Final = 16 * 1024
"""The initial size, which suffices for the handshake, a heartbeat and most replies with sparse distributions."""

MAX_READ_AHEAD_BYTES: Final = 128 * 1024
"""The most that is received before a frame's length is known.

A STEP of a few requests then needs one system call, and ``recycle`` moves any remainder in a few microseconds.
"""

MIN_PLACED_FRAME_BYTES: Final = 64 * 1024
"""The smallest frame for which ``place`` is called. Copying a smaller frame is faster than that call."""


class FrameBuffer:
    """One stream's receive buffer. ``grow(bytes)`` returns whether the buffer may grow by that much.

    Call ``recycle``, then ``free_space`` and ``add`` in turn until frames come or ``fault`` is set. ``free_space``
    calls ``place``, so all earlier frames must have been used by then.
    """

    def __init__(self, frame_bytes_max: int, grow: Callable[[int], bool], place: Place = lambda prefix: None) -> None:
        self.fault: ErrorCode | None = None
        self._frame_bytes_max = frame_bytes_max
        self._may_grow = grow
        self._place = place
        self._storage = aligned_memory(START_BYTES)
        self._start = 0  # the offset of the current, incomplete frame
        self._end = 0  # the end of the received bytes
        self._frame_bytes = 0  # the current frame's length, or 0 while its prefix is incomplete
        self._place_was_called = False
        self._body_buffer: memoryview | None = None  # the buffer for the current frame's last body, if that is placed
        self._body_offset = 0  # that body's offset in the frame
        self._placed_bytes = 0  # how much of that body has arrived

    @property
    def capacity(self) -> int:
        """The buffer's size in bytes."""
        return len(self._storage)

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes of an incomplete frame."""
        return self._end - self._start

    def recycle(self) -> None:
        """Invalidate the frames that were handed out, and reuse their space."""
        if self._start:
            held_bytes = self.buffered_bytes
            if held_bytes:
                self._storage[:held_bytes] = self._storage[self._start : self._end]
            self._start = 0
            self._end = held_bytes

    def free_space(self) -> memoryview:
        """Return the memory to receive into next. It is empty, and ``fault`` is set, if the buffer may not grow.

        A large frame is received to its end and no further, so that ``recycle`` has little to move.
        """
        if self._frame_bytes >= MIN_PLACED_FRAME_BYTES and not self._place_was_called:
            self._place_was_called = True
            self._place_last_body()
        if self._body_buffer is not None and self._end == self._body_offset:
            return self._body_buffer[self._placed_bytes :]
        if self._end == len(self._storage):
            self._enlarge()
        if self._body_buffer is not None:
            return self._storage[self._end : self._body_offset]
        read_limit = max(self._frame_bytes, START_BYTES) if self._frame_bytes else MAX_READ_AHEAD_BYTES
        return self._storage[self._end : read_limit]

    def _place_last_body(self) -> None:
        """Ask ``place`` for a buffer for the current frame's last body, and move what has arrived of it there."""
        memory = self._place(self._storage[:PREFIX_BYTES].toreadonly())
        if memory is None:
            return
        self._body_buffer = memory
        self._body_offset = self._frame_bytes - len(memory)
        self._placed_bytes = max(0, self._end - self._body_offset)
        memory[: self._placed_bytes] = self._storage[self._body_offset : self._body_offset + self._placed_bytes]
        self._end -= self._placed_bytes

    def _enlarge(self) -> None:
        old_bytes = len(self._storage)
        new_bytes = min(2 * old_bytes, self._frame_bytes)
        if not self._may_grow(new_bytes - old_bytes):
            self.fault = ErrorCode.LIMIT_EXCEEDED
            return
        new_storage = aligned_memory(new_bytes)
        new_storage[:old_bytes] = self._storage
        self._storage = new_storage

    def add(self, count: int) -> list[Received]:
        """Record that ``count`` bytes were received into ``free_space``, and return the completed frames."""
        if self._body_buffer is not None:
            return self._add_placed(count, self._body_buffer)
        self._end += count
        frames: list[Received] = []
        while self.fault is None and self._end - self._start >= (self._frame_bytes or PREFIX_BYTES):
            if not self._frame_bytes:
                self._frame_bytes = self._next_length()
                continue
            end = self._start + self._frame_bytes
            frames.append(self._storage[self._start : end].toreadonly())
            self._start = end
            self._frame_bytes = 0
            self._place_was_called = False
        return frames

    def _add_placed(self, count: int, memory: memoryview) -> list[Received]:
        """Do the work of ``add`` for a frame whose last body goes to ``memory``."""
        if self._end < self._body_offset:
            self._end += count
            return []
        self._placed_bytes += count
        if self._placed_bytes < len(memory):
            return []
        self._start = self._end
        self._frame_bytes = 0
        self._place_was_called = False
        self._body_buffer = None
        return [PlacedFrame(self._storage[: self._body_offset].toreadonly(), memory)]

    def _next_length(self) -> int:
        """Return the next frame's length. For a damaged or oversized prefix, set ``fault`` and return 0."""
        try:
            length = frame_bytes(self._storage, self._start, self._end)
        except RemoteProtocolError as error:
            self.fault = error.code
            return 0
        if length > self._frame_bytes_max:
            self.fault = ErrorCode.LIMIT_EXCEEDED
            return 0
        return length

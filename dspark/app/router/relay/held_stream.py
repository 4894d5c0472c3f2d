"""What the relay keeps of a stream in order to move it: the request's body and the journal. It does no I/O.

Invariants:

- The journal describes exactly the frames that `take` has returned.
- All streams together hold no more than their `Budget`. A stream that does not fit goes on, but cannot move.
"""

import re
from dataclasses import dataclass

from dspark_spark.requests import relay_protocol

BUDGET_BYTES = 256 << 20
SMALL_STREAM_BYTES = 1 << 20
"""The size above which a stream may use only half of the budget, so that a few with images leave room for the rest."""

_ENTRY = re.compile(rb"^:(.*)\n", re.MULTILINE)


@dataclass(slots=True)
class Budget:
    """The memory that the bodies and journals of all streams share."""

    limit_bytes: int = BUDGET_BYTES
    used_bytes: int = 0

    @property
    def has_room(self) -> bool:
        """Whether a new small stream will fit, even if several others arrive with it."""
        return self.used_bytes + 16 * SMALL_STREAM_BYTES <= self.limit_bytes


class HeldStream:
    """The body and the journal of one stream."""

    def __init__(self, budget: Budget) -> None:
        self.body: list[bytes] = []
        self.journal = bytearray()
        self.is_held = True
        """Whether everything so far has been kept."""
        self.delta_count = 0
        self.has_ended = False
        """Whether the last frame has been returned."""
        self.failure: bytes | None = None
        """The error event with which the current replica has given up."""
        self.is_handed_back = False
        """Whether that replica has given up without any crash."""
        self.queue_notice = relay_protocol.RUNNING
        """What the current replica has last said of the stream's place in its queue."""
        self._budget = budget
        self._held_bytes = 0
        self._partial_line = bytearray()
        self._partial_frame = bytearray()

    def add_body(self, piece: bytes) -> None:
        if self._reserve(len(piece)):
            self.body.append(piece)

    def take(self, data: bytes) -> bytes:
        """Consume a part of a replica's answer, and return the frames whose entries it completes."""
        line_end = data.rfind(b"\n") + 1
        if not line_end:
            self._partial_line += data
            return b""
        *parts, rest = _ENTRY.split(bytes(self._partial_line) + data[:line_end])
        self._partial_line[:] = data[line_end:]
        if parts and self._partial_frame:
            parts[0] = bytes(self._partial_frame) + parts[0]
            self._partial_frame.clear()
        self._partial_frame += rest

        frames = []
        for frame, entry in zip(parts[::2], parts[1::2], strict=True):
            if entry in (relay_protocol.FAILURE, relay_protocol.HANDED_BACK):
                self.failure = frame
                self.is_handed_back = entry == relay_protocol.HANDED_BACK or relay_protocol.SHUTDOWN_FIELD in frame
                break
            frames.append(frame)
            if entry == relay_protocol.END:
                self.has_ended = True
            elif entry in relay_protocol.QUEUE_NOTICES:
                self.queue_notice = entry
            elif entry not in (relay_protocol.PING, relay_protocol.BUSY):
                self._add_entry(entry)
        return b"".join(frames)

    def change_replica(self) -> None:
        """Forget what the last replica has sent after its last entry."""
        self._partial_line.clear()
        self._partial_frame.clear()
        self.failure = None
        self.is_handed_back = False
        self.queue_notice = relay_protocol.RUNNING

    def release(self) -> None:
        """Give up the body, the journal and their share of the budget."""
        self.is_held = False
        self.body = []
        self.journal = bytearray()
        self._budget.used_bytes -= self._held_bytes
        self._held_bytes = 0

    def _add_entry(self, entry: bytes) -> None:
        if entry.startswith(relay_protocol.DELTA_PREFIX):
            self.delta_count += 1
        line = entry + b"\n"
        if len(self.journal) + len(line) > relay_protocol.MAX_JOURNAL_BYTES:
            self.release()
        elif self._reserve(len(line)):
            self.journal += line

    def _reserve(self, size_bytes: int) -> bool:
        """Take more of the budget, or else release everything. Return whether the stream is still held."""
        if not self.is_held:
            return False
        budget = self._budget
        is_small = self._held_bytes + size_bytes <= SMALL_STREAM_BYTES
        if budget.used_bytes + size_bytes > (budget.limit_bytes if is_small else budget.limit_bytes // 2):
            self.release()
            return False
        budget.used_bytes += size_bytes
        self._held_bytes += size_bytes
        return True

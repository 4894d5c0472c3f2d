"""The journal that the router keeps of a stream, so that another replica can continue it. It does no I/O.

A replica follows each server-sent event (*frame*) with an *entry*: a line that begins with a colon. The router passes
the frames on to the client, and keeps the entries. To *move* the stream, it sends them to the next replica with the
request. `dspark_spark.requests.router_protocol` defines the entries.

Invariants:

- The journal describes exactly the frames that `take` has returned.
- All streams together hold no more than their `JournalBudget`. A stream that does not fit continues, but cannot move.
"""

import re
from dataclasses import dataclass

from dspark_spark.requests import router_protocol

BUDGET_BYTES = 256 << 20
SMALL_STREAM_BYTES = 1 << 20
"""The size above which a stream may use only half of the budget, so that a few long streams leave room for the rest."""

_ENTRY_PATTERN = re.compile(rb"^:(.*)\n", re.MULTILINE)


@dataclass(slots=True)
class JournalBudget:
    """The memory that the journals of all streams share."""

    limit_bytes: int = BUDGET_BYTES
    used_bytes: int = 0


class StreamJournal:
    def __init__(self, budget: JournalBudget) -> None:
        self.lines = bytearray()
        """The kept entries, one on each line."""
        self.is_whole = True
        """Whether everything so far has been kept."""
        self.delta_count = 0
        """The number of entries that add tokens, by which the stream's progress is measured."""
        self.has_ended = False
        """Whether the last frame has been returned."""
        self.failure: bytes | None = None
        """The error event with which the current replica has given up."""
        self.is_handed_back = False
        """Whether that replica has given up without any crash."""
        self.queue_notice = router_protocol.RUNNING
        """What the current replica has last said of the stream's place in its queue."""
        self._budget = budget
        self._reserved_bytes = 0
        self._partial_line = bytearray()
        self._partial_frame = bytearray()

    def take(self, data: bytes) -> bytes:
        """Consume a part of a replica's answer, and return the frames whose entries it completes."""
        line_end = data.rfind(b"\n") + 1
        if not line_end:
            self._partial_line += data
            return b""
        # The split alternates between the text before an entry, which is its frame, and that entry.
        *frames_and_entries, unfinished_frame = _ENTRY_PATTERN.split(bytes(self._partial_line) + data[:line_end])
        self._partial_line[:] = data[line_end:]
        if frames_and_entries and self._partial_frame:
            frames_and_entries[0] = bytes(self._partial_frame) + frames_and_entries[0]
            self._partial_frame.clear()
        self._partial_frame += unfinished_frame

        frames = []
        for frame, entry in zip(frames_and_entries[::2], frames_and_entries[1::2], strict=True):
            if entry in (router_protocol.FAILURE, router_protocol.HANDED_BACK):
                self.failure = frame
                self.is_handed_back = entry == router_protocol.HANDED_BACK
                break
            frames.append(frame)
            if entry == router_protocol.END:
                self.has_ended = True
            elif entry in router_protocol.QUEUE_NOTICES:
                self.queue_notice = entry
            elif entry not in (router_protocol.PING, router_protocol.BUSY):
                self._add_entry(entry)
        return b"".join(frames)

    def change_replica(self) -> None:
        """Forget what the last replica has sent after its last entry."""
        self._partial_line.clear()
        self._partial_frame.clear()
        self.failure = None
        self.is_handed_back = False
        self.queue_notice = router_protocol.RUNNING

    def discard(self) -> None:
        """Give up the journal and its share of the budget."""
        self.is_whole = False
        self.lines = bytearray()
        self._budget.used_bytes -= self._reserved_bytes
        self._reserved_bytes = 0

    def _add_entry(self, entry: bytes) -> None:
        if entry.startswith(router_protocol.DELTA_PREFIX):
            self.delta_count += 1
        line = entry + b"\n"
        if len(self.lines) + len(line) > router_protocol.MAX_JOURNAL_BYTES:
            self.discard()
        elif self._reserve(len(line)):
            self.lines += line

    def _reserve(self, size_bytes: int) -> bool:
        """Take more of the budget, or else discard the journal. Return whether it is still whole."""
        if not self.is_whole:
            return False
        budget = self._budget
        is_small = self._reserved_bytes + size_bytes <= SMALL_STREAM_BYTES
        if budget.used_bytes + size_bytes > (budget.limit_bytes if is_small else budget.limit_bytes // 2):
            self.discard()
            return False
        budget.used_bytes += size_bytes
        self._reserved_bytes += size_bytes
        return True

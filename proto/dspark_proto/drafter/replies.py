"""Encodes a drafter's replies: ROW frames with the drafts and their distributions, and a COMPLETION (SPEC.md 7.5).

A reply answers one STEP *item*, which is one request's *round* of drafting. It is written into the memory of that
request's slot, and stays there until the next round, so a repeated STEP gets identical bytes. A round is *dead* once
the verifier has reset, cancelled or closed its slot, and then gets no frames.
"""

from collections.abc import Iterator, Sequence

from ..buffers import Buffer
from ..checksums import NO_CHECKSUM
from ..connection_state import ConnectionState
from ..errors import LocalProtocolError
from ..frame import encode_frame, encode_frame_into
from ..messages import STATUS_OK, Completion, StepItem
from ..registry import ErrorCode
from ..reply_frames import ReplyFrames
from ..rows import Columns, ReplyLayout, checked_arrays
from ..slots import DrafterSlot
from ..states import DrafterState, SlotState
from .slot_table import DrafterSlotTable


class DrafterReplies:
    """Answers each unresolved round once. :meth:`DrafterConnection.reply` explains the arguments."""

    def __init__(self, shared: ConnectionState[DrafterState], table: DrafterSlotTable) -> None:
        self._shared = shared
        self._table = table

    def stream(
        self,
        item: StepItem,
        tokens: Sequence[int],
        entries: Sequence[int],
        ids: Buffer,
        q: Buffer,
        draft_us: int,
        confidences: Sequence[int] | None,
    ) -> Iterator[memoryview]:
        """Check the reply, and return its frames; ROWs after the first are filled when the caller asks for them."""
        slot = self._awaiting_slot(item)
        if slot is None:
            return iter(())
        row_frames = slot.reply_rows.get(item.depth)
        if row_frames is None or row_frames is not slot.stored_rows:
            row_frames = self._load_row_frames(slot, item.depth)
        layout = row_frames.layout
        ids_view, q_view, columns = checked_arrays(layout, tokens, entries, ids, q, confidences)
        row_frames.fill(0, item, ids_view, q_view, columns)
        if max(tokens) >= self._shared.terms().vocab_size:
            raise LocalProtocolError(ErrorCode.TOKEN_OUT_OF_RANGE, "reply.tokens", "use global token ids")
        if len(row_frames.frames) == 1:
            return iter(self._finish_reply(slot, item, row_frames, tokens, row_frames.checksum(), draft_us))
        self._completion(item, layout, NO_CHECKSUM, draft_us)  # only to validate its fields before the first ROW leaves
        return self._stream_row_frames(slot, item, row_frames, ids_view, q_view, columns, draft_us)

    def fail(self, item: StepItem, code: ErrorCode) -> list[memoryview]:
        """Return a COMPLETION with the status ``code``, or nothing if the round is dead."""
        slot = self._awaiting_slot(item)
        if slot is None:
            return []
        completion = Completion(
            item.session,
            self._shared.parameters.epoch,
            item.anchor_position,
            item.context_version,
            item.prefix_digest,
            status=int(code),
            row_count=0,
            reply_bytes=0,
            reply_checksum=NO_CHECKSUM,
        )
        frame = encode_frame(completion, slot.key)
        slot.move("fail", where="fail")
        self._shared.count(code)
        return [frame]

    def _awaiting_slot(self, item: StepItem) -> DrafterSlot | None:
        """Return the slot that awaits the reply to ``item``. If the round is dead, count that and return None."""
        slot = self._table.slots[item.slot] if item.slot < len(self._table.slots) else None
        if slot is not None and slot.session == item.session and slot.generation == item.generation:
            if slot.state is SlotState.AWAITING and slot.round == item.round:
                return slot
            if slot.state is not SlotState.DORMANT:
                raise LocalProtocolError(ErrorCode.DUPLICATE, "reply.round", "answer each item once")
        self._shared.count(ErrorCode.STALE_GENERATION)
        return None

    def _load_row_frames(self, slot: DrafterSlot, depth: int) -> ReplyFrames:
        """Return the session's reusable ROW frames for ``depth`` drafts, and make the slot's storage hold them."""
        row_frames = slot.reply_rows.get(depth)
        if row_frames is None:
            layout = self._shared.layout(depth, slot.support)
            checksum_kind = self._shared.terms().checksum
            epoch = self._shared.parameters.epoch
            row_frames = ReplyFrames(slot.reply_storage, layout, slot.session, epoch, checksum_kind)
            slot.reply_rows[depth] = row_frames
        else:
            row_frames.restore()
        slot.stored_rows = row_frames
        return row_frames

    def _stream_row_frames(
        self,
        slot: DrafterSlot,
        item: StepItem,
        row_frames: ReplyFrames,
        ids: memoryview,
        q: memoryview,
        columns: Columns,
        draft_us: int,
    ) -> Iterator[memoryview]:
        """Yield the frames of a reply with several ROWs, of which the first is already filled.

        The round is looked up before each frame, since it may have died while the caller sent the previous frame.
        """
        for index in range(len(row_frames.frames)):
            if self._awaiting_slot(item) is not slot:
                return
            yield row_frames.fill(index, item, ids, q, columns) if index else row_frames.frames[0]
        if self._awaiting_slot(item) is slot:
            tokens, _entries, _confidences = columns
            yield self._finish_reply(slot, item, row_frames, tokens, row_frames.checksum(), draft_us)[-1]  # COMPLETION

    def _finish_reply(
        self,
        slot: DrafterSlot,
        item: StepItem,
        row_frames: ReplyFrames,
        tokens: Sequence[int],
        checksum: bytes,
        draft_us: int,
    ) -> tuple[memoryview, ...]:
        """Mark the round as answered, and return its filled ROW frames with their COMPLETION."""
        free_storage = row_frames.rest
        completion = self._completion(item, row_frames.layout, checksum, draft_us)
        frame = free_storage[: encode_frame_into(free_storage, completion, item)]
        slot.move("reply", where="reply")
        slot.replied = True
        slot.drafted = tuple(tokens)
        slot.reply_frames = (*row_frames.frames, frame)
        return slot.reply_frames

    def _completion(self, item: StepItem, layout: ReplyLayout, checksum: bytes, draft_us: int) -> Completion:
        """Build the COMPLETION of a successful reply, which checks its fields."""
        return Completion(
            item.session,
            self._shared.parameters.epoch,
            item.anchor_position,
            item.context_version,
            item.prefix_digest,
            STATUS_OK,
            layout.depth,
            layout.total_bytes,
            checksum,
            draft_us,
        )

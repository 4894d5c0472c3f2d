"""The verifier's side of a *round* of drafting: STEP starts it, and ROW and COMPLETION answer it (SPEC.md 7).

A STEP has one *item* per request, each in its own slot. The reply is assembled in a leased block of the staging, and
becomes a *proposal* only after all of it has been checked. An invalid frame discards the whole proposal. A missed
deadline also ends the slot's *generation*. A frame of an older generation or round is dropped on its header (*prefix*)
alone.
"""

from collections.abc import Sequence
from typing import Final

from ..bodies import BodyDescriptor, describe
from ..buffers import Buffer, aligned
from ..connection_state import ConnectionState
from ..errors import LocalProtocolError, RemoteProtocolError
from ..events import PeerError, StepFailed, StepTimedOut, VerifierEvent
from ..frame import encode_frame, encode_frame_into
from ..limits import BODY_COUNT_MAX, CONTROL_BYTES_MAX, NANOSECONDS_PER_MS, PREFIX_BYTES
from ..messages import STATUS_OK, Commit, Completion, ErrorMessage, Row, Step, StepItem
from ..negotiation import Negotiated
from ..placement import Write
from ..prefix import NO_KEY, Key, Prefix, read_prefix
from ..registry import DTYPE_BYTES, BodyKind, Dtype, ErrorCode, MessageType, Scope
from ..replies import find_placement, finish_reply, stage_placed_rows, stage_rows
from ..slots import VerifierSlot, check_commit, check_owner, check_step, check_taps, checked_tokens, require
from ..states import SlotState, VerifierState
from .leases import ReceiveLeases
from .slot_table import VerifierSlotTable

_FRAME_ONLY_ERRORS: Final = frozenset({ErrorCode.WRONG_EPOCH, ErrorCode.WRONG_SESSION, ErrorCode.DUPLICATE})
"""Faults of a reply frame that only drop the frame; every other fault discards the whole proposal."""

_SLOT_MESSAGE_TYPES: Final = frozenset({MessageType.ROW, MessageType.COMPLETION, MessageType.ERROR})


class VerifierRounds:
    """Starts and ends rounds. Each slot holds the staging lease and the deadline of at most one unresolved round."""

    def __init__(self, shared: ConnectionState[VerifierState], table: VerifierSlotTable, leases: ReceiveLeases) -> None:
        self._shared = shared
        self._table = table
        self._leases = leases

    def step(self, items: Sequence[StepItem], now_ns: int, out: memoryview | None, terms: Negotiated) -> memoryview:
        """Start a round for each item, and return the STEP frame. All items are checked before any round starts."""
        slots = [self._table.get(item.slot) for item in items]
        if len(slots) > 1 and len({slot.index for slot in slots}) < len(slots):
            raise LocalProtocolError(ErrorCode.ROUND_UNRESOLVED, "STEP.items", "twice")
        new_rounds = []
        all_descriptors: list[BodyDescriptor] = []
        all_bodies: list[Buffer] = []
        for slot, item in zip(slots, items, strict=True):
            descriptors, bodies = _described_bodies(item, terms)
            all_descriptors += descriptors
            all_bodies += bodies
            if slot.state is SlotState.AWAITING and slot.is_retry(item, _checksums(descriptors)):
                continue
            check_owner(slot, item.session, item.generation, "STEP")
            check_step(slot, item, terms)
            new_rounds.append((slot, item, descriptors))
        if len(all_bodies) > BODY_COUNT_MAX:
            raise LocalProtocolError(ErrorCode.BAD_FIELD, "STEP.items", f"at most {terms.step_items} with rows")
        pool = self._leases.pool()
        require(pool.has_free(len(new_rounds)), ErrorCode.STAGING_EXHAUSTED, "STEP", "release consumed proposals")
        frame = _step_frame(items, tuple(all_descriptors), all_bodies, out)
        deadline_ns = now_ns + terms.step_deadline_ms * NANOSECONDS_PER_MS
        for slot, item, descriptors in new_rounds:
            slot.start_round(item, _checksums(descriptors))
            layout = self._shared.layout(item.depth, slot.support)
            slot.lease = pool.take(slot.key, layout)
            slot.rows_received = 0
            slot.deadline_ns = deadline_ns
        return frame

    def commit(self, slot: VerifierSlot, accepted_count: int, token: int, prefix_digest: bytes) -> memoryview:
        """Return the COMMIT frame of the slot's last round."""
        check_commit(slot, accepted_count, token, following=None)
        last_item = slot.item
        assert last_item is not None
        position = last_item.anchor_position + accepted_count + 1
        message = Commit(slot.session, accepted_count, token, position, prefix_digest)
        slot.move("commit", "COMMIT")
        slot.committed = True
        return encode_frame(message, slot.key)

    def place(self, view: memoryview) -> memoryview | None:
        """Return the staging memory for the last body of the ROW with the prefix ``view``, or None if not awaited."""
        self._leases.end_write()
        try:
            prefix = read_prefix(view)
            slot = self._admit(prefix)
        except RemoteProtocolError:
            return None
        memory = find_placement(slot, prefix) if prefix.type is MessageType.ROW else None
        if memory is not None:
            assert slot.lease is not None
            self._leases.begin_write(view, slot.lease, memory)
        return memory

    def receive(self, prefix: Prefix, view: memoryview, written: Write | None) -> list[VerifierEvent]:
        """Process a frame that names a slot. ``written`` is set if the transport put its last body into staging."""
        try:
            slot = self._admit(prefix)
        except RemoteProtocolError as error:
            self._shared.count(error.code)
            return []
        try:
            if written is not None:
                return self._on_placed_row(slot, prefix, view, written.memory)
            message = self._shared.decode(prefix, view)
            if isinstance(message, Completion):
                return self._on_completion(slot, message)
            if isinstance(message, Row):
                return self._on_row(slot, message, view)
            assert isinstance(message, ErrorMessage)
            return self._on_slot_error(slot, prefix, message)
        except RemoteProtocolError as error:
            self._shared.count(error.code)
            if error.code in _FRAME_ONLY_ERRORS or not self._is_awaited(slot, prefix):
                return []
            return [self._end_round(slot, error)]

    def deadlines_ns(self) -> list[int]:
        return [slot.deadline_ns for slot in self._table.slots if slot.state is SlotState.AWAITING]

    def expire(self, now_ns: int) -> list[VerifierEvent]:
        """End the rounds whose deadline has come."""
        return [
            self._time_out(slot)
            for slot in self._table.slots
            if slot.state is SlotState.AWAITING and slot.deadline_ns <= now_ns
        ]

    def _admit(self, prefix: Prefix) -> VerifierSlot:
        """Return the live slot that a reply's prefix names. Raises RemoteProtocolError if the reply is not expected."""
        if prefix.type not in _SLOT_MESSAGE_TYPES:
            raise RemoteProtocolError(ErrorCode.UNEXPECTED_MESSAGE, "prefix.slot")
        if self._shared.negotiated is None or prefix.slot >= self._shared.negotiated.max_slots:
            raise RemoteProtocolError(ErrorCode.SLOT_OUT_OF_RANGE, "prefix.slot")
        slot = self._table.slots[prefix.slot]
        if slot.expired is not None and slot.expired == prefix.key:
            raise RemoteProtocolError(ErrorCode.LATE, "prefix.round")
        if slot.state is SlotState.FREE:
            raise RemoteProtocolError(ErrorCode.SLOT_NOT_OPEN, "prefix.slot")
        if slot.generation != prefix.generation:
            raise RemoteProtocolError(ErrorCode.STALE_GENERATION, "prefix.generation")
        answers_round = slot.state is SlotState.AWAITING and slot.round == prefix.round
        if not answers_round and prefix.type is not MessageType.ERROR:
            is_resolved = prefix.round == slot.round
            raise RemoteProtocolError(ErrorCode.DUPLICATE if is_resolved else ErrorCode.STALE_ROUND, "prefix.round")
        return slot

    @staticmethod
    def _is_awaited(slot: VerifierSlot, prefix: Prefix) -> bool:
        return slot.state is SlotState.AWAITING and slot.round == prefix.round

    def _on_row(self, slot: VerifierSlot, message: Row, view: memoryview) -> list[VerifierEvent]:
        self._check_reply_owner(slot, message.session, message.epoch)
        stage_rows(slot, message, view)
        return []

    def _on_placed_row(
        self, slot: VerifierSlot, prefix: Prefix, head: memoryview, body: memoryview
    ) -> list[VerifierEvent]:
        """Handle a ROW like :meth:`_on_row`, when its last body is already in staging."""
        message = self._shared.decode(prefix, head, len(body))
        assert isinstance(message, Row)
        self._check_reply_owner(slot, message.session, message.epoch)
        stage_placed_rows(slot, message, head, body)
        return []

    def _on_completion(self, slot: VerifierSlot, message: Completion) -> list[VerifierEvent]:
        self._check_reply_owner(slot, message.session, message.epoch)
        if message.status != STATUS_OK:
            error = RemoteProtocolError(_status_code(message.status), "COMPLETION.status", scope=Scope.SLOT)
            self._shared.count(error.code)
            return [self._end_round(slot, error)]
        assert self._shared.negotiated is not None
        proposal = finish_reply(slot, message, self._shared.negotiated)
        slot.move("reply", "COMPLETION")
        slot.replied = True
        slot.lease = None
        return [proposal]

    def _on_slot_error(self, slot: VerifierSlot, prefix: Prefix, message: ErrorMessage) -> list[VerifierEvent]:
        if message.scope is Scope.CONNECTION:
            return self._table.on_error(message)
        if message.scope is Scope.FRAME or (message.scope is Scope.ROUND and not self._is_awaited(slot, prefix)):
            self._shared.count(message.code)
            return [PeerError(message.code, message.scope, message.where)]
        error = RemoteProtocolError(message.code, message.where, scope=message.scope)
        self._shared.count(message.code)
        if slot.state is SlotState.AWAITING:
            return [self._end_round(slot, error)]
        return self._table.fail_idle(slot, message.code)

    def _check_reply_owner(self, slot: VerifierSlot, session: int, epoch: int) -> None:
        self._shared.check_epoch(epoch)
        if session != slot.session:
            raise RemoteProtocolError(ErrorCode.WRONG_SESSION, "session")

    def _end_round(self, slot: VerifierSlot, error: RemoteProtocolError) -> StepFailed:
        """Discard the whole proposal. The slot stays usable unless the error's scope is the slot or wider."""
        generation = slot.generation
        round_ = slot.round
        needs_reset = error.scope >= Scope.SLOT
        if needs_reset:
            self._table.kill_generation(slot)
        else:
            slot.move("discard", "ROW")
            self._leases.drop(slot)
        return StepFailed(slot.index, slot.session, generation, round_, error.code, needs_reset)

    def _time_out(self, slot: VerifierSlot) -> StepTimedOut:
        self._shared.count(ErrorCode.STEP_TIMED_OUT)
        expired_key = slot.key
        self._table.kill_generation(slot)
        slot.expired = expired_key
        return StepTimedOut(slot.index, slot.session, expired_key.generation, slot.generation, expired_key.round)


def step_room(items: Sequence[StepItem]) -> int:
    """Return the size in bytes that ``out`` of :meth:`VerifierConnection.step` needs at most for ``items``."""
    max_bytes = aligned(PREFIX_BYTES + CONTROL_BYTES_MAX)
    for item in items:
        max_bytes += aligned(len(item.taps)) + aligned(len(item.token_ids))
    return max_bytes


def _described_bodies(item: StepItem, terms: Negotiated) -> tuple[list[BodyDescriptor], list[Buffer]]:
    """Return the descriptors and the bodies with which the item's taps and token ids are sent."""
    rows = item.tap_rows
    descriptors = []
    bodies = []
    check_taps(item.taps, rows, terms, "STEP")
    if rows and terms.tap_row_bytes:
        entries = terms.tap_row_bytes // DTYPE_BYTES[terms.tap_dtype]
        descriptors.append(describe(BodyKind.TAPS, terms.tap_dtype, rows, entries, item.taps, terms.checksum))
        bodies.append(item.taps)
    if terms.reads_tokens and checked_tokens(item.token_ids, rows, terms, "STEP"):
        descriptors.append(describe(BodyKind.TOKENS, Dtype.INT32, rows, 1, item.token_ids, terms.checksum))
        bodies.append(item.token_ids)
    return descriptors, bodies


def _checksums(descriptors: Sequence[BodyDescriptor]) -> bytes:
    """Concatenate the bodies' checksums, by which a retry is recognised. A single body needs no copy."""
    return descriptors[0].checksum if len(descriptors) == 1 else b"".join([body.checksum for body in descriptors])


def _step_frame(
    items: Sequence[StepItem], descriptors: tuple[BodyDescriptor, ...], bodies: list[Buffer], out: memoryview | None
) -> memoryview:
    """Encode the STEP, into ``out`` if that is given."""
    key = Key(items[0].slot, items[0].generation, items[0].round) if len(items) == 1 else NO_KEY
    message = Step(tuple(items), descriptors)
    return encode_frame(message, key, bodies) if out is None else out[: encode_frame_into(out, message, key, bodies)]


def _status_code(status: int) -> ErrorCode:
    try:
        return ErrorCode(status)
    except ValueError:
        return ErrorCode.DRAFT_FAILED

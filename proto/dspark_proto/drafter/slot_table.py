"""The drafter's table of slots, which handles OPEN, RESET, CANCEL and CLOSE (SPEC.md 7.1, 7.8 and 11).

Each of those messages starts a new *generation* of the slot, which discards its state. A frame of an older generation
is dropped on its header (*prefix*) alone. If a frame that a slot needs is invalid, the verifier gets an ERROR, and the
slot is *dormant* until RESET or CLOSE.
"""

from collections.abc import Iterator
from typing import Final

from ..buffers import aligned
from ..connection_state import ConnectionState
from ..errors import ProtocolError, RemoteProtocolError
from ..events import DrafterEvent, SlotCancelled, SlotClosed, SlotOpened, SlotReset
from ..limits import GENERATION_MAX, SLOT_NONE
from ..memory import aligned_memory
from ..messages import Cancel, Close, ErrorMessage, Open, Reset
from ..negotiation import Negotiated
from ..prefix import Key, Prefix
from ..registry import ErrorCode, MessageType, Scope
from ..slots import DrafterSlot, check_session, require
from ..states import SLOT, DrafterState, SlotState

_SIGN_BIT: Final = 1 << 63

_FRAME_OVERHEAD_BYTES: Final = 512
"""The bytes for a frame's header, its fields, and the padding of its bodies."""

_UNREPORTED_ERRORS: Final = frozenset(
    {
        ErrorCode.STALE_GENERATION,
        ErrorCode.STALE_ROUND,
        ErrorCode.SLOT_NOT_OPEN,
        ErrorCode.WRONG_SESSION,
        ErrorCode.SLOT_NEEDS_RESET,
        ErrorCode.DUPLICATE,
    }
)
"""The errors that are counted without an ERROR, because the sender has moved on or has been told already."""

_NEW_GENERATION_TYPES: Final = frozenset({MessageType.OPEN, MessageType.RESET, MessageType.CANCEL, MessageType.CLOSE})
"""Messages whose prefix carries a generation above the slot's. Other messages carry the current generation."""


class DrafterSlotTable:
    """The slots by index. They exist from ACCEPT to the end of that connection."""

    def __init__(self, shared: ConnectionState[DrafterState]) -> None:
        self._shared = shared
        self.slots: tuple[DrafterSlot, ...] = ()

    def __len__(self) -> int:
        return len(self.slots)

    def __iter__(self) -> Iterator[DrafterSlot]:
        return iter(self.slots)

    def __getitem__(self, index: int) -> DrafterSlot:
        return self.slots[index]

    def start(self, terms: Negotiated) -> None:
        """Make the slots of a new connection, each with the memory for its largest reply."""
        frames_per_reply = 1 + (terms.max_depth if terms.dense_rows else 1)  # a COMPLETION and the ROWs
        slot_bytes = aligned(terms.reply_bytes) + frames_per_reply * _FRAME_OVERHEAD_BYTES
        storage = aligned_memory(slot_bytes * terms.max_slots)
        self.slots = tuple(
            DrafterSlot(index, reply_storage=storage[index * slot_bytes : (index + 1) * slot_bytes])
            for index in range(terms.max_slots)
        )

    def retire(self) -> list[DrafterEvent]:
        """Close every slot at the end of a connection, and return an event for each slot that was open."""
        open_slots = [slot for slot in self.slots if slot.state is not SlotState.FREE]
        self.slots = ()
        return [SlotClosed(slot.index, slot.session, cause=None) for slot in open_slots]

    def get(self, index: int) -> DrafterSlot:
        """Return the slot that the verifier names. Raises :class:`RemoteProtocolError` beyond the negotiated number."""
        if index >= len(self.slots):
            raise RemoteProtocolError(ErrorCode.SLOT_OUT_OF_RANGE, "prefix.slot")
        return self.slots[index]

    def admit(self, prefix: Prefix) -> DrafterSlot:
        """Return the slot that a frame's prefix names, and require that its generation is not stale."""
        slot = self.get(prefix.slot)
        if prefix.type in _NEW_GENERATION_TYPES:
            require(prefix.generation <= GENERATION_MAX, ErrorCode.GENERATION_EXHAUSTED, "prefix.generation")
            is_valid_generation = prefix.generation > slot.generation
        else:
            if slot.state is SlotState.FREE:
                raise RemoteProtocolError(ErrorCode.SLOT_NOT_OPEN, "prefix.slot")
            is_valid_generation = prefix.generation == slot.generation
        if not is_valid_generation:
            raise RemoteProtocolError(ErrorCode.STALE_GENERATION, "prefix.generation")
        return slot

    def refuse(self, error: ProtocolError, key: Key) -> None:
        """Count a refused frame. Except for `_UNREPORTED_ERRORS`, send an ERROR, and fail the slot that needed it."""
        self._shared.count(error.code)
        if error.code in _UNREPORTED_ERRORS or key.slot == SLOT_NONE:
            return
        scope = Scope.SLOT if error.scope < Scope.SLOT else error.scope
        session = 0
        if key.slot < len(self.slots):
            slot = self.slots[key.slot]
            session = slot.session
            if scope is Scope.SLOT and slot.generation == key.generation and "fail" in SLOT[slot.state]:
                slot.move("fail", "slot")
        self._shared.queue(ErrorMessage(error.code, scope, session, error.where), key)

    def on_open(self, slot: DrafterSlot, prefix: Prefix, message: Open) -> list[DrafterEvent]:
        """Give a free slot to the message's session."""
        terms = self._shared.terms()
        require(self._shared.state is not DrafterState.DRAINING, ErrorCode.DRAINING, "OPEN")
        allowed = terms.takes_lane(message.lane, message.draft_temperature_micro)
        require(allowed, ErrorCode.LANE_MISMATCH, "OPEN.lane")
        require(terms.takes(message.support), ErrorCode.SUPPORT_OUT_OF_RANGE, "OPEN.support")
        require(slot.state is SlotState.FREE, ErrorCode.SLOT_BUSY, "OPEN.slot")
        slot.move("open", "OPEN")
        _begin_generation(slot, prefix.generation, message.context_start, message.start_digest)
        slot.session = message.session
        slot.opened_generation = prefix.generation
        slot.support = message.support
        slot.lane = message.lane
        slot.reply_rows = {}  # the cached frames hold the old session and row size
        slot.stored_rows = None
        seed = (message.seed ^ _SIGN_BIT) - _SIGN_BIT  # as a signed 64-bit integer
        return [
            SlotOpened(
                slot.index,
                message.session,
                prefix.generation,
                seed,
                message.draft_temperature_micro,
                message.support,
                message.lane,
                message.choice,
                message.context_start,
                message.processor_version,
                message.grammar_version,
                message.stop_version,
                message.start_digest,
            )
        ]

    def on_reset(self, slot: DrafterSlot, prefix: Prefix, message: Reset) -> list[DrafterEvent]:
        """Restart the session with an empty context."""
        check_session(slot, message.session, "RESET")
        slot.move("reset", "RESET")
        _begin_generation(slot, prefix.generation, message.context_start, message.start_digest)
        start = message.context_start, message.start_digest
        return [SlotReset(slot.index, slot.session, slot.generation, message.cause, *start)]

    def on_cancel(self, slot: DrafterSlot, prefix: Prefix, message: Cancel) -> list[DrafterEvent]:
        """Make the slot dormant until RESET or CLOSE. The session keeps it."""
        check_session(slot, message.session, "CANCEL")
        slot.move("cancel", "CANCEL")
        _begin_generation(slot, prefix.generation, context_start=0, digest=b"")
        return [SlotCancelled(slot.index, slot.session, slot.generation, message.cause)]

    def on_close(self, slot: DrafterSlot, prefix: Prefix, message: Close) -> list[DrafterEvent]:
        """Free the slot."""
        check_session(slot, message.session, "CLOSE")
        slot.move("close", "CLOSE")
        _begin_generation(slot, prefix.generation, context_start=0, digest=b"")
        return [SlotClosed(slot.index, message.session, message.cause)]


def _begin_generation(slot: DrafterSlot, generation: int, context_start: int, digest: bytes) -> None:
    """Forget everything of older generations, cached replies included."""
    slot.begin(generation, context_start)
    slot.digest = digest
    slot.known_tokens = slot.drafted = ()
    slot.reply_frames = ()

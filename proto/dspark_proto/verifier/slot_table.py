"""The verifier's table of the slots that its requests (*sessions*) hold on a drafter (SPEC.md 7.1, 7.8 and 11).

A slot's *generation* rises whenever its state is discarded, which makes older frames stale. When a slot fails, its
generation is raised before its reply buffer (*staging*) is released. So a late reply is never written into memory that
another round has leased.
"""

from collections.abc import Iterator

from ..connection_state import ConnectionState
from ..errors import LocalProtocolError
from ..events import PeerError, SlotFailed, StepFailed, VerifierEvent
from ..frame import encode_frame
from ..messages import Cancel, Close, ErrorMessage, Open, Reset
from ..prefix import Key
from ..registry import ErrorCode, Scope
from ..slots import VerifierSlot, check_session
from ..states import SlotState, VerifierState
from .leases import ReceiveLeases


class VerifierSlotTable:
    """The slots by index. They outlive a reconnect, so that no generation is used twice."""

    def __init__(self, shared: ConnectionState[VerifierState], leases: ReceiveLeases) -> None:
        self._shared = shared
        self._leases = leases
        self.slots = tuple(VerifierSlot(index) for index in range(shared.parameters.max_slots))

    def __len__(self) -> int:
        return len(self.slots)

    def __iter__(self) -> Iterator[VerifierSlot]:
        return iter(self.slots)

    def __getitem__(self, index: int) -> VerifierSlot:
        return self.slots[index]

    def get(self, index: int) -> VerifierSlot:
        """Return the slot at ``index``. Raises :class:`LocalProtocolError` beyond the negotiated number of slots."""
        limit = self._shared.terms().max_slots
        if not 0 <= index < limit:
            raise LocalProtocolError(ErrorCode.SLOT_OUT_OF_RANGE, "slot", f"must be in 0..{limit - 1}")
        return self.slots[index]

    def get_open(self, index: int, where: str) -> VerifierSlot:
        """Return the slot as :meth:`get` does, and require that it is open. ``where`` names the message in errors."""
        slot = self.get(index)
        check_session(slot, slot.session, where)
        return slot

    def open(self, slot: VerifierSlot, message: Open) -> memoryview:
        """Assign ``slot`` to the message's session in a new generation, and return the OPEN frame."""
        generation = slot.next_generation()
        slot.move("open", "OPEN")
        slot.begin(generation, message.context_start)
        slot.session = message.session
        slot.opened_generation = generation
        slot.support = message.support
        slot.lane = message.lane
        return encode_frame(message, Key(slot.index, generation))

    def renew(self, slot: VerifierSlot, message: Reset | Cancel | Close, action: str, context_start: int) -> memoryview:
        """End the slot's generation and any unresolved round, and return the frame that tells the drafter."""
        generation = slot.next_generation()
        slot.move(action, message.NAME)
        slot.begin(generation, context_start)
        self._leases.drop(slot)
        return encode_frame(message, Key(slot.index, generation))

    def kill_generation(self, slot: VerifierSlot) -> None:
        """Raise the slot's generation, and only then release its staging memory."""
        slot.move("fail", where="slot")
        slot.begin(slot.generation + 1, context_start=0)
        self._leases.drop(slot)

    def fail_idle(self, slot: VerifierSlot, code: ErrorCode) -> list[VerifierEvent]:
        """Handle the drafter's failure of a slot that has no unresolved round."""
        if slot.state is SlotState.DORMANT:
            return []
        generation = slot.generation
        self.kill_generation(slot)
        return [SlotFailed(slot.index, slot.session, generation, slot.generation, code)]

    def on_error(self, message: ErrorMessage) -> list[VerifierEvent]:
        """Report an ERROR that names no slot or round. With the connection's scope, it ends all slots and rounds."""
        self._shared.count(message.code)
        event = PeerError(message.code, message.scope, message.where)
        if message.scope is not Scope.CONNECTION:
            return [event]
        return [*self.lose(message.code), event]

    def lose(self, code: ErrorCode) -> list[VerifierEvent]:
        """Handle a lost connection: free every slot, and fail every unresolved round."""
        self._shared.move("lose")
        return self.retire(code)

    def retire(self, code: ErrorCode) -> list[VerifierEvent]:
        """Free every slot; unresolved rounds fail with ``code``."""
        events: list[VerifierEvent] = []
        for slot in self.slots:
            if slot.state is SlotState.FREE:
                continue
            if slot.state is SlotState.AWAITING:
                events.append(StepFailed(slot.index, slot.session, slot.generation, slot.round, code, needs_reset=True))
            slot.move("close", where="slot")
            slot.begin(slot.generation + 1, context_start=0)
            self._leases.drop(slot)
        return events

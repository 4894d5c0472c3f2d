"""The drafter's end of the wire protocol, without I/O: its *owner*, the worker, moves the frames (SPEC.md 3.2).

``receive`` turns frames into events, and the owner answers those with ``accept``, ``reject``, ``reply`` or ``fail``. A
STEP *item* asks for drafts under a *key*: the slot, its generation, and the round. A key is *stale* once the verifier
has reset or closed the slot. The package's docstring shows the whole exchange.

The owner's misuse raises LocalProtocolError and changes nothing. No fault of the peer makes ``receive`` raise. A new
HELLO frees every slot. PING, STATS and repeated STEPs are answered without the owner.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from ..buffers import Buffer, byte_view
from ..connection_state import ConnectionState
from ..errors import ProtocolError, RemoteProtocolError
from ..events import DrafterEvent, PeerError
from ..frame import encode_frame
from ..hello import Hello
from ..limits import SLOT_NONE
from ..messages import (
    Cancel,
    Close,
    Commit,
    Context,
    Drain,
    ErrorMessage,
    Message,
    Open,
    Ping,
    Pong,
    Reset,
    Stats,
    StatsCounter,
    Step,
    StepItem,
)
from ..negotiation import HelloParameters, Negotiated
from ..prefix import Prefix, read_prefix
from ..registry import ErrorCode, MessageType
from ..slots import DrafterSlot, require
from ..states import DRAFTER_CONNECTION, DRAFTER_RECEIVES, DrafterState, SlotState
from .credit import DrafterCredit
from .handshake import DrafterHandshake
from .liveness import DrafterLiveness
from .replies import DrafterReplies
from .rounds import DrafterRounds
from .slot_table import DrafterSlotTable

_SLOT_MESSAGE_TYPES: Final = frozenset(
    {
        MessageType.OPEN,
        MessageType.CONTEXT,
        MessageType.COMMIT,
        MessageType.RESET,
        MessageType.CANCEL,
        MessageType.CLOSE,
    }
)
"""The messages whose header always names their slot. A STEP's header does so only if it has one item."""


class DrafterConnection:
    """One worker's connection to one verifier. ``load_permille`` is reported in every PONG.

    ``counters`` maps the lower-case name of every error code to how often a frame, round or slot was dropped or refused
    for it. Not thread-safe: one thread owns a connection.
    """

    def __init__(self, parameters: HelloParameters) -> None:
        self._shared = shared = ConnectionState(parameters, DRAFTER_CONNECTION, DrafterState.AWAITING_HELLO)
        self.parameters = parameters
        self.counters = shared.counters
        self.load_permille = 0
        self._handshake = DrafterHandshake(shared)
        self._liveness = DrafterLiveness(shared)
        self._credit = DrafterCredit(shared)
        self._slots = DrafterSlotTable(shared)
        self._rounds = DrafterRounds(shared, self._slots)
        self._replies = DrafterReplies(shared, self._slots)

    @property
    def state(self) -> DrafterState:
        return self._shared.state

    @state.setter
    def state(self, state: DrafterState) -> None:
        self._shared.state = state

    @property
    def negotiated(self) -> Negotiated | None:
        """The limits and features that the handshake has fixed, or None before ACCEPT."""
        return self._shared.negotiated

    @negotiated.setter
    def negotiated(self, terms: Negotiated | None) -> None:
        self._shared.negotiated = terms

    # What the owner answers

    def accept(self, now_ns: int) -> memoryview:
        """Return the ACCEPT frame for the pending HELLO, and allocate the memory for all replies.

        Raises :class:`LocalProtocolError` INCOMPATIBLE when the HELLO was found unacceptable.
        """
        frame = self._handshake.accept()
        self._slots.start(self._shared.terms())
        self._credit.start(self._shared.terms())
        self._liveness.heard_ns = now_ns
        return frame

    def reject(self, code: ErrorCode | None = None, remark: str = "") -> memoryview:
        """Return the REJECT frame for the pending HELLO. It names the first mismatch, if there is one.

        ``code`` replaces the error code. ``remark`` is a few words for the verifier's operator.
        """
        return self._handshake.reject(code, remark)

    def reply(
        self,
        item: StepItem,
        tokens: Sequence[int],
        entries: Sequence[int],
        ids: Buffer,
        q: Buffer,
        draft_us: int = 0,
        confidences: Sequence[int] | None = None,
    ) -> list[memoryview]:
        """Return the frames that answer ``item``: one ROW, or several if they are large, and the COMPLETION.

        - ``tokens``, ``entries`` and ``confidences`` are [depth].
        - ``ids`` (int32) and ``q`` (float32) are the draft distributions, as raw little-endian [depth, support] with
          zeros beyond ``entries``.
        - For dense rows, ``ids`` is empty, ``q`` is [depth, vocabulary size], and each of ``entries`` is that size.
        - In version 1 the rows must be one-hot, and only the tokens travel.
        - ``confidences[i]`` estimates, in units of 2^-24, that draft i is accepted if all before it are. It must have
          been computed before ``tokens[i]`` was drawn. None means no opinion.
        - ``draft_us`` is how long drafting took.

        The frames stay valid until the slot's next round. The list is empty if the item's key is stale.
        """
        return list(self.stream_reply(item, tokens, entries, ids, q, draft_us, confidences))

    def stream_reply(
        self,
        item: StepItem,
        tokens: Sequence[int],
        entries: Sequence[int],
        ids: Buffer,
        q: Buffer,
        draft_us: int = 0,
        confidences: Sequence[int] | None = None,
    ) -> Iterator[memoryview]:
        """Yield the frames of :meth:`reply` one by one, so that a large ROW can leave while the next is filled.

        Everything is checked before the first frame, and the arrays must not change until the last. The round counts as
        answered only with its COMPLETION. Until then a repeated STEP gets nothing, and a caller that stops may answer
        ``item`` again, or ``fail`` it. If its key goes stale, the frames end early.
        """
        return self._replies.stream(item, tokens, entries, ids, q, draft_us, confidences)

    def fail(self, item: StepItem, code: ErrorCode = ErrorCode.DRAFT_FAILED) -> list[memoryview]:
        """Answer ``item`` with a failure; the slot then waits for a reset. A stale key gets no frames."""
        return self._replies.fail(item, code)

    def context_consumed(self, rows: int) -> None:
        """Record that ``rows`` context positions were consumed, so that the verifier may send as many more."""
        if self._credit.consume(rows):
            self._pong(nonce=0)  # a PONG that answers no PING is a credit update

    def drain(self, deadline_ms: int) -> memoryview:
        """Return a DRAIN, which announces this worker's exit. New requests are refused, and open slots continue."""
        message = Drain(self.parameters.epoch, deadline_ms)
        self._shared.move("drain")
        return encode_frame(message)

    def reset_count(self, slot: int) -> int:
        """Return the number of generations since OPEN, which is part of the key of the drafts' random numbers."""
        return self._slots.get(slot).reset_count

    # What the transport brings and takes

    def receive(self, buffer: Buffer, now_ns: int) -> list[DrafterEvent]:
        """Take one whole received frame. Never raises for what the peer sent."""
        shared = self._shared
        view = byte_view(buffer)
        try:
            prefix = read_prefix(view)
        except RemoteProtocolError as error:
            shared.count(error.code)
            return []
        self._liveness.heard_ns = now_ns
        message_type = prefix.type
        if shared.state not in DRAFTER_RECEIVES.get(message_type, ()):
            self._handshake.refuse_early(message_type, known=message_type in DRAFTER_RECEIVES)
            return []
        try:
            if message_type in _SLOT_MESSAGE_TYPES:
                return self._on_slot_message(self._slots.admit(prefix), prefix, view)
            if message_type is MessageType.STEP and prefix.slot != SLOT_NONE:
                self._slots.admit(prefix)
            message = shared.decode(prefix, view)
            if isinstance(message, Step):
                return self._rounds.on_step(prefix, message, view)
            return self._on_message(message)
        except ProtocolError as error:
            if message_type is MessageType.ERROR:
                shared.count(error.code)
            else:
                self._slots.refuse(error, prefix.key)
            return []

    def _on_slot_message(self, slot: DrafterSlot, prefix: Prefix, view: memoryview) -> list[DrafterEvent]:
        match message := self._shared.decode(prefix, view):
            case Context():
                return self._credit.on_context(slot, prefix, message, view)
            case Commit():
                return self._rounds.on_commit(slot, prefix, message)
            case Open():
                return self._slots.on_open(slot, prefix, message)
            case Reset():
                return self._slots.on_reset(slot, prefix, message)
            case Cancel():
                return self._slots.on_cancel(slot, prefix, message)
        assert isinstance(message, Close)
        return self._slots.on_close(slot, prefix, message)

    def _on_message(self, message: Message) -> list[DrafterEvent]:
        if isinstance(message, Hello):
            return self._slots.retire() + self._handshake.on_hello(message)
        if isinstance(message, ErrorMessage):
            self._shared.count(message.code)
            return [PeerError(message.code, message.scope, message.where)]
        assert isinstance(message, Ping | Pong | Stats)
        self._shared.check_epoch(message.epoch)
        if isinstance(message, Ping):
            self._pong(message.nonce)
        elif isinstance(message, Stats):
            require(not message.is_report, ErrorCode.UNEXPECTED_MESSAGE, "STATS.is_report")
            self._shared.queue(self._report())
        return []

    def _pong(self, nonce: int) -> None:
        self._shared.queue(Pong(self.parameters.epoch, nonce, self.load_permille, self._credit.announce()))

    def _report(self) -> Stats:
        counts = ((code, self.counters[code.counter]) for code in ErrorCode)
        return Stats(
            self.parameters.epoch,
            is_report=1,
            slots_open=sum(slot.state is not SlotState.FREE for slot in self._slots),
            rounds_unresolved=sum(slot.state is SlotState.AWAITING for slot in self._slots),
            replies_cached=sum(bool(slot.reply_frames) for slot in self._slots),
            credit_outstanding_rows=self._credit.outstanding(),
            counters=tuple(StatsCounter(code, count) for code, count in counts if count),
        )

    def frames_to_send(self) -> list[memoryview]:
        """Remove and return the frames that the connection sends on its own.

        Call it after ``receive`` and ``expire``.
        """
        frames = self._shared.outbox
        self._shared.outbox = []
        return frames

    # Time

    def next_deadline_ns(self) -> int | None:
        """Return when a silent verifier times out, or None without a connection."""
        return self._liveness.next_deadline_ns()

    def expire(self, now_ns: int) -> list[DrafterEvent]:
        """Free everything of a verifier that has been silent for too long."""
        silence_event = self._liveness.expire(now_ns)
        return [] if silence_event is None else [*self._slots.retire(), silence_event]

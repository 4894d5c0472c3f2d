"""The verifier's end of the wire protocol, without I/O: its *owner*, the engine, moves the frames (SPEC.md 3.1).

Each method returns a frame for the owner to send, and ``receive`` turns the drafter's frames into events. Each round's
reply goes into a leased block of the staging. The package's docstring shows the whole exchange.

The owner's misuse raises LocalProtocolError and changes nothing. No fault of the peer makes ``receive`` raise.
"""

from collections.abc import Callable, Sequence

from ..buffers import Buffer, byte_view
from ..connection_state import ConnectionState
from ..digest import EMPTY_DIGEST
from ..errors import RemoteProtocolError
from ..events import Accepted, Draining, PeerSilent, PongReceived, StatsReceived, VerifierEvent
from ..frame import encode_frame
from ..hello import Accept, Challenge, Compatibility, Reject
from ..limits import SLOT_NONE, U64_MAX
from ..memory import aligned_memory
from ..messages import Cancel, Close, Drain, ErrorMessage, Message, Open, Ping, Pong, Reset, Stats, StepItem
from ..negotiation import HelloParameters, Negotiated
from ..placement import PlacedFrame
from ..prefix import Key, read_prefix
from ..registry import Cause, ErrorCode, Lane, MessageType, SupportPolicy, WireVersion
from ..slots import require
from ..staging import Staging
from ..states import VERIFIER_CONNECTION, VERIFIER_RECEIVES, SlotState, VerifierState
from .credit import ContextSend, VerifierCredit
from .handshake import CONNECTED, HANDSHAKING, VerifierHandshake
from .leases import ReceiveLeases
from .liveness import VerifierLiveness
from .rounds import VerifierRounds
from .slot_table import VerifierSlotTable


class VerifierConnection:
    """One verifier's connection to one draft worker. Not thread-safe: one thread owns a connection.

    ``allocate(bytes)`` provides the staging, once per accepted connection. ``direct_receive`` is for a transport that
    may write into the staging at any time, without asking :meth:`place`. A failed round's block is then not reused (it
    is *quarantined*) until :meth:`cancel_confirmed`.

    ``counters`` maps the lower-case name of every error code to how often a frame, round or slot was dropped or refused
    for it.
    """

    def __init__(
        self,
        parameters: HelloParameters,
        allocate: Callable[[int], Buffer] = aligned_memory,
        direct_receive: bool = False,
    ) -> None:
        self._shared = shared = ConnectionState(parameters, VERIFIER_CONNECTION, VerifierState.IDLE)
        self.parameters = parameters
        self.counters = shared.counters
        self._handshake = VerifierHandshake(shared)
        self._liveness = VerifierLiveness(shared)
        self._credit = VerifierCredit(shared)
        self._leases = ReceiveLeases(allocate, direct_receive)
        self._slots = VerifierSlotTable(shared, self._leases)
        self._rounds = VerifierRounds(shared, self._slots, self._leases)

    @property
    def state(self) -> VerifierState:
        return self._shared.state

    @state.setter
    def state(self, state: VerifierState) -> None:
        self._shared.state = state

    @property
    def negotiated(self) -> Negotiated | None:
        """The limits and features that the handshake has fixed, or None before ACCEPT."""
        return self._shared.negotiated

    @negotiated.setter
    def negotiated(self, terms: Negotiated | None) -> None:
        self._shared.negotiated = terms

    @property
    def staging(self) -> Staging | None:
        """The buffers for replies, or None before the first ACCEPT."""
        return self._leases.staging

    @property
    def ping_nonce(self) -> int:
        """The nonce of the latest PING, heartbeats included; it counts up from 0."""
        return self._liveness.ping_nonce

    # What the owner asks for

    def hello(
        self, now_ns: int, version: WireVersion | None = None, compatibility: Compatibility | None = None
    ) -> memoryview:
        """Return a HELLO, which starts or restarts the handshake. It frees every slot, without events.

        ``version`` defaults to the first of the parameters' versions. There is no automatic fallback: after
        ``Rejected`` with BAD_VERSION, the caller may name another. With a secret, the connection answers the worker's
        CHALLENGE on its own (see ``frames_to_send``).

        ``compatibility`` offers other model identities than the parameters'. Such a HELLO always ends in ``Rejected``.
        """
        frame = self._handshake.start(now_ns, version, compatibility)
        self._slots.retire(ErrorCode.HELLO_REQUIRED)
        self._liveness.heard(now_ns)
        return frame

    def open(
        self,
        slot: int,
        session: int,
        *,
        seed: int,
        support: SupportPolicy,
        lane: Lane,
        draft_temperature_micro: int = 0,
        choice: int = 0,
        context_start: int = 0,
        start_digest: bytes = EMPTY_DIGEST,
        processor_version: int = 0,
        grammar_version: int = 0,
        stop_version: int = 0,
    ) -> memoryview:
        """Return an OPEN, which gives ``slot`` to ``session`` in a new generation.

        ``seed`` is a signed 64-bit integer. ``support`` is the number of entries per draft distribution, and ``lane``
        the acceptance rule. ``context_start`` is the first position whose taps will be sent, and ``start_digest`` the
        hash of the tokens before it. From 2.1 on, any 8 bytes may stand before position 0, as a salt for the drafter's
        prefix cache.
        """
        terms = self._handshake.require_complete()
        require(self.state is not VerifierState.DRAINING, ErrorCode.DRAINING, "OPEN", "use another worker")
        slot_entry = self._slots.get(slot)
        is_lane_allowed = terms.takes_lane(lane, draft_temperature_micro)
        require(is_lane_allowed, ErrorCode.LANE_MISMATCH, "OPEN.lane", "not negotiated")
        require(
            terms.takes(support),
            ErrorCode.SUPPORT_OUT_OF_RANGE,
            "OPEN.support",
            "use a smaller policy; dense rows only where both sides offer them",
        )
        require(-(2**63) <= seed < 2**63, ErrorCode.BAD_FIELD, "OPEN.seed", "must be a signed 64-bit integer")
        message = Open(
            session,
            seed & U64_MAX,
            draft_temperature_micro,
            support,
            lane,
            choice,
            context_start,
            start_digest,
            processor_version,
            grammar_version,
            stop_version,
        )
        return self._slots.open(slot_entry, message)

    def context(
        self, slot: int, first_position: int, rows: int, taps: Buffer, token_ids: Buffer | None = None
    ) -> ContextSend:
        """Return CONTEXT frames for committed positions, as many as the worker's flow-control credit allows.

        ``taps`` is raw [rows, tap layers * tap width] of the negotiated dtype, or empty for a drafter without taps.
        ``token_ids`` is raw int32 [rows], and is required without taps and with the tap ``FINAL_NORM``. Offer the
        remaining rows again after a ``CreditGranted`` event. If ``bare_tokens`` was negotiated, ``taps`` may always be
        empty, and such rows need no credit.
        """
        self._handshake.require_complete()
        return self._credit.send(self._slots.get(slot), first_position, rows, taps, token_ids)

    def step(self, items: Sequence[StepItem], now_ns: int, out: memoryview | None = None) -> memoryview:
        """Ask for one proposal per item, in one frame; leases staging and starts the step deadlines.

        An item that repeats its slot's unresolved one is a retry: same bytes, same lease, same deadline. The
        frame is written to ``out`` when given, else to new memory; the return value is the frame. When a
        check fails, nothing has changed for any item. At most ``negotiated.step_items`` items may have rows.
        """
        return self._rounds.step(items, now_ns, out, self._handshake.require_complete())

    def commit(self, slot: int, accepted_count: int, token: int, prefix_digest: bytes) -> memoryview:
        """Return a COMMIT with the last round's result, for when no STEP follows soon. Call it at most once per round.

        ``token`` is the correction or bonus token, and ``prefix_digest`` is the hash of all tokens before it.
        """
        self._handshake.require_complete()
        return self._rounds.commit(self._slots.get_open(slot, "COMMIT"), accepted_count, token, prefix_digest)

    def reset(self, slot: int, cause: Cause, context_start: int = 0, start_digest: bytes = EMPTY_DIGEST) -> memoryview:
        """Start a new generation of the slot's session with an empty context at ``context_start``."""
        self._handshake.require_complete()
        slot_entry = self._slots.get_open(slot, "RESET")
        message = Reset(slot_entry.session, cause, context_start, start_digest)
        return self._slots.renew(slot_entry, message, "reset", context_start)

    def cancel(self, slot: int, cause: Cause) -> memoryview:
        """Return a CANCEL, which ends the slot's round and generation. The slot is dormant until reset or closed."""
        self._handshake.require_complete()
        slot_entry = self._slots.get_open(slot, "CANCEL")
        return self._slots.renew(slot_entry, Cancel(slot_entry.session, cause), "cancel", context_start=0)

    def close(self, slot: int, cause: Cause = Cause.FINISHED) -> memoryview:
        """Return a CLOSE, which ends the session. The slot may be opened again at once."""
        self._handshake.require_complete()
        slot_entry = self._slots.get_open(slot, "CLOSE")
        return self._slots.renew(slot_entry, Close(slot_entry.session, cause), "close", context_start=0)

    def ping(self, now_ns: int) -> memoryview:
        """Return a PING, in addition to the automatic heartbeat."""
        self._handshake.require_complete()
        return encode_frame(self._liveness.ping(now_ns))

    def stats(self) -> memoryview:
        """Return a STATS request, which asks the worker what it holds for this connection."""
        self._handshake.require_complete()
        return encode_frame(Stats(self.parameters.epoch))

    def generation(self, slot: int) -> int:
        """Return the current generation of ``slot``, to put into STEP items."""
        return self._slots.get(slot).generation

    def reset_count(self, slot: int) -> int:
        """Return the number of generations since OPEN, which is part of the key of the drafts' random numbers."""
        return self._slots.get(slot).reset_count

    def context_end(self, slot: int) -> int:
        """Return the first position whose taps the worker does not have yet."""
        return self._slots.get(slot).context_end

    def slot_state(self, slot: int) -> SlotState:
        return self._slots.get(slot).state

    # What the transport brings and takes

    def receive(self, frame: Buffer | PlacedFrame, now_ns: int) -> list[VerifierEvent]:
        """Process one received frame, and return its events. Never raises for what the peer sent.

        A ``PlacedFrame`` must have its last body where :meth:`place` said. Otherwise it counts as lacking that body.
        """
        placed_write = None
        if self._leases.write is not None or isinstance(frame, PlacedFrame):
            placed_write, frame = self._leases.written(frame)
        shared = self._shared
        view = byte_view(frame)
        try:
            prefix = read_prefix(view)
            self._liveness.heard(now_ns)
            if shared.state not in VERIFIER_RECEIVES.get(prefix.type, ()):
                raise RemoteProtocolError(ErrorCode.UNEXPECTED_MESSAGE, "prefix.type")
            if prefix.slot != SLOT_NONE:
                return self._rounds.receive(prefix, view, placed_write)
            if prefix.type in (MessageType.ROW, MessageType.COMPLETION):
                raise RemoteProtocolError(ErrorCode.UNEXPECTED_MESSAGE, "prefix.slot")
            return self._on_message(shared.decode(prefix, view), now_ns)
        except RemoteProtocolError as error:
            shared.count(error.code)
            return []

    def _on_message(self, message: Message, now_ns: int) -> list[VerifierEvent]:  # noqa: C901 (one case per type)
        """Handle a message that concerns the whole connection, and return its events."""
        shared = self._shared
        if isinstance(message, Ping | Pong | Drain | Stats):
            shared.check_epoch(message.epoch)
        match message:
            case Challenge():
                return self._handshake.on_challenge(message)
            case Reject():
                return self._handshake.on_reject(message)
            case Accept():
                outcome = self._handshake.on_accept(message)
                if isinstance(outcome, Accepted):
                    self._credit.start(shared.terms())
                    self._leases.start(shared.terms())
                    self._liveness.start(now_ns)
                return [outcome]
            case Ping():
                shared.queue(Pong(self.parameters.epoch, message.nonce, load_permille=0, credit_limit=0))
                return []
            case Pong():
                events = self._credit.grant(message.credit_limit)  # a PONG with nonce 0 is only a credit update
                return [*events, PongReceived(message.nonce, message.load_permille)] if message.nonce else events
            case Drain():
                shared.move("drain")
                return [Draining(message.deadline_ms)]
            case ErrorMessage():
                return self._slots.on_error(message)
            case Stats() if message.is_report:
                return [StatsReceived(message)]
        raise RemoteProtocolError(ErrorCode.UNEXPECTED_MESSAGE, message.NAME)

    def place(self, view: memoryview) -> memoryview | None:
        """Return the staging into which a transport may receive the last body of the frame whose header is ``view``.

        The result is None unless the frame's key and size fit the ROW that its slot waits for. The transport then
        receives the frame as usual. ``placement`` has the rules for such a transport.
        """
        return self._rounds.place(view)

    def cancel_confirmed(self, key: Key) -> None:
        """Free the quarantined block of ``key``, once a ``direct_receive`` transport has stopped writing to it."""
        self._leases.pool().lift_quarantine(key)

    def frames_to_send(self) -> list[memoryview]:
        """Remove and return the frames that the connection sends on its own.

        Call it after ``receive`` and ``expire``.
        """
        frames = self._shared.outbox
        self._shared.outbox = []
        return frames

    # Time

    def next_deadline_ns(self) -> int | None:
        """Return when ``expire`` has something to do, or None when nothing is pending."""
        if self._shared.state in CONNECTED:
            return min([self._liveness.next_deadline_ns(), *self._rounds.deadlines_ns()])
        return self._handshake.deadline_ns if self._shared.state in HANDSHAKING else None

    def expire(self, now_ns: int) -> list[VerifierEvent]:
        """Act on every deadline up to ``now_ns``. Feed everything received to ``receive`` first."""
        events: list[VerifierEvent] = []
        if self._shared.state in CONNECTED:
            events = self._rounds.expire(now_ns)
            if now_ns < self._liveness.silence_ends_ns():
                self._liveness.ping_if_due(now_ns)
                return events
        elif self._shared.state not in HANDSHAKING or now_ns < self._handshake.deadline_ns:
            return events
        self._shared.count(ErrorCode.PEER_SILENT)
        return [*events, *self._slots.lose(ErrorCode.PEER_SILENT), PeerSilent(now_ns - self._liveness.heard_ns)]

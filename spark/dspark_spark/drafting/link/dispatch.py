"""Feeds a draft worker's frames and the timer's ticks to the protocol's state machine, and routes the resulting events.

That state machine is the *connection*. The other parts of the *link* to the worker handle the events:

- `handshake` opens the link.
- `slots` knows which request has which slot of the worker. A slot that is *lost* must be reset.
- `rounds` awaits the *proposals*, which are the draft tokens that answer a STEP message.
- `credit` is the flow control for context, and `liveness` sends PINGs.
"""

from dspark_proto import (
    Accepted,
    CreditGranted,
    Draining,
    ErrorCode,
    PeerError,
    PeerSilent,
    PongReceived,
    ProposalReady,
    Rejected,
    Scope,
    SlotFailed,
    StepFailed,
    StepTimedOut,
    VerifierEvent,
    VerifierState,
)
from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.credit import CreditWatch
from dspark_spark.drafting.link.handshake import LinkHandshake
from dspark_spark.drafting.link.liveness import LinkLiveness
from dspark_spark.drafting.link.rounds import LinkRounds
from dspark_spark.drafting.link.slot_table import LinkSlotTable


class LinkEventDispatcher:
    """Routes a connection's events. It also brings the link up and down, since that concerns every part."""

    def __init__(
        self,
        channel: LinkChannel,
        handshake: LinkHandshake,
        credit: CreditWatch,
        slots: LinkSlotTable,
        rounds: LinkRounds,
        liveness: LinkLiveness,
    ) -> None:
        self._channel = channel
        self._handshake = handshake
        self._credit = credit
        self._slots = slots
        self._rounds = rounds
        self._liveness = liveness
        self._last_epoch: int | None = None

    def receive(self, timeout_ms: int) -> bool:
        """Process the frames that arrive within `timeout_ms`, and return whether there were any."""
        frames = self._channel.client.poll(timeout_ms)
        for frame in frames:
            for event in self._channel.connection.receive(frame, self._channel.now_ns()):
                self._on(event)
        self._send_queued_frames()
        return bool(frames)

    def expire(self) -> None:
        """Let the connection's timers run."""
        for event in self._channel.connection.expire(self._channel.now_ns()):
            self._on(event)
        self._send_queued_frames()
        self._liveness.record_ping()

    def down(self, cause: str) -> None:
        """Bring the link down, and discard all awaited proposals. This is harmless if it is already down."""
        self._rounds.discard_all(cause)
        self._handshake.ended(cause)
        self._credit.reset()
        self._slots.vacate_all()

    def _handle_accept(self) -> None:
        if not self._handshake.accepted():
            return
        if self._channel.epoch() != self._last_epoch:  # a new process is not blamed for the old one's slowness
            self._last_epoch = self._channel.epoch()
            self._channel.health.late_rounds = self._credit.starvation_restarts = 0
        self._channel.health.others_load = 0.0
        self._slots.open_waiting()

    def _send_queued_frames(self) -> None:
        frames = self._channel.connection.frames_to_send()
        if frames and self._channel.up:
            self._channel.send(frames)
        elif frames and self._channel.connection.state is VerifierState.PROOF_SENT:
            self._handshake.prove(frames)

    def _on(self, event: VerifierEvent) -> None:  # noqa: C901, PLR0912 - a flat match on event types
        match event:
            case ProposalReady():
                if self._rounds.take(event):
                    self._handshake.answered = True
                    self._slots.record_reply(event.slot)
            case Accepted():
                self._handle_accept()
            case Rejected():
                self._handshake.rejected(event)
            case StepFailed() | SlotFailed() if event.code is ErrorCode.SLOT_BUSY:
                # The worker holds the slot for a request that is over: a CLOSE was lost. HELLO frees every slot.
                self.down("slot_busy")
            case StepFailed():
                self._channel.journal.step_failed(event.code.counter)
                self._rounds.discard(event.slot, event.code.counter)
                if event.needs_reset:
                    self._slots.lose(event.slot)
            case StepTimedOut():
                self._rounds.count_late(event.slot)
                self._rounds.discard(event.slot, "late")
                self._slots.lose(event.slot)
            case SlotFailed():
                self._slots.lose(event.slot)
            case PongReceived():
                self._liveness.record_pong(event.nonce, event.load_permille)
            case CreditGranted():
                self._credit.granted(event.rows)
            case PeerSilent():
                self.down("silent")
            case PeerError() if event.scope is Scope.CONNECTION:
                self.down("peer_error")
            case Draining():
                self._handshake.drain_deadline_ns = self._channel.now_ns() + event.deadline_ms * NANOSECONDS_PER_MS

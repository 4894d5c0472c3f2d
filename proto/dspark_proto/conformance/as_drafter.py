"""Plays the drafter, so that conformance cases can test a verifier. SPEC.md 1 defines the terms.

In a round, the verifier asks for drafts with a STEP item, and the drafter replies with ROW and COMPLETION messages. The
verifier's next message for the same slot shows what it did with the reply: it commits the round, asks again without a
commit, or resets the slot to a new generation.

A case gets a `VerifierHarness`, which is built in layers on the transport (`link`):

- `wire` sends and receives frames, with timeouts.
- `drafter` simulates the drafter process. It passes every received frame to a real `DrafterConnection`, and fails the
  case if that refuses the frame.
- `credit` gives the case manual control of the flow control for CONTEXT messages.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from enum import Enum
from itertools import count
from typing import Any

from ..buffers import Buffer
from ..drafter.connection import DrafterConnection
from ..errors import ProtocolError
from ..events import (
    ContextArrived,
    DrafterEvent,
    HelloReceived,
    SlotCancelled,
    SlotClosed,
    SlotCommitted,
    SlotReset,
    StepArrived,
)
from ..facts_file import Facts
from ..frame import Frame, decode_frame, encode_frame
from ..hello import Accept, Hello, Reject
from ..limits import DEPTH_MAX, NO_COMMIT
from ..messages import Completion, ErrorMessage, Message, Ping, Pong, Row, StepItem
from ..negotiation import HelloParameters, accept_message, common_version, compatibility_of, negotiate, spoken_versions
from ..prefix import NO_KEY, Key
from ..registry import ErrorCode, MessageType, Scope, SupportPolicy, WireVersion
from .clock import NS_PER_MS
from .drafted_rows import TOTAL, DraftedRow, filler, pack
from .forge import TYPE_BYTE
from .links import TesteeLink
from .verdicts import CaseFailed, CaseHarness, TimedOut, Unsupported

_EPOCHS = count(0x99AABBCCDDEEFF00, 0x10000)
"""The epochs, which identify a drafter process. Each case gets a new epoch, since a verifier may ban the last."""
# The step deadlines are short, but long enough for a busy machine.
VIRTUAL_STEP_DEADLINE_MS = 300
REAL_STEP_DEADLINE_MS = 2000
QUIET_MS = 100
"""The silence after which the verifier is assumed to have nothing more to send."""
CONCURRENT_MS = 20
"""The longest time between the STEPs of two slots that still count as concurrent."""
HELLO_TIMEOUT_MS = 15_000
_ATTEMPTS = 4
_TOLERATED_CODES = frozenset({ErrorCode.DUPLICATE, ErrorCode.HELLO_REQUIRED})
"""The refusals that are no fault: a verifier may retry, and may send frames before it learns of a restart."""


class VerifierRoundOutcome(Enum):
    """What the verifier did with a round."""

    COMMITTED = "committed"
    NOT_COMMITTED = "passed over"
    NEW_GENERATION = "a new generation"
    CLOSED = "closed"
    DISCONNECTED = "a new connection"


def expect_outcome(outcome: VerifierRoundOutcome, *allowed: VerifierRoundOutcome) -> None:
    """Fail the case unless ``outcome`` is one of ``allowed``."""
    if outcome not in allowed:
        raise CaseFailed("the round " + " or ".join(option.value for option in allowed), outcome.value)


@dataclass(frozen=True)
class ValidReply:
    """A valid reply to a STEP item: one ROW and the COMPLETION, both decoded and encoded."""

    item: StepItem
    row: Row
    bodies: tuple[bytes, ...]
    completion: Completion
    row_frame: bytes
    completion_frame: bytes

    @property
    def frames(self) -> tuple[bytes, bytes]:
        return self.row_frame, self.completion_frame

    @property
    def key(self) -> Key:
        """The slot, generation and number of this round."""
        return Key(self.item.slot, self.item.generation, self.item.round)

    def with_row(self, **changes: Any) -> bytes:
        """Encode the ROW with some fields changed."""
        return bytes(encode_frame(replace(self.row, **changes), self.key, self.bodies))

    def with_completion(self, key: Key | None = None, **changes: Any) -> bytes:
        """Encode the COMPLETION with some fields changed."""
        return bytes(encode_frame(replace(self.completion, **changes), key or self.key))


Tamper = Callable[[ValidReply], Sequence[Buffer]]
"""Turns a valid reply into the frames that a case sends instead."""


class DrafterSideTraffic:
    """Sends frames to the verifier under test, and receives its frames with timeouts."""

    def __init__(self, link: TesteeLink, facts: Facts) -> None:
        self.link = link
        self.facts = facts
        # A remote verifier may load a model before its first HELLO, and backs off longer after each faulty drafter.
        self.extra_hello_wait_ms = facts.max_wait_ms if link.clock.real else 0

    def send(self, *frames: Buffer) -> None:
        self.link.send(*frames)

    def send_message(self, message: Message, key: Key = NO_KEY) -> None:
        self.send(encode_frame(message, key))

    def next_raw(self, timeout_ms: int | None = None, what: str = "a frame") -> bytes:
        """Return the next frame. Raises :class:`TimedOut`."""
        raw = self.link.receive(self.facts.deadline_ms if timeout_ms is None else timeout_ms)
        if raw is None:
            raise TimedOut(f"{what} did not come")
        return raw

    def connection_count(self) -> int:
        """Count the connections that have sent a frame to the harness so far."""
        return len(getattr(self.link, "peers", ()))

    def until_timeout(self, what: str, timeout_ms: int | None = None) -> Iterator[None]:
        """Drive a `for` loop that waits for ``what``: yield until the timeout, and then raise `TimedOut`.

        A timeout on each frame would not suffice, since a verifier may keep sending PINGs.
        """
        limit_ms = self.facts.deadline_ms if timeout_ms is None else timeout_ms
        end_ns = self.link.clock.now_ns() + limit_ms * NS_PER_MS
        while self.link.clock.now_ns() <= end_ns:
            yield
        raise TimedOut(f"{what} did not come")


class StandInDrafter:
    """The simulated drafter process, which accepts the connection, restarts, and validates every frame."""

    def __init__(self, wire: DrafterSideTraffic) -> None:
        self._wire = wire
        self.link = wire.link
        self.facts = wire.facts
        self.step_deadline_ms = REAL_STEP_DEADLINE_MS if wire.link.clock.real else VIRTUAL_STEP_DEADLINE_MS
        self.epoch = next(_EPOCHS)
        self.is_connection_abandoned = False  # true once the verifier has given up the connection
        self.hello: Hello | None = None
        self.hello_frame = b""
        self.grants_credit = True
        self.answers_pings = True
        self.received_frames: list[Frame] = []  # since the handshake
        self._connection: DrafterConnection | None = None
        self.pending_items: list[StepItem] = []
        self.outcomes: dict[Key, VerifierRoundOutcome] = {}
        self.answered_rounds: dict[int, Key] = {}  # by slot, until the round's outcome is known
        self._capacity_overrides: dict[str, Any] = {}
        self._received_since_accept = False

    def await_hello(self, timeout_ms: int = HELLO_TIMEOUT_MS) -> Hello:
        """Wait for the testee's next HELLO. Earlier frames belong to the previous connection, and are skipped."""
        for _ in self._wire.until_timeout("HELLO", timeout_ms):
            raw = self._wire.next_raw(timeout_ms, "HELLO")
            try:
                message = decode_frame(raw).message
            except ProtocolError as error:
                raise CaseFailed("a well-formed frame", str(error), actual_frame=raw) from None
            if isinstance(message, Hello):
                self.hello = message
                self.hello_frame = raw
                self.step_deadline_ms = min(self.step_deadline_ms, message.step_deadline_ms)
                self._clear_rounds()
                return message
        raise AssertionError("the loop ends by a result or by TimedOut")

    def current_hello(self) -> Hello:
        """Return the testee's latest HELLO, and wait for it if there is none yet."""
        return self.hello or self.await_hello()

    def _clear_rounds(self) -> None:
        self.pending_items = []
        self.outcomes = {}
        self.answered_rounds = {}
        self.received_frames = []
        self.is_connection_abandoned = False

    def parameters(self, hello: Hello, **changes: Any) -> HelloParameters:
        """Return handshake parameters for the harness that are compatible with ``hello``."""
        facts = replace(self.facts, compatibility=compatibility_of(hello))
        versions = tuple(version for version in WireVersion if version in hello.wire_versions)
        if facts.compatibility.reads_tokens:
            versions = spoken_versions(facts.compatibility, drafter=True)
        values: dict[str, Any] = {
            "step_deadline_ms": self.step_deadline_ms,
            "context_credit_rows": 4096,
            "versions": versions or (WireVersion.V2_0,),
            "authentication": self.facts.authentication,
        }
        return facts.parameters(self.epoch, **(values | changes))

    def make_accept(self, hello: Hello, **changes: Any) -> Accept:
        """Build a valid ACCEPT for a case to corrupt. ``changes`` overrides the harness's capacities."""
        parameters = self.parameters(hello, **changes)
        return accept_message(parameters, hello, negotiate(parameters, hello, common_version(parameters, hello)))

    def connect(
        self, frames_before_accept: Callable[[Hello], Sequence[Buffer]] = lambda hello: (), **changes: Any
    ) -> Accept:
        """Answer the testee's HELLO with ACCEPT, after a CHALLENGE if there is a shared secret.

        ``changes`` overrides the harness's capacities. ``frames_before_accept`` returns frames to send just before the
        ACCEPT.
        """
        hello = self.current_hello()
        self._capacity_overrides = changes
        self._received_since_accept = False
        self.is_connection_abandoned = False
        self._connection = DrafterConnection(self.parameters(hello, **changes))
        self._receive_hello(self.hello_frame)
        while challenges := self._connection.frames_to_send():
            self._wire.send(*challenges)
            self.await_hello()
            self._receive_hello(self.hello_frame)
        frame = bytes(self._connection.accept(0))
        self._wire.send(*frames_before_accept(hello), frame)
        message = decode_frame(frame).message
        assert isinstance(message, Accept)
        return message

    def _receive_hello(self, frame: bytes) -> None:
        """Pass a HELLO to `connection`, and fail the case if it is not acceptable."""
        for event in self.connection.receive(frame, 0):
            if isinstance(event, HelloReceived) and event.code is not None:
                raise CaseFailed("an acceptable HELLO", event.code.name, actual_frame=frame)

    def reject(self, hello: Hello, code: ErrorCode, field: str = "", values: tuple[str, str] = ("", "")) -> None:
        """Answer ``hello`` with a REJECT. ``values`` are the drafter's and the verifier's value of ``field``."""
        self._wire.send_message(Reject(self.epoch, hello.epoch, hello.serial, code, field, *values))

    def restart(self) -> Hello:
        """Behave as a drafter that was restarted: the testee must say HELLO again."""
        self.hello = None
        self.epoch = next(_EPOCHS) if self.is_connection_abandoned else self.epoch
        self._wire.send_message(ErrorMessage(ErrorCode.HELLO_REQUIRED, Scope.CONNECTION, 0, "connection"))
        return self.await_hello()

    def reconnect_if_abandoned(self) -> None:
        """Reconnect as a new drafter process if the testee has abandoned the connection."""
        if self.is_connection_abandoned:
            self.epoch = next(_EPOCHS)
            self.connect(**self._capacity_overrides)

    @property
    def connection(self) -> DrafterConnection:
        """The drafter connection with which the harness tracks the protocol's state."""
        assert self._connection is not None, "connect first"
        return self._connection

    def receive_frame(self, timeout_ms: int | None = None, what: str = "a frame") -> Frame:
        """Receive, validate and return one frame. Raises :class:`CaseFailed` if the frame breaks a rule."""
        raw = self._wire.next_raw(timeout_ms, what)
        old_counters = dict(self.connection.counters)
        events = self.connection.receive(raw, self.link.clock.now_ns())
        for code in ErrorCode:
            if self.connection.counters[code.counter] != old_counters[code.counter] and code not in _TOLERATED_CODES:
                raise CaseFailed("a legal frame", f"one that must be refused with {code.name}", actual_frame=raw)
        frame = decode_frame(raw)
        if isinstance(frame.message, Hello):
            self._on_hello(frame.message, raw)
        else:
            self._received_since_accept = True
            for event in events:
                self._on_event(event)
        outgoing = self.connection.frames_to_send()
        if not self.answers_pings:
            outgoing = [pending for pending in outgoing if pending[TYPE_BYTE] != MessageType.PONG]
        if outgoing:
            self._wire.send(*outgoing)
        self.received_frames.append(frame)
        return frame

    def receive_until_quiet(self, quiet_ms: int) -> None:
        """Receive frames until only heartbeats have arrived for ``quiet_ms``."""
        clock = self.link.clock
        end_ns = clock.now_ns() + quiet_ms * NS_PER_MS
        with suppress(TimedOut):
            for _ in range(1000):
                frame = self.receive_frame(max(0, end_ns - clock.now_ns()) // NS_PER_MS)
                if not isinstance(frame.message, Ping | Pong):
                    end_ns = clock.now_ns() + quiet_ms * NS_PER_MS

    def receive_for(self, duration_ms: int) -> None:
        """Receive frames for ``duration_ms``, without answering any STEP."""
        end_ns = self.link.clock.now_ns() + duration_ms * NS_PER_MS
        with suppress(TimedOut):
            while (remaining_ms := (end_ns - self.link.clock.now_ns()) // NS_PER_MS) > 0:
                self.receive_frame(remaining_ms)

    def received(self, kind: type[Message], since: int = 0) -> list[Frame]:
        """Return the frames of one type among `received_frames`, from the index ``since`` on."""
        return [frame for frame in self.received_frames[since:] if isinstance(frame.message, kind)]

    def drop_pending_items(self, slot: int) -> None:
        """Discard the unanswered STEP items of ``slot``."""
        self.pending_items = [item for item in self.pending_items if item.slot != slot]

    def _on_hello(self, hello: Hello, raw: bytes) -> None:
        """Handle a HELLO on a live connection.

        If it is the testee's first frame, it merely crossed the harness's ACCEPT. Otherwise the testee has abandoned
        the connection, with every round unresolved.
        """
        self.hello = hello
        self.hello_frame = raw
        if not self._received_since_accept:
            self.connect(**self._capacity_overrides)
            return
        self.is_connection_abandoned = True
        for slot in list(self.answered_rounds):
            self._record_outcome(slot, VerifierRoundOutcome.DISCONNECTED)
        self.pending_items = []

    def _on_event(self, event: DrafterEvent) -> None:
        match event:
            case ContextArrived() if self.grants_credit:
                self.connection.context_consumed(event.rows)
            case StepArrived():
                for item in event.items:
                    has_commit = item.accepted_count != NO_COMMIT
                    outcome = VerifierRoundOutcome.COMMITTED if has_commit else VerifierRoundOutcome.NOT_COMMITTED
                    self._record_outcome(item.slot, outcome)
                    self.pending_items.append(item)
            case SlotCommitted():
                self._record_outcome(event.slot, VerifierRoundOutcome.COMMITTED)
            case SlotReset() | SlotCancelled():
                self._record_outcome(event.slot, VerifierRoundOutcome.NEW_GENERATION)
                self.drop_pending_items(event.slot)
            case SlotClosed():
                self._record_outcome(event.slot, VerifierRoundOutcome.CLOSED)
                self.drop_pending_items(event.slot)

    def _record_outcome(self, slot: int, outcome: VerifierRoundOutcome) -> None:
        key = self.answered_rounds.pop(slot, None)
        if key is not None:
            self.outcomes[key] = outcome


class ManualContextCredit:
    """Lets a case withhold and grant credit, which is the number of CONTEXT rows that the verifier may send."""

    def __init__(self, wire: DrafterSideTraffic, drafter: StandInDrafter) -> None:
        self._wire = wire
        self._drafter = drafter

    @property
    def rows_sent(self) -> int:
        """The number of CONTEXT rows that the verifier has sent on this connection."""
        return self._drafter.connection._credit.rows_received

    def grant(self) -> None:
        """Consume the context that has arrived, send the new credit, and grant further credit automatically."""
        self._drafter.grants_credit = True
        self.consume()
        self._wire.send(*self._drafter.connection.frames_to_send())

    def consume(self, rows: int | None = None) -> int:
        """Consume ``rows`` of the received context, or all of it. Return the new credit limit, without sending it."""
        if self._drafter.is_connection_abandoned:
            raise Unsupported("patience without credit")
        unconsumed_rows = self.rows_sent - self._drafter.connection._credit.rows_consumed
        self._drafter.connection.context_consumed(unconsumed_rows if rows is None else min(rows, unconsumed_rows))
        return self._drafter.connection._credit.limit()

    def connect_with_limit(self, rows: int) -> None:
        """Connect with a credit of ``rows``, grant no more, and let the verifier use it up."""
        self._drafter.grants_credit = False
        self._drafter.connect(context_credit_rows=rows)
        self.await_context()

    def await_context(self) -> None:
        """Receive frames until the verifier has sent all context that its credit allows."""
        try:
            for _ in self._wire.until_timeout("CONTEXT"):
                if self.rows_sent:
                    break
                self._drafter.receive_frame(what="CONTEXT")
        except TimedOut:
            return
        self._drafter.receive_until_quiet(quiet_ms=QUIET_MS)

    def lift_limit(self) -> None:
        """Accept any number of context rows from now on, by granting a total credit of 2^40."""
        if self._drafter.is_connection_abandoned:
            raise Unsupported("patience without credit")
        connection = self._drafter.connection
        connection._credit.rows_consumed = 2**40 - connection._shared.terms().context_credit_rows


class VerifierHarness(CaseHarness):
    """What a case uses to test a verifier: it answers rounds, and checks what the verifier does with the replies."""

    is_timing_sensitive = True  # every round has a deadline

    def __init__(self, link: TesteeLink, facts: Facts) -> None:
        self.link = link
        self.facts = facts
        self.wire = DrafterSideTraffic(link, facts)
        self.drafter = StandInDrafter(self.wire)
        self.credit = ManualContextCredit(self.wire, self.drafter)
        self.step_filter: Callable[[StepItem], bool] = lambda item: True
        """Selects the STEP items that `await_step` returns."""
        self.real_draft_count = DEPTH_MAX
        """The number of real drafts in a reply. Further rows are fillers, which are padding with confidence 0."""

    # Answering rounds

    def connect_and_run_round(self) -> None:
        """Answer the verifier's HELLO, and require that it commits a valid round."""
        self.drafter.connect()
        self.run_valid_round()

    def await_step(self, slot: int | None = None) -> StepItem:
        """Return the next unanswered STEP item of ``slot``, or without a slot the next item that passes `step_filter`.

        All other STEP items get valid replies meanwhile.
        """
        for _ in self.wire.until_timeout("a STEP"):
            for item in self.drafter.pending_items:
                if item.slot == slot or (slot is None and self.step_filter(item)):
                    self.drafter.pending_items.remove(item)
                    return item
            for item in self.drafter.pending_items:
                self.answer(item)
            self.drafter.pending_items = []
            self.drafter.receive_frame(what="a STEP")
        raise AssertionError("the loop ends by a result or by TimedOut")

    def await_two_steps(self) -> tuple[StepItem, StepItem]:
        """Return unanswered STEP items of two slots. Skips the case if the verifier has one round at a time."""
        for _ in range(_ATTEMPTS):
            first = self.await_step()
            self.drafter.receive_until_quiet(quiet_ms=self.stretch_ms(CONCURRENT_MS))
            second = next((item for item in self.drafter.pending_items if item.slot != first.slot), None)
            if second is not None:
                self.drafter.pending_items.remove(second)
                return first, second
            self.answer(first)
        raise Unsupported("rounds of two slots at a time")

    def make_rows(self, item: StepItem, shift: int = 0) -> list[DraftedRow]:
        """Return valid rows for ``item``, with two entries each unless the slot's support is 1.

        ``shift`` is added to the token ids, so that a case can build different rows for the same item.
        """
        vocab_size, support = self._vocab_size_and_support(item)
        rows = []
        for index in range(item.depth):
            low_token = (item.anchor_position + index + shift) % (vocab_size - 1)
            if index >= self.real_draft_count:
                rows.append(filler(low_token))
            elif support == 1:
                rows.append(DraftedRow((low_token,), (TOTAL,), low_token))
            else:
                rows.append(DraftedRow((low_token, low_token + 1), (TOTAL // 4, TOTAL - TOTAL // 4), low_token + 1))
        return rows

    def support_of(self, item: StepItem) -> SupportPolicy:
        """Return the support (entries per row) that the item's slot asked for."""
        return self.drafter.connection._slots[item.slot].support

    def _vocab_size_and_support(self, item: StepItem) -> tuple[int, int]:
        return self.drafter.connection.parameters.compatibility.vocab_size, int(self.support_of(item))

    def build_reply(self, item: StepItem, rows: Sequence[DraftedRow] | None = None) -> ValidReply:
        """Build a valid reply to ``item``, and start tracking the round's outcome. The caller sends the frames."""
        vocab_size, support = self._vocab_size_and_support(item)
        rows = rows or self.make_rows(item)
        packed = pack(rows, support, vocab_size)
        confidences = [row.confidence for row in rows]
        frames = self.drafter.connection.reply(
            item, packed.tokens, packed.entries, packed.ids, packed.q, 0, confidences
        )
        if len(frames) != 2:
            raise Unsupported("the round ended before it was answered")
        self.drafter.answered_rounds[item.slot] = Key(item.slot, item.generation, item.round)
        row = decode_frame(bytes(frames[0]))
        completion = decode_frame(bytes(frames[1]))
        assert isinstance(row.message, Row)
        assert isinstance(completion.message, Completion)
        bodies = tuple(bytes(body) for body in row.bodies)
        return ValidReply(item, row.message, bodies, completion.message, bytes(frames[0]), bytes(frames[1]))

    def answer(self, item: StepItem) -> ValidReply:
        reply = self.build_reply(item)
        self.wire.send(*reply.frames)
        return reply

    # Checking what the verifier does

    def await_outcome(self, item: StepItem, timeout_ms: int | None = None) -> VerifierRoundOutcome:
        """Wait for the outcome of an answered round.

        Earlier rounds of other slots get valid replies meanwhile, because the verifier may be waiting for them.
        """
        key = Key(item.slot, item.generation, item.round)
        waiting_slots = {other_item.slot for other_item in self.drafter.pending_items} - {item.slot}
        what = "the verifier's next message for the slot"
        for _ in self.wire.until_timeout(what, timeout_ms):
            if key in self.drafter.outcomes:
                break
            for other_item in [
                other_item for other_item in self.drafter.pending_items if other_item.slot in waiting_slots
            ]:
                waiting_slots.discard(other_item.slot)
                self.drafter.pending_items.remove(other_item)
                self.answer(other_item)
            self.drafter.receive_frame(timeout_ms, what)
        return self.drafter.outcomes[key]

    def await_lost_round(self, item: StepItem) -> VerifierRoundOutcome:
        """Wait for the outcome of a round without a complete reply. Rounds of other slots may end with it."""
        outcome = self.await_outcome(item, 5 * self.drafter.step_deadline_ms + self.facts.deadline_ms)
        self.drafter.receive_until_quiet(quiet_ms=self.stretch_ms(CONCURRENT_MS) if self.link.clock.real else 0)
        return outcome

    def try_reply(self, tamper: Tamper, timeout_ms: int | None = None) -> VerifierRoundOutcome:
        """Answer the next round with the frames that ``tamper`` makes of a valid reply, and return the outcome.

        If the session happens to close just then, the outcome says nothing, so another round is tried.
        """
        self.drafter.reconnect_if_abandoned()
        for _ in range(_ATTEMPTS):
            item = self.await_step()
            self.wire.send(*tamper(self.build_reply(item)))
            outcome = self.await_outcome(item, timeout_ms)
            if outcome is not VerifierRoundOutcome.CLOSED:
                return outcome
        raise Unsupported("sessions that end after one round")

    def expect_committed(self, tamper: Tamper) -> None:
        """Require that the verifier commits a round whose reply went through ``tamper``."""
        expect_outcome(self.try_reply(tamper), VerifierRoundOutcome.COMMITTED)

    def expect_refused(self, tamper: Tamper, *, may_disconnect: bool = False) -> None:
        """Require that the verifier ignores a reply that went through ``tamper``, and then commits a valid round.

        With ``may_disconnect``, it may also abandon the connection and continue with a new drafter process.
        """
        also_allowed = (VerifierRoundOutcome.DISCONNECTED,) if may_disconnect else ()
        timeout_ms = self.facts.deadline_ms + self.wire.extra_hello_wait_ms if may_disconnect else None
        outcome = self.try_reply(tamper, timeout_ms)
        expect_outcome(outcome, VerifierRoundOutcome.NOT_COMMITTED, VerifierRoundOutcome.NEW_GENERATION, *also_allowed)
        if outcome is VerifierRoundOutcome.DISCONNECTED:
            self.note_choice("the verifier has left this drafter process")
        self.run_valid_round()

    def expect_slot_reset(self, tamper: Tamper) -> None:
        """Require that a reply that went through ``tamper`` fails its slot, and that the slot works after RESET."""
        for _ in range(_ATTEMPTS):
            item = self.await_step()
            self.wire.send(*tamper(self.build_reply(item)))
            outcome = self.await_outcome(item)
            expect_outcome(outcome, VerifierRoundOutcome.NEW_GENERATION, VerifierRoundOutcome.CLOSED)
            if outcome is VerifierRoundOutcome.NEW_GENERATION:
                break
        self.run_valid_round()

    def run_valid_round(self) -> None:
        """Answer a round with a valid reply, and require that the verifier commits it."""
        expect_outcome(self.try_reply(lambda reply: reply.frames), VerifierRoundOutcome.COMMITTED)

    def run_valid_rounds(self, round_count: int) -> None:
        for _ in range(round_count):
            self.run_valid_round()

    def expect_pong(self, nonce: int) -> None:
        """Send a PING, and require its PONG. A testee that has abandoned the connection is reconnected first."""
        self.wire.send_message(Ping(self.drafter.epoch, nonce))
        for _ in self.wire.until_timeout("a PONG"):
            message = self.drafter.receive_frame(what="a PONG").message
            if isinstance(message, Pong) and message.nonce == nonce:
                return
            if self.drafter.is_connection_abandoned:
                self.drafter.reconnect_if_abandoned()
                self.await_step()
                self.wire.send_message(Ping(self.drafter.epoch, nonce))

    def await_pong(self, nonce: int) -> Pong:
        for _ in self.wire.until_timeout("a PONG"):
            message = self.drafter.receive_frame(what="a PONG").message
            if isinstance(message, Pong) and message.nonce == nonce:
                return message
        raise AssertionError("the loop ends by a result or by TimedOut")

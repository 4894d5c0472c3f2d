"""Plays the drafter, so that conformance cases can test a verifier (the *testee*) through `VerifierUnderTest`.

In a *round*, the verifier asks for drafts with a STEP item, and the drafter replies with ROW and COMPLETION messages. A
real `DrafterConnection`, the *book*, tracks the protocol's state. Any frame that it refuses is the testee's fault. It
also builds the valid replies, which a case may corrupt (*spoil*) before they are sent.

The verifier's next message for the same slot shows what it did with a reply: it commits the round, asks again without a
commit, or resets the slot to a new generation. SPEC.md 1 defines the protocol's terms.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from itertools import count
from typing import Any

from ..buffers import Buffer
from ..drafter import DrafterConnection
from ..errors import ProtocolError
from ..events import (
    ContextArrived,
    DrafterEvent,
    HelloReceived,
    SlotCancelled,
    SlotClosed,
    SlotCommitted,
    SlotOpened,
    SlotReset,
    StepArrived,
)
from ..facts_file import Facts
from ..frame import Frame, decode_frame, encode_frame
from ..hello import Accept, Hello
from ..limits import DEPTH_MAX, NO_COMMIT
from ..messages import Completion, ErrorMessage, Message, Ping, Pong, Row, StepItem
from ..negotiation import HelloParameters, accept_message, common_version, compatibility_of, negotiate, spoken_versions
from ..prefix import NO_KEY, Key
from ..registry import ErrorCode, MessageType, Scope, SupportPolicy, WireVersion
from .clock import NS_PER_MS
from .drafted_rows import TOTAL, DraftedRow, filler, pack
from .links import TesteeLink
from .verdicts import Remarks, TimedOut, Unmet, Unsupported

_EPOCHS = count(0x99AABBCCDDEEFF00, 0x10000)
"""The epochs, which identify a drafter process. Each case gets a new epoch, since a verifier may ban the last."""
FAST_MS = 300
REAL_MS = 2000
"""The step deadlines on the virtual and the real clock: short, but long enough for a busy machine."""
QUIET_MS = 100
"""The silence after which the verifier is assumed to have nothing more to send."""
CONCURRENT_MS = 20
"""The longest time between the STEPs of two slots that still count as concurrent."""
HELLO_MS = 15_000
_ATTEMPTS = 4
_TOLERATED_CODES = frozenset({ErrorCode.DUPLICATE, ErrorCode.HELLO_REQUIRED})
"""The refusals that are no fault: a verifier may retry, and may send frames before it learns of a restart."""


class VerifierRoundOutcome(Enum):
    """What the verifier did with a round."""

    COMMITTED = "committed"
    PASSED_OVER = "passed over"
    NEW_GENERATION = "a new generation"
    CLOSED = "closed"
    LEFT = "a new connection"


@dataclass(frozen=True)
class HonestReply:
    """A valid reply to a STEP item: one ROW and the COMPLETION, both decoded and encoded."""

    item: StepItem
    row: Row
    bodies: tuple[bytes, ...]
    completion: Completion
    frames: tuple[bytes, bytes]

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


class DrafterSideTraffic:
    """Sends frames to the verifier under test, and receives its frames with timeouts."""

    def __init__(self, link: TesteeLink, facts: Facts) -> None:
        self.link = link
        self.facts = facts
        # A remote verifier may load a model before its first HELLO, and backs off longer after each faulty drafter.
        self.absence_ms = facts.max_wait_ms if link.clock.real else 0

    def send(self, *frames: Buffer) -> None:
        """Send whole frames in order."""
        self.link.send(*frames)

    def say(self, message: Message, key: Key = NO_KEY) -> None:
        """Encode and send a message."""
        self.send(encode_frame(message, key))

    def next_raw(self, timeout_ms: int | None = None, what: str = "a frame") -> bytes:
        """Return the next frame. Raises :class:`TimedOut`."""
        raw = self.link.receive(self.facts.deadline_ms if timeout_ms is None else timeout_ms)
        if raw is None:
            raise TimedOut(f"{what} did not come")
        return raw

    def peers(self) -> int:
        """Count the connections that have sent a frame to the harness so far."""
        return len(getattr(self.link, "peers", ()))

    def until(self, timeout_ms: int | None, what: str) -> Iterator[None]:
        """Yield until the deadline, then raise `TimedOut`.

        This bounds the wait for a verifier that only sends PINGs.
        """
        limit_ms = self.facts.deadline_ms if timeout_ms is None else timeout_ms
        end_ns = self.link.clock.now_ns() + limit_ms * NS_PER_MS
        while self.link.clock.now_ns() <= end_ns:
            yield
        raise TimedOut(f"{what} did not come")


class StandInDrafter:
    """The simulated drafter process, which accepts the connection, restarts, and validates every frame.

    ``steps`` holds the unanswered STEP items, ``replied`` each slot's answered round, and ``outcomes`` what the testee
    did with the answered rounds. ``left`` is true once the testee has abandoned the connection. ``log`` holds the
    frames received since the handshake, and ``step_ms`` is the step deadline that the harness offers.
    """

    def __init__(self, wire: DrafterSideTraffic) -> None:
        self._wire = wire
        self.link = wire.link
        self.facts = wire.facts
        self.step_ms = REAL_MS if wire.link.clock.real else FAST_MS
        self.epoch = next(_EPOCHS)
        self.left = False
        self.hello: Hello | None = None
        self.hello_frame = b""
        self.grants_credit = True
        self.answers_pings = True
        self.log: list[Frame] = []
        self._book: DrafterConnection | None = None
        self.steps: list[StepItem] = []
        self.outcomes: dict[Key, VerifierRoundOutcome] = {}
        self.replied: dict[int, Key] = {}
        self._capacity_overrides: dict[str, Any] = {}
        self._received_since_accept = False

    def await_hello(self, timeout_ms: int = HELLO_MS) -> Hello:
        """Wait for the testee's next HELLO. Earlier frames belong to the previous connection, and are skipped."""
        for _ in self._wire.until(timeout_ms, "HELLO"):
            raw = self._wire.next_raw(timeout_ms, "HELLO")
            try:
                message = decode_frame(raw).message
            except ProtocolError as error:
                raise Unmet("a well-formed frame", str(error), actual_frame=raw) from None
            if isinstance(message, Hello):
                self.hello = message
                self.hello_frame = raw
                self.step_ms = min(self.step_ms, message.step_deadline_ms)
                self._forget()
                return message
        raise AssertionError("the loop ends by a result or by TimedOut")

    def _forget(self) -> None:
        self.steps = []
        self.outcomes = {}
        self.replied = {}
        self.log = []
        self.left = False

    def parameters(self, hello: Hello, **changes: Any) -> HelloParameters:
        """Return handshake parameters for the harness that are compatible with ``hello``."""
        facts = replace(self.facts, compatibility=compatibility_of(hello))
        versions = tuple(version for version in WireVersion if version in hello.wire_versions)
        if facts.compatibility.reads_tokens:
            versions = spoken_versions(facts.compatibility, drafter=True)
        values: dict[str, Any] = {
            "step_deadline_ms": self.step_ms,
            "context_credit_rows": 4096,
            "versions": versions or (WireVersion.V2_0,),
            "authentication": self.facts.authentication,
        }
        return facts.parameters(self.epoch, **(values | changes))

    def accept_for(self, hello: Hello, **changes: Any) -> Accept:
        """Build a valid ACCEPT for a case to corrupt. ``changes`` overrides the harness's capacities."""
        parameters = self.parameters(hello, **changes)
        return accept_message(parameters, hello, negotiate(parameters, hello, common_version(parameters, hello)))

    def connect(self, before: Callable[[Hello], Sequence[Buffer]] = lambda hello: (), **changes: Any) -> Accept:
        """Answer the testee's HELLO with ACCEPT, after a CHALLENGE if there is a shared secret.

        ``changes`` overrides the harness's capacities. ``before`` returns frames to send just before the ACCEPT.
        """
        hello = self.hello or self.await_hello()
        self._capacity_overrides = changes
        self._received_since_accept = False
        self.left = False
        self._book = DrafterConnection(self.parameters(hello, **changes))
        self._greet(self.hello_frame)
        while challenges := self._book.frames_to_send():
            self._wire.send(*challenges)
            self.await_hello()
            self._greet(self.hello_frame)
        frame = bytes(self._book.accept(0))
        self._wire.send(*before(hello), frame)
        message = decode_frame(frame).message
        assert isinstance(message, Accept)
        return message

    def _greet(self, frame: bytes) -> None:
        """Pass a HELLO to the book, which must find it acceptable."""
        for event in self.book.receive(frame, 0):
            if isinstance(event, HelloReceived) and event.code is not None:
                raise Unmet("an acceptable HELLO", event.code.name, actual_frame=frame)

    def restart(self) -> Hello:
        """Behave as a drafter that was restarted: the testee must say HELLO again."""
        self.hello = None
        self.epoch = next(_EPOCHS) if self.left else self.epoch
        self._wire.say(ErrorMessage(ErrorCode.HELLO_REQUIRED, Scope.CONNECTION, 0, "connection"))
        return self.await_hello()

    def again(self) -> None:
        """Reconnect as a new drafter process if the testee has abandoned the connection."""
        if self.left:
            self.epoch = next(_EPOCHS)
            self.connect(**self._capacity_overrides)

    @property
    def book(self) -> DrafterConnection:
        """The drafter connection with which the harness tracks the protocol's state."""
        assert self._book is not None, "connect first"
        return self._book

    def pump(self, timeout_ms: int | None = None, what: str = "a frame") -> Frame:
        """Receive, validate and return one frame. Raises :class:`Unmet` if the frame breaks a rule."""
        raw = self._wire.next_raw(timeout_ms, what)
        old_counters = dict(self.book.counters)
        events = self.book.receive(raw, self.link.clock.now_ns())
        for code in ErrorCode:
            if self.book.counters[code.counter] != old_counters[code.counter] and code not in _TOLERATED_CODES:
                raise Unmet("a legal frame", f"one that must be refused with {code.name}", actual_frame=raw)
        frame = decode_frame(raw)
        if isinstance(frame.message, Hello):
            self._on_hello(frame.message, raw)
        else:
            self._received_since_accept = True
            for event in events:
                self._on(event)
        outgoing = self.book.frames_to_send()
        if not self.answers_pings:
            outgoing = [pending_frame for pending_frame in outgoing if pending_frame[6] != MessageType.PONG]
        if outgoing:
            self._wire.send(*outgoing)
        self.log.append(frame)
        return frame

    def drain_frames(self, quiet_ms: int) -> None:
        """Take frames until none but heartbeats comes for ``quiet_ms``."""
        clock = self.link.clock
        end_ns = clock.now_ns() + quiet_ms * NS_PER_MS
        try:
            for _ in range(1000):
                frame = self.pump(max(0, end_ns - clock.now_ns()) // NS_PER_MS)
                if not isinstance(frame.message, Ping | Pong):
                    end_ns = clock.now_ns() + quiet_ms * NS_PER_MS
        except TimedOut:
            return

    def watch(self, ms: int) -> None:
        """Take frames for ``ms`` in all, and answer none."""
        end_ns = self.link.clock.now_ns() + ms * NS_PER_MS
        try:
            while (remaining_ms := (end_ns - self.link.clock.now_ns()) // NS_PER_MS) > 0:
                self.pump(remaining_ms)
        except TimedOut:
            return

    def waiting(self) -> list[StepItem]:
        """Return the STEP items that have not been answered."""
        return list(self.steps)

    def drop_steps(self, slot: int) -> None:
        """Discard the unanswered STEP items of ``slot``."""
        self.steps = [item for item in self.steps if item.slot != slot]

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
        self.left = True
        for slot in list(self.replied):
            self._resolve(slot, VerifierRoundOutcome.LEFT)
        self.steps = []

    def _on(self, event: DrafterEvent) -> None:
        match event:
            case ContextArrived() if self.grants_credit:
                self.book.context_consumed(event.rows)
            case StepArrived():
                for item in event.items:
                    outcome = (
                        VerifierRoundOutcome.PASSED_OVER
                        if item.accepted_count == NO_COMMIT
                        else VerifierRoundOutcome.COMMITTED
                    )
                    self._resolve(item.slot, outcome)
                    self.steps.append(item)
            case SlotCommitted():
                self._resolve(event.slot, VerifierRoundOutcome.COMMITTED)
            case SlotReset() | SlotCancelled():
                self._resolve(event.slot, VerifierRoundOutcome.NEW_GENERATION)
                self.drop_steps(event.slot)
            case SlotClosed():
                self._resolve(event.slot, VerifierRoundOutcome.CLOSED)
                self.drop_steps(event.slot)
            case SlotOpened():
                pass

    def _resolve(self, slot: int, outcome: VerifierRoundOutcome) -> None:
        key = self.replied.pop(slot, None)
        if key is not None:
            self.outcomes[key] = outcome


class ManualContextCredit:
    """Lets a case withhold and grant credit, which is the number of CONTEXT rows that the verifier may send."""

    def __init__(self, wire: DrafterSideTraffic, peer: StandInDrafter) -> None:
        self._wire = wire
        self._peer = peer

    @property
    def rows_sent(self) -> int:
        """The number of CONTEXT rows that the verifier has sent on this connection."""
        return self._peer.book._credit.rows_received

    def grant(self) -> None:
        """Use up the context that has arrived, which grants credit."""
        self.take_in()
        self._wire.send(*self._peer.book.frames_to_send())

    def take_in(self, rows: int | None = None) -> int:
        """Consume ``rows`` of the received context, or all of it. Return the new credit limit, without sending it."""
        if self._peer.left:
            raise Unsupported("patience without credit")
        unconsumed_rows = self._peer.book._credit.rows_received - self._peer.book._credit.rows_consumed
        self._peer.book.context_consumed(unconsumed_rows if rows is None else min(rows, unconsumed_rows))
        return self._peer.book._credit.limit()

    def starve(self, rows: int) -> None:
        """Connect with a credit of ``rows``, grant no more, and let the verifier use it up."""
        self._peer.grants_credit = False
        self._peer.connect(context_credit_rows=rows)
        self.await_context()

    def await_context(self) -> None:
        """Take frames until the verifier has sent what context it can."""
        try:
            for _ in self._wire.until(None, "CONTEXT"):
                if self.rows_sent:
                    break
                self._peer.pump(what="CONTEXT")
        except TimedOut:
            return
        self._peer.drain_frames(QUIET_MS)

    def unbounded_credit(self) -> None:
        """Accept any number of context rows from now on, by granting a total credit of 2^40."""
        if self._peer.left:
            raise Unsupported("patience without credit")
        self._peer.book._credit.rows_consumed = 2**40 - self._peer.book._shared.terms().context_credit_rows


class VerifierUnderTest(Remarks):
    """The handle of a verifier's case: answers rounds, and checks what the verifier does with the replies.

    ``wire``, ``peer`` and ``credit`` give lower-level access. ``suits`` chooses the STEP items that a case waits for.
    """

    timed = True  # every round has a deadline

    def __init__(self, link: TesteeLink, facts: Facts) -> None:
        self.link = link
        self.facts = facts
        self.wire = DrafterSideTraffic(link, facts)
        self.peer = StandInDrafter(self.wire)
        self.credit = ManualContextCredit(self.wire, self.peer)
        self.suits: Callable[[StepItem], bool] = lambda item: True
        self.real_rows = DEPTH_MAX
        """The number of real drafts in a reply. Further rows are fillers, which are padding with confidence 0."""

    # Answers

    def await_step(self, slot: int | None = None) -> StepItem:
        """Return the next unanswered STEP item of ``slot``, or without a slot the next that ``suits`` accepts.

        The STEP items that are passed over get valid replies.
        """
        for _ in self.wire.until(None, "a STEP"):
            for item in self.peer.steps:
                if item.slot == slot or (slot is None and self.suits(item)):
                    self.peer.steps.remove(item)
                    return item
            for item in self.peer.steps:
                self.answer(item)
            self.peer.steps = []
            self.peer.pump(what="a STEP")
        raise AssertionError("the loop ends by a result or by TimedOut")

    def two_steps(self) -> tuple[StepItem, StepItem]:
        """Return unanswered STEP items of two slots. Skips the case if the verifier has one round at a time."""
        for _ in range(_ATTEMPTS):
            first = self.await_step()
            self.peer.drain_frames(self.paced(CONCURRENT_MS))
            second = next((item for item in self.peer.steps if item.slot != first.slot), None)
            if second is not None:
                self.peer.steps.remove(second)
                return first, second
            self.answer(first)
        raise Unsupported("rounds of two slots at a time")

    def rows_for(self, item: StepItem, shift: int = 0) -> list[DraftedRow]:
        """Return valid rows for ``item``, with two entries each unless the slot's support is 1.

        ``shift`` is added to the token ids, so that a case can build different rows for the same item.
        """
        vocab_size, support = self._vocab_size_and_support(item)
        rows = []
        for index in range(item.depth):
            low_token = (item.anchor_position + index + shift) % (vocab_size - 1)
            one_entry_row = DraftedRow((low_token,), (TOTAL,), low_token)
            two_entry_row = DraftedRow((low_token, low_token + 1), (TOTAL // 4, TOTAL - TOTAL // 4), low_token + 1)
            rows.append(
                filler(low_token) if index >= self.real_rows else one_entry_row if support == 1 else two_entry_row
            )
        return rows

    def support_of(self, item: StepItem) -> SupportPolicy:
        """Return the support (entries per row) that the item's slot asked for."""
        return self.peer.book._slots[item.slot].support

    def _vocab_size_and_support(self, item: StepItem) -> tuple[int, int]:
        """Return the vocabulary size and the support of a reply to ``item``."""
        return self.peer.book.parameters.compatibility.vocab_size, int(self.support_of(item))

    def honest(self, item: StepItem, rows: Sequence[DraftedRow] | None = None) -> HonestReply:
        """Build a valid reply to ``item``, and record it as sent."""
        vocab_size, support = self._vocab_size_and_support(item)
        rows = rows or self.rows_for(item)
        packed = pack(rows, support, vocab_size)
        confidences = [row.confidence for row in rows]
        frames = self.peer.book.reply(item, packed.tokens, packed.entries, packed.ids, packed.q, 0, confidences)
        if len(frames) != 2:
            raise Unsupported("the round ended before it was answered")
        self.peer.replied[item.slot] = Key(item.slot, item.generation, item.round)
        row = decode_frame(bytes(frames[0]))
        completion = decode_frame(bytes(frames[1]))
        assert isinstance(row.message, Row)
        assert isinstance(completion.message, Completion)
        bodies = tuple(bytes(body) for body in row.bodies)
        return HonestReply(item, row.message, bodies, completion.message, (bytes(frames[0]), bytes(frames[1])))

    def answer(self, item: StepItem) -> HonestReply:
        """Send a valid reply."""
        reply = self.honest(item)
        self.wire.send(*reply.frames)
        return reply

    # Verdicts

    def outcome(self, item: StepItem, timeout_ms: int | None = None) -> VerifierRoundOutcome:
        """Wait for the outcome of an answered round.

        Earlier rounds of other slots get valid replies meanwhile, because the verifier may be waiting for them.
        """
        key = Key(item.slot, item.generation, item.round)
        waiting_slots = {other_item.slot for other_item in self.peer.steps} - {item.slot}
        what = "the verifier's next message for the slot"
        for _ in self.wire.until(timeout_ms, what):
            if key in self.peer.outcomes:
                break
            for other_item in [other_item for other_item in self.peer.steps if other_item.slot in waiting_slots]:
                waiting_slots.discard(other_item.slot)
                self.peer.steps.remove(other_item)
                self.answer(other_item)
            self.peer.pump(timeout_ms, what)
        return self.peer.outcomes[key]

    def lost(self, item: StepItem) -> VerifierRoundOutcome:
        """Wait for the outcome of a round without a complete reply. Rounds of other slots may end with it."""
        outcome = self.outcome(item, 5 * self.peer.step_ms + self.facts.deadline_ms)
        self.peer.drain_frames(self.paced(CONCURRENT_MS) if self.link.clock.real else 0)
        return outcome

    def attempt(
        self, spoil: Callable[[HonestReply], Sequence[Buffer]], timeout_ms: int | None = None
    ) -> VerifierRoundOutcome:
        """Answer the next round with the frames that ``spoil`` makes of a valid reply, and return the outcome.

        If the session happens to close just then, the outcome says nothing, so another round is tried.
        """
        self.peer.again()
        for _ in range(_ATTEMPTS):
            item = self.await_step()
            self.wire.send(*spoil(self.honest(item)))
            outcome = self.outcome(item, timeout_ms)
            if outcome is not VerifierRoundOutcome.CLOSED:
                return outcome
        raise Unsupported("sessions that end after one round")

    def accepts(self, spoil: Callable[[HonestReply], Sequence[Buffer]]) -> None:
        """Require that the verifier commits a round whose reply went through ``spoil``."""
        self._expect(self.attempt(spoil), VerifierRoundOutcome.COMMITTED)

    def refuses(self, spoil: Callable[[HonestReply], Sequence[Buffer]], *, may_leave: bool = False) -> None:
        """Require that the verifier ignores a spoiled reply, and then commits a valid round.

        With ``may_leave``, it may also abandon the connection and continue with a new drafter process.
        """
        leaving = (VerifierRoundOutcome.LEFT,) if may_leave else ()
        outcome = self.attempt(spoil, self.facts.deadline_ms + self.wire.absence_ms if may_leave else None)
        self._expect(outcome, VerifierRoundOutcome.PASSED_OVER, VerifierRoundOutcome.NEW_GENERATION, *leaving)
        if outcome is VerifierRoundOutcome.LEFT:
            self.inform("the verifier has left this drafter process")
        self.serves()

    def kills(self, spoil: Callable[[HonestReply], Sequence[Buffer]]) -> None:
        """Require that a spoiled reply ends the slot's generation, and that the slot works again after RESET."""
        for _ in range(_ATTEMPTS):
            item = self.await_step()
            self.wire.send(*spoil(self.honest(item)))
            outcome = self.outcome(item)
            self._expect(outcome, VerifierRoundOutcome.NEW_GENERATION, VerifierRoundOutcome.CLOSED)
            if outcome is VerifierRoundOutcome.NEW_GENERATION:
                break
        self.serves()

    def serves(self) -> None:
        """Require that the verifier commits a valid round."""
        self._expect(self.attempt(lambda reply: reply.frames), VerifierRoundOutcome.COMMITTED)

    @staticmethod
    def _expect(outcome: VerifierRoundOutcome, *allowed: VerifierRoundOutcome) -> None:
        if outcome not in allowed:
            raise Unmet("the round " + " or ".join(allowed_outcome.value for allowed_outcome in allowed), outcome.value)

    def answers(self, nonce: int) -> None:
        """Require an answer to PING. A testee that has abandoned the connection is reconnected first."""
        self.wire.say(Ping(self.peer.epoch, nonce))
        for _ in self.wire.until(None, "a PONG"):
            message = self.peer.pump(what="a PONG").message
            if isinstance(message, Pong) and message.nonce == nonce:
                return
            if self.peer.left:
                self.peer.again()
                self.await_step()
                self.wire.say(Ping(self.peer.epoch, nonce))

    def pong(self, nonce: int) -> Pong:
        """Wait for the PONG with this nonce."""
        for _ in self.wire.until(None, "a PONG"):
            message = self.peer.pump(what="a PONG").message
            if isinstance(message, Pong) and message.nonce == nonce:
                return message
        raise AssertionError("the loop ends by a result or by TimedOut")

"""Plays the verifier, so that conformance cases can test a drafter (the *testee*) through `DrafterUnderTest`.

A verifier opens a slot for each request, sends its context, and then runs *rounds*: a STEP item asks for drafts, and
ROW and COMPLETION messages bring them. RESET restarts a slot under a new *generation* number. The harness tracks each
slot in a `SlotBook`. SPEC.md 1 defines the protocol's terms.
"""

from collections.abc import Callable, Sequence
from typing import Any

from ...buffers import Buffer
from ...digest import EMPTY_DIGEST
from ...facts_file import Facts
from ...frame import Frame
from ...hello import Accept, Hello, Reject
from ...messages import (
    Cancel,
    Close,
    Commit,
    Completion,
    ErrorMessage,
    Reset,
    Row,
    StepItem,
)
from ...prefix import Key
from ...registry import (
    Cause,
    ErrorCode,
    Scope,
)
from ..judging import JudgedReply, SlotBook, judged, same, shown
from ..links import TesteeLink, joined
from ..verdicts import Remarks, Unmet, Unsupported, WrongCode
from .handshake import HarnessHandshake
from .message_maker import MessageMaker
from .probe import TesteeProbe
from .traffic import VerifierSideTraffic

PROMPT = 4
"""The default length of a slot's prompt, in rows of context."""


class DrafterUnderTest(Remarks):
    """The handle of a drafter's case. Its methods take valid steps, and check the answers against the spec.

    A case that sends something invalid uses the lower-level ``wire``, ``handshake``, ``make`` and ``probe``.
    ``another`` opens a further link to the testee, if it can, and ``opened`` lists the links that it has opened.
    """

    def __init__(self, link: TesteeLink, facts: Facts, another: Callable[[], TesteeLink | None] = lambda: None) -> None:
        self.link = link
        self.facts = facts
        self.opened: list[TesteeLink] = []
        self._open_link = another
        self.slots: dict[int, SlotBook] = {}
        self.wire = VerifierSideTraffic(link, facts)
        self.handshake = HarnessHandshake(self.wire, self.slots)
        self.make = MessageMaker(self.handshake, self.slots)
        self.probe = TesteeProbe(self.wire, self.handshake)

    @property
    def terms(self) -> Accept:
        """The ACCEPT that holds the negotiated terms of the connection."""
        return self.handshake.terms

    # Legal steps

    def hello(self, **changes: Any) -> Accept:
        """Perform the handshake. ``changes`` overrides fields of HELLO."""
        return self.handshake.greet(self.handshake.offer(**changes))

    def open(self, slot: int = 0, *, prompt: int = PROMPT, **changes: Any) -> SlotBook:
        """OPEN a slot and give it ``prompt`` rows of context."""
        message, key = self.make.open_message(slot, **changes)
        self.wire.say(message, key)
        book = SlotBook(slot, message.session, key.generation, message.support, message.lane)
        book.start = book.end = message.context_start
        book.start_digest = message.start_digest
        book.seed = message.seed
        book.choice = message.choice
        book.opened = key.generation
        self.slots[slot] = book
        if prompt:
            self.context(slot, prompt)
        return book

    def context(self, slot: int = 0, rows: int = 1, **changes: Any) -> None:
        """Send CONTEXT."""
        self.wire.send(self.make.context_frame(slot, rows, **changes))
        self.slots[slot].end += rows

    def step(self, *items: StepItem) -> bytes:
        """Send a STEP, and update the slots' books."""
        frame = self.make.step_frame(*items)
        self.wire.send(frame)
        for item in items:
            book = self.slots[item.slot]
            book.round = item.round
            book.end = item.anchor_position
            book.reply = None
        return frame

    def round(self, slot: int = 0, **changes: Any) -> JudgedReply:
        """Run a valid round, and return its checked reply."""
        item = self.make.item(slot, **changes)
        self.step(item)
        return self.reply(item)

    def commit(self, slot: int = 0, accepted: int = 0, **changes: Any) -> bytes:
        """Send a COMMIT for the last reply, and return its frame."""
        book = self.slots[slot]
        assert book.reply is not None
        last = book.reply.item
        for index in range(accepted):
            book.tokens[last.anchor_position + 1 + index] = book.reply.tokens[index]
        position = last.anchor_position + accepted + 1
        values: dict[str, Any] = {
            "session": book.session,
            "accepted_count": accepted,
            "token": self.make.token_at(book, position),
            "position": position,
            "prefix_digest": self.make.digest(book, position),
        }
        key = changes.pop("key", book.key)
        return self.wire.say(Commit(**(values | changes)), key)

    def reset(
        self,
        slot: int = 0,
        *,
        prompt: int = PROMPT,
        cause: Cause = Cause.ROUND_TIMED_OUT,
        start_digest: bytes = EMPTY_DIGEST,
    ) -> SlotBook:
        """RESET to a new generation, with a new prompt."""
        book = self.slots[slot]
        generation = self.make.new_generation()
        self.wire.say(Reset(book.session, cause, 0, start_digest), Key(slot, generation))
        new_book = SlotBook(slot, book.session, generation, book.support, book.lane, start_digest=start_digest)
        new_book.seed = book.seed
        new_book.choice = book.choice
        new_book.opened = book.opened
        self.slots[slot] = new_book
        if prompt:
            self.context(slot, prompt)
        return new_book

    def cancel(self, slot: int = 0) -> None:
        """Send CANCEL, which suspends the slot until RESET."""
        book = self.slots[slot]
        book.generation = self.make.new_generation()
        self.wire.say(Cancel(book.session, Cause.CLIENT_GONE), Key(slot, book.generation))

    def close(self, slot: int = 0) -> None:
        """CLOSE a session."""
        book = self.slots.pop(slot)
        generation = self.make.new_generation()
        self.wire.say(Close(book.session, Cause.FINISHED), Key(slot, generation))

    def second(self) -> DrafterUnderTest:
        """Open a second connection, as another verifier would."""
        link = self._open_link()
        if link is None:
            raise Unsupported("a second connection")
        self.opened.append(link)
        return DrafterUnderTest(link, self.facts)

    # Verdicts

    def rejected(self, hello: Hello, code: ErrorCode) -> Reject:
        """The testee must REJECT with ``code``."""
        answer = self.handshake.answer_to(hello)
        if not isinstance(answer, Reject):
            raise Unmet(f"REJECT {code.name}", "ACCEPT")
        if answer.code is not code:
            raise WrongCode(f"REJECT {code.name}", f"REJECT {answer.code.name}")
        self.handshake.check_echo(hello, answer)
        self.refused = True
        return answer

    def reply(self, item: StepItem) -> JudgedReply:
        """Receive the reply to ``item``, and check it against every rule for ROW and COMPLETION."""
        (judged_reply,) = self.replies(item)
        return judged_reply

    def replies(self, *items: StepItem) -> list[JudgedReply]:
        """Receive and check the replies to all ``items``, and return them in that order. Any other frame is a fault."""
        items_by_key = {Key(item.slot, item.generation, item.round): item for item in items}
        frames_by_key: dict[Key, list[tuple[Frame, bytes]]] = {key: [] for key in items_by_key}
        replies_by_key: dict[Key, JudgedReply] = {}
        while len(replies_by_key) < len(items_by_key):
            frame, raw = self.wire.next("the reply to a STEP")
            key = frame.prefix.key
            if key not in items_by_key or key in replies_by_key or not isinstance(frame.message, Row | Completion):
                raise Unmet(f"ROW or COMPLETION of {sorted(map(str, items_by_key))}", shown(frame), actual_frame=raw)
            frames_by_key[key].append((frame, raw))
            if isinstance(frame.message, Completion):
                replies_by_key[key] = judged(
                    self.facts, self.handshake.terms, self.slots[key.slot], items_by_key[key], frames_by_key[key]
                )
                self.slots[key.slot].reply = replies_by_key[key]
        return [replies_by_key[key] for key in items_by_key]

    def drops(self, code: ErrorCode, *frames: Buffer) -> None:
        """Send ``frames``, and require that each is counted under ``code`` and gets no answer."""
        old_counters = self.probe.counters()
        self.wire.send(*frames)
        self.probe.silence()
        self._require_counted(code, old_counters, len(frames))

    def _require_counted(self, code: ErrorCode, old_counters: dict[ErrorCode, int], times: int) -> None:
        """Require that the counter of ``code`` has grown by ``times``, and that no other counter has changed."""
        new_counters = self.probe.counters()
        increases = {c.name: n - old_counters.get(c, 0) for c, n in new_counters.items() if n != old_counters.get(c, 0)}
        if len(increases) == 1 and increases.get(code.name) is None and set(increases.values()) == {times}:
            raise WrongCode(f"{times} counted as {code.name}", f"{times} as {next(iter(increases))}")
        same("counters that grew", {code.name: times}, increases)
        self.refused = True

    def refuses(self, code: ErrorCode, frame: Buffer, key: Key, scope: Scope = Scope.SLOT) -> None:
        """Send ``frame``, and require that it is counted and answered by ERROR, with at least this scope."""
        old_counters = self.probe.counters()
        self.wire.send(frame)
        self.told(code, key, scope)
        self.probe.silence()
        self._require_counted(code, old_counters, 1)

    def told(self, code: ErrorCode, key: Key, scope: Scope = Scope.SLOT) -> None:
        """Require that the next frame is an ERROR with this code and key, and at least this scope."""
        frame, raw = self.wire.expect(ErrorMessage, f"ERROR {code.name}")
        error = frame.message
        assert isinstance(error, ErrorMessage)
        if error.code is not code:
            raise WrongCode(f"ERROR {code.name}", f"ERROR {error.code.name}", actual_frame=raw)
        same("ERROR key", key, frame.prefix.key, raw)
        if error.scope < scope:
            raise Unmet(f"scope {scope.name} or wider", error.scope.name, actual_frame=raw)
        if error.scope > scope:
            self.tolerate(f"ERROR {code.name} has scope {error.scope.name} where {scope.name} is enough")
        self.refused = True

    def alive(self, slot: int = 0) -> None:
        """Require that the slot still drafts. Its previous round is not committed."""
        self.round(slot, accept=None)

    def is_dead(self, slot: int = 0) -> None:
        """Require that the slot has failed: it drops a STEP, and works again after RESET."""
        self.drops(ErrorCode.SLOT_NEEDS_RESET, self.make.step_frame(self.make.item(slot, accept=None)))
        self.reset(slot)
        self.alive(slot)

    def require(self, condition: bool, what: str) -> None:
        """Skip the case on a testee that does not offer ``what``."""
        if not condition:
            raise Unsupported(what)

    def same_bytes(self, expected: Sequence[bytes], actual: Sequence[bytes]) -> None:
        """Two replies must be equal to the last byte."""
        if tuple(expected) != tuple(actual):
            raise Unmet("the identical bytes", "other bytes", joined(expected), joined(actual))

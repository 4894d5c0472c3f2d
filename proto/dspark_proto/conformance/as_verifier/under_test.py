"""Plays the verifier, so that conformance cases can test a drafter through `DrafterHarness`.

A verifier opens a slot for each request, sends its context, and then runs *rounds*: a STEP item asks for drafts, and
ROW and COMPLETION messages bring them. RESET restarts a slot under a new *generation* number. SPEC.md 1 defines the
protocol's terms.
"""

from collections.abc import Callable
from typing import Any

from ...buffers import Buffer
from ...digest import EMPTY_DIGEST
from ...facts_file import Facts
from ...frame import Frame
from ...hello import Accept, Hello, Reject
from ...messages import Cancel, Close, Commit, Completion, ErrorMessage, Reset, Row, StepItem
from ...prefix import Key
from ...registry import Cause, ErrorCode, Scope
from ..judging import TrackedSlot, ValidatedReply, describe_frame, expect_equal, validate_reply
from ..links import TesteeLink
from ..verdicts import CaseFailed, CaseHarness, Unsupported, WrongCode
from .handshake import HarnessHandshake
from .message_maker import MessageMaker
from .probe import TesteeProbe
from .traffic import VerifierSideTraffic

DEFAULT_PROMPT_ROWS = 4


class DrafterHarness(CaseHarness):
    """What a case uses to test a drafter. Its methods send valid messages, and check the answers against the spec.

    A case that sends something invalid uses the parts: ``make`` builds messages, ``wire`` exchanges frames,
    ``handshake`` exchanges HELLO and its answer, and ``probe`` inspects the drafter. ``slots`` tracks the open slots.
    """

    def __init__(
        self, link: TesteeLink, facts: Facts, open_extra_link: Callable[[], TesteeLink | None] = lambda: None
    ) -> None:
        self.link = link
        self.facts = facts
        self.extra_links: list[TesteeLink] = []
        self._open_link = open_extra_link
        self.slots: dict[int, TrackedSlot] = {}
        self.wire = VerifierSideTraffic(link, facts)
        self.handshake = HarnessHandshake(self.wire, self.slots)
        self.make = MessageMaker(self.handshake, self.slots)
        self.probe = TesteeProbe(self.wire, self.handshake)

    @property
    def negotiated(self) -> Accept:
        """The ACCEPT that holds the negotiated terms of the connection."""
        return self.handshake.negotiated

    # Sending valid messages

    def connect(self, **changes: Any) -> Accept:
        """Perform the handshake. ``changes`` overrides fields of HELLO."""
        return self.handshake.expect_accept(self.handshake.make_hello(**changes))

    def open_slot(self, slot: int = 0, *, prompt_rows: int = DEFAULT_PROMPT_ROWS, **changes: Any) -> TrackedSlot:
        """Send OPEN for a slot, and then ``prompt_rows`` rows of context. ``changes`` overrides fields of the OPEN."""
        message, key = self.make.open_message(slot, **changes)
        self.wire.send_message(message, key)
        tracked = TrackedSlot(slot, message.session, key.generation, message.support, message.lane)
        tracked.context_start = tracked.context_end = message.context_start
        tracked.start_digest = message.start_digest
        tracked.seed = message.seed
        tracked.choice = message.choice
        tracked.open_generation = key.generation
        self.slots[slot] = tracked
        if prompt_rows:
            self.send_context(slot, prompt_rows)
        return tracked

    def connect_and_open(self, **changes: Any) -> TrackedSlot:
        """Perform the handshake, and open slot 0. ``changes`` goes to `open_slot`."""
        self.connect()
        return self.open_slot(**changes)

    def send_context(self, slot: int = 0, rows: int = 1, **changes: Any) -> None:
        """Send a CONTEXT with the slot's next ``rows`` positions."""
        self.wire.send(self.make.context_frame(slot, rows, **changes))
        self.slots[slot].context_end += rows

    def send_step(self, *items: StepItem) -> bytes:
        frame = self.make.step_frame(*items)
        self.wire.send(frame)
        for item in items:
            self.slots[item.slot].advance(item)
            self.slots[item.slot].reply = None
        return frame

    def run_round(self, slot: int = 0, **changes: Any) -> ValidatedReply:
        """Run a valid round, and return its checked reply. ``changes`` goes to `MessageMaker.step_item`."""
        item = self.make.step_item(slot, **changes)
        self.send_step(item)
        return self.expect_reply(item)

    def send_commit(self, slot: int = 0, accepted: int = 0, **changes: Any) -> bytes:
        """Send a COMMIT for the last reply, and return its frame."""
        tracked = self.slots[slot]
        assert tracked.reply is not None
        last_item = tracked.reply.item
        for index in range(accepted):
            tracked.tokens[last_item.anchor_position + 1 + index] = tracked.reply.tokens[index]
        position = last_item.anchor_position + accepted + 1
        values: dict[str, Any] = {
            "session": tracked.session,
            "accepted_count": accepted,
            "token": self.make.token_at(tracked, position),
            "position": position,
            "prefix_digest": self.make.digest(tracked, position),
        }
        key = changes.pop("key", tracked.key)
        return self.wire.send_message(Commit(**(values | changes)), key)

    def reset_slot(
        self,
        slot: int = 0,
        *,
        prompt_rows: int = DEFAULT_PROMPT_ROWS,
        cause: Cause = Cause.ROUND_TIMED_OUT,
        start_digest: bytes = EMPTY_DIGEST,
    ) -> TrackedSlot:
        """Send RESET with a new generation, and then ``prompt_rows`` rows of context."""
        tracked = self.slots[slot]
        generation = self.make.new_generation()
        self.wire.send_message(Reset(tracked.session, cause, 0, start_digest), Key(slot, generation))
        new_tracked = TrackedSlot(
            slot, tracked.session, generation, tracked.support, tracked.lane, start_digest=start_digest
        )
        new_tracked.seed = tracked.seed
        new_tracked.choice = tracked.choice
        new_tracked.open_generation = tracked.open_generation
        self.slots[slot] = new_tracked
        if prompt_rows:
            self.send_context(slot, prompt_rows)
        return new_tracked

    def cancel_slot(self, slot: int = 0) -> None:
        """Send CANCEL, which suspends the slot until RESET."""
        tracked = self.slots[slot]
        tracked.generation = self.make.new_generation()
        self.wire.send_message(Cancel(tracked.session, Cause.CLIENT_GONE), Key(slot, tracked.generation))

    def close_slot(self, slot: int = 0) -> None:
        """Send CLOSE, which frees the slot."""
        tracked = self.slots.pop(slot)
        generation = self.make.new_generation()
        self.wire.send_message(Close(tracked.session, Cause.FINISHED), Key(slot, generation))

    def open_second_connection(self) -> DrafterHarness:
        """Open a second connection, as another verifier would."""
        link = self._open_link()
        if link is None:
            raise Unsupported("a second connection")
        self.extra_links.append(link)
        return DrafterHarness(link, self.facts)

    # Checking what the drafter does

    def expect_reject(self, hello: Hello, code: ErrorCode) -> Reject:
        """Send ``hello``, and require a REJECT with ``code``."""
        answer = self.handshake.send_hello(hello)
        if not isinstance(answer, Reject):
            raise CaseFailed(f"REJECT {code.name}", "ACCEPT")
        if answer.code is not code:
            raise WrongCode(f"REJECT {code.name}", f"REJECT {answer.code.name}")
        self.handshake.check_echo(hello, answer)
        self.refused = True
        return answer

    def expect_reply(self, item: StepItem) -> ValidatedReply:
        """Receive the reply to ``item``, and check it against every rule for ROW and COMPLETION."""
        (validated_reply,) = self.expect_replies(item)
        return validated_reply

    def expect_replies(self, *items: StepItem) -> list[ValidatedReply]:
        """Receive and check the replies to all ``items``, and return them in that order. Any other frame is a fault."""
        items_by_key = {Key(item.slot, item.generation, item.round): item for item in items}
        frames_by_key: dict[Key, list[tuple[Frame, bytes]]] = {key: [] for key in items_by_key}
        replies_by_key: dict[Key, ValidatedReply] = {}
        while len(replies_by_key) < len(items_by_key):
            frame, raw = self.wire.next_frame("the reply to a STEP")
            key = frame.prefix.key
            if key not in items_by_key or key in replies_by_key or not isinstance(frame.message, Row | Completion):
                raise CaseFailed(
                    f"ROW or COMPLETION of {sorted(map(str, items_by_key))}", describe_frame(frame), actual_frame=raw
                )
            frames_by_key[key].append((frame, raw))
            if isinstance(frame.message, Completion):
                replies_by_key[key] = validate_reply(
                    self.facts, self.handshake.negotiated, self.slots[key.slot], items_by_key[key], frames_by_key[key]
                )
                self.slots[key.slot].reply = replies_by_key[key]
        return [replies_by_key[key] for key in items_by_key]

    def expect_dropped(self, code: ErrorCode, *frames: Buffer) -> None:
        """Send ``frames``, and require that each is counted under ``code`` and gets no answer."""
        old_counters = self.probe.counters()
        self.wire.send(*frames)
        self.probe.expect_silence()
        self._require_counted(code, old_counters, len(frames))

    def _require_counted(self, code: ErrorCode, old_counters: dict[ErrorCode, int], times: int) -> None:
        """Require that the counter of ``code`` has grown by ``times``, and that no other counter has changed."""
        new_counters = self.probe.counters()
        increases = {
            counted_code.name: count - old_counters.get(counted_code, 0)
            for counted_code, count in new_counters.items()
            if count != old_counters.get(counted_code, 0)
        }
        if code.name not in increases and list(increases.values()) == [times]:
            raise WrongCode(f"{times} counted as {code.name}", f"{times} as {next(iter(increases))}")
        expect_equal("counters that grew", {code.name: times}, increases)
        self.refused = True

    def expect_error(self, code: ErrorCode, frame: Buffer, key: Key, scope: Scope = Scope.SLOT) -> None:
        """Send ``frame``, and require that it is counted and answered by ERROR, with at least this scope."""
        old_counters = self.probe.counters()
        self.wire.send(frame)
        self.receive_error(code, key, scope)
        self.probe.expect_silence()
        self._require_counted(code, old_counters, 1)

    def receive_error(self, code: ErrorCode, key: Key, scope: Scope = Scope.SLOT) -> None:
        """Require that the next frame is an ERROR with this code and key, and at least this scope."""
        frame, raw = self.wire.expect(ErrorMessage, f"ERROR {code.name}")
        error = frame.message
        if error.code is not code:
            raise WrongCode(f"ERROR {code.name}", f"ERROR {error.code.name}", actual_frame=raw)
        expect_equal("ERROR key", key, frame.prefix.key, raw)
        if error.scope < scope:
            raise CaseFailed(f"scope {scope.name} or wider", error.scope.name, actual_frame=raw)
        if error.scope > scope:
            self.note_broken_should(f"ERROR {code.name} has scope {error.scope.name} where {scope.name} is enough")
        self.refused = True

    def expect_slot_works(self, slot: int = 0) -> None:
        """Require that the slot still drafts. Its previous round is not committed."""
        self.run_round(slot, accept=None)

    def expect_slot_failed(self, slot: int = 0) -> None:
        """Require that the slot has failed: it drops a STEP, and works again after RESET."""
        self.expect_dropped(ErrorCode.SLOT_NEEDS_RESET, self.make.step_frame(self.make.step_item(slot, accept=None)))
        self.reset_slot(slot)
        self.expect_slot_works(slot)

    def skip_unless(self, condition: bool, what: str) -> None:
        """Skip the case on a testee that does not offer ``what``."""
        if not condition:
            raise Unsupported(what)

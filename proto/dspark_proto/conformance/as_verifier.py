"""The harness in the verifier's place: `DrafterUnderTest` is what a case for a drafter drives.

Helpers do the legal thing and judge the answer by the standard; a case deviates where it wants to. "Nothing came" is
proved by a PING, which must be answered at once and in order, not by waiting. STATS shows under which code a frame was
dropped.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from secrets import token_bytes
from typing import Any

from ..auth import Authentication
from ..bodies import BodyDescriptor, describe
from ..buffers import Buffer
from ..digest import EMPTY_DIGEST, prefix_digest
from ..errors import ProtocolError
from ..facts_file import Facts
from ..frame import Frame, decode_frame, encode_frame
from ..hello import Accept, Challenge, Hello, Reject
from ..limits import AUTH_NONCE_BYTES, NO_COMMIT
from ..messages import (
    STATUS_OK,
    Cancel,
    Close,
    Commit,
    Completion,
    Context,
    ErrorMessage,
    Message,
    Open,
    Ping,
    Pong,
    Reset,
    Row,
    Stats,
    Step,
    StepItem,
)
from ..negotiation import HelloParameters, hello_message
from ..prefix import NO_KEY, Key
from ..registry import (
    DTYPE_BYTES,
    BodyKind,
    Cause,
    Checksum,
    Dtype,
    ErrorCode,
    Lane,
    Scope,
    SupportPolicy,
    WireVersion,
)
from .clock import NS_PER_MS
from .forge import token_bytes_of
from .judging import Reply, SlotBook, judged, same, shown
from .links import Link, joined
from .verdicts import Remarks, Skipped, TimedOut, Unmet, Unsupported, WrongCode

EPOCH = 0x1122334455667788
SESSION = 1000
PROMPT = 4


class Traffic:
    """Frames to and from the testee. ``epoch`` is the harness's own, ``credit_limit`` the testee's latest."""

    def __init__(self, link: Link, facts: Facts) -> None:
        self.link = link
        self.facts = facts
        self.epoch = EPOCH
        self.credit_limit = 0

    def send(self, *frames: Buffer) -> None:
        """Whole frames, in order."""
        self.link.send(*frames)

    def say(self, message: Message, key: Key = NO_KEY, bodies: Sequence[Buffer] = ()) -> bytes:
        """Encode and send; returns the frame."""
        frame = bytes(encode_frame(message, key, bodies))
        self.send(frame)
        return frame

    def next_raw(self, timeout_ms: int | None = None, what: str = "an answer") -> bytes:
        """The next frame as bytes. Raises :class:`TimedOut`."""
        frame = self.link.receive(self.facts.deadline_ms if timeout_ms is None else timeout_ms)
        if frame is None:
            raise TimedOut(f"{what} did not come")
        return frame

    def next(self, what: str = "an answer") -> tuple[Frame, bytes]:
        """The next frame that is not housekeeping."""
        end_ns = self.link.clock.now_ns() + self.facts.deadline_ms * NS_PER_MS
        while self.link.clock.now_ns() <= end_ns:
            raw = self.next_raw(what=what)
            frame = self.decoded(raw)
            if not self.housekeeping(frame.message):
                return frame, raw
        raise TimedOut(f"{what} did not come")

    def housekeeping(self, message: Message) -> bool:
        """Answer a PING, or note the credit of a PONG 0; False for any other message."""
        if isinstance(message, Ping):
            self.say(Pong(self.epoch, message.nonce, 0, 0))
        elif isinstance(message, Pong) and message.nonce == 0:
            self.note_credit(message)
        else:
            return False
        return True

    def expect(self, kind: type[Message], what: str = "") -> tuple[Frame, bytes]:
        """The next frame must be of ``kind``."""
        frame, raw = self.next(what or kind.NAME)
        if not isinstance(frame.message, kind):
            raise Unmet(what or kind.NAME, shown(frame), actual_frame=raw)
        return frame, raw

    def drafted(self) -> bool:
        """Whether the next reply is a proposal; a COMPLETION with an error code is the other answer."""
        frame, raw = self.next("the reply to a STEP")
        if isinstance(frame.message, Completion) and frame.message.status != STATUS_OK:
            return False
        if not isinstance(frame.message, Row):
            raise Unmet("ROW or COMPLETION", shown(frame), actual_frame=raw)
        while not isinstance(frame.message, Completion):
            frame, raw = self.next("COMPLETION")
        return True

    def wait(self, ms: int) -> None:
        """Say nothing for ``ms``; what arrives meanwhile must be housekeeping."""
        if self.link.clock.real and ms > self.facts.max_wait_ms:
            raise Skipped(f"it waits for {ms / 1000:g} s: --max-wait {math.ceil(ms / 1000)} runs it")
        end_ns = self.link.clock.now_ns() + ms * NS_PER_MS
        while (left := (end_ns - self.link.clock.now_ns()) // NS_PER_MS) > 0:
            raw = self.link.receive(left)
            if raw is not None and not isinstance(self.decoded(raw).message, Ping | Pong):
                raise Unmet("no frame", shown(self.decoded(raw)), actual_frame=raw)

    def decoded(self, raw: bytes) -> Frame:
        """The frame, which must be well-formed."""
        try:
            return decode_frame(raw)
        except ProtocolError as error:
            raise Unmet("a well-formed frame", str(error), actual_frame=raw) from None

    def note_credit(self, pong: Pong) -> None:
        """Take the PONG's credit, which must not have shrunk."""
        if pong.credit_limit < self.credit_limit:
            raise Unmet(f"credit that only grows, at least {self.credit_limit}", str(pong.credit_limit))
        self.credit_limit = pong.credit_limit


class Handshake:
    """HELLO and its answers. Each HELLO empties ``slots``."""

    def __init__(self, wire: Traffic, slots: dict[int, SlotBook]) -> None:
        self._wire = wire
        self.facts = wire.facts
        self.slots = slots
        self.serial = 0
        self.accept: Accept | None = None

    def offer(self, **changes: Any) -> Hello:
        """A HELLO that the testee should like; ``changes`` are fields of the message."""
        self.serial += 1
        return replace(hello_message(self.parameters(), self.serial), **changes)

    def parameters(self) -> HelloParameters:
        """What the harness offers."""
        return self.facts.parameters(self._wire.epoch)

    def answer_to(self, hello: Hello | bytes) -> Accept | Reject:
        """Send a HELLO, with a proof where the facts have a secret, and take what comes; every older slot is dead.

        A HELLO that is given as bytes goes out as it is.
        """
        self.slots.clear()
        if self.facts.secret and isinstance(hello, Hello) and not hello.auth:
            return self._proven_answer(replace(hello, auth=token_bytes(AUTH_NONCE_BYTES)))
        self._wire.send(hello if isinstance(hello, bytes) else encode_frame(hello))
        frame, raw = self._wire.next("ACCEPT or REJECT")
        message = frame.message
        if not isinstance(message, Accept | Reject):
            raise Unmet("ACCEPT or REJECT", shown(frame), actual_frame=raw)
        return message

    @property
    def authentication(self) -> Authentication:
        """Of the facts. Skips the case on a testee without a secret."""
        found = self.facts.authentication
        if found is None:
            raise Unsupported("a secret")
        return found

    def challenged(self, hello: Hello) -> bytes:
        """Send a HELLO that asks for a CHALLENGE; returns its nonce."""
        self._wire.send(encode_frame(hello))
        frame, raw = self._wire.expect(Challenge)
        challenge = frame.message
        assert isinstance(challenge, Challenge)
        same("CHALLENGE echo", (hello.epoch, hello.serial), (challenge.verifier_epoch, challenge.serial), raw)
        return challenge.nonce

    def _proven_answer(self, hello: Hello) -> Accept | Reject:
        """The whole of SPEC.md 6.1, the drafter's proof checked."""
        nonce = self.challenged(hello)
        answer = self.answer_to(bytes(encode_frame(self.authentication.proven(hello, nonce))))
        if isinstance(answer, Accept) and not self.authentication.drafter_is_genuine(answer, hello, nonce):
            raise Unmet("the drafter's proof in ACCEPT", answer.auth.hex() or "no proof")
        return answer

    def greet(self, hello: Hello) -> Accept:
        """Connect with this HELLO."""
        answer = self.answer_to(hello)
        if not isinstance(answer, Accept):
            raise Unmet("ACCEPT", f"REJECT {answer.code.name} for {answer.field or 'no field'}")
        self.check_echo(hello, answer)
        self.accept = answer
        self._wire.credit_limit = answer.context_credit_rows
        return answer

    @staticmethod
    def check_echo(hello: Hello, answer: Accept | Reject) -> None:
        """The answer names its HELLO."""
        if (answer.verifier_epoch, answer.serial) != (hello.epoch, hello.serial):
            raise Unmet(f"the HELLO's epoch and serial {hello.serial}", f"{answer.verifier_epoch}, {answer.serial}")

    @property
    def terms(self) -> Accept:
        """Of the connection."""
        assert self.accept is not None, "say HELLO first"
        return self.accept


class MessageMaker:
    """Legal messages for the slots as they stand, for a case to send or to spoil. Sends nothing."""

    def __init__(self, handshake: Handshake, slots: dict[int, SlotBook]) -> None:
        self._handshake = handshake
        self.facts = handshake.facts
        self.slots = slots
        self.generation = 0
        self._sessions = SESSION

    def new_generation(self) -> int:
        """A generation above every earlier one."""
        self.generation += 1
        return self.generation

    def open_message(self, slot: int = 0, **changes: Any) -> tuple[Open, Key]:
        """An OPEN in the ratio lane with a fresh session and generation."""
        self.generation += 1
        self._sessions += 1
        tokens_only = self._handshake.terms.wire_version == WireVersion.V1_0
        lanes = 1 << (Lane.GREEDY - 1) if tokens_only else self.facts.compatibility.lanes
        lane = changes.pop("lane", None) or next(lane for lane in Lane if lanes & 1 << (lane - 1))
        most = SupportPolicy.K1 if tokens_only else self._handshake.terms.max_support
        values: dict[str, Any] = {
            "session": self._sessions,
            "seed": 2**64 - 5,
            "draft_temperature_micro": 1_000_000 if lane is Lane.RATIO else 0,
            "support": max(policy for policy in SupportPolicy if 0 < policy <= most),
            "lane": lane,
            "choice": 0,
            "context_start": 0,
            "start_digest": bytes(8),
            "processor_version": 0,
            "grammar_version": 0,
            "stop_version": 0,
        }
        return Open(**(values | changes)), Key(slot, self.generation)

    def token_at(self, book: SlotBook, position: int) -> int:
        """The token at ``position``, invented where nothing was decided."""
        return book.tokens.setdefault(position, (3 + 7 * position) % min(97, self.facts.compatibility.vocab_size))

    def digest(self, book: SlotBook, end: int) -> bytes:
        """Of every position before ``end``."""
        return prefix_digest([self.token_at(book, p) for p in range(book.start, end)], book.start_digest)

    def taps(self, rows: int, fill: int = 1) -> bytes:
        """Raw tap rows: small, finite numbers. For a drafter without taps, token ids of the value ``fill``."""
        if not self.facts.compatibility.reads_taps:
            return token_bytes_of([fill] * rows)
        return bytes([fill]) * (rows * self._handshake.terms.tap_row_bytes)

    def _token_ids(self, book: SlotBook, rows: int) -> bytes:
        return token_bytes_of([self.token_at(book, book.end + row) for row in range(rows)])

    def _body(self, book: SlotBook, rows: int, fill: int) -> bytes:
        """What the drafter reads of the next ``rows`` positions: their taps, or their token ids."""
        return self.taps(rows, fill) if self.facts.compatibility.reads_taps else self._token_ids(book, rows)

    def context_frame(self, slot: int, rows: int, *, tokens: bool = True, fill: int = 1, **changes: Any) -> bytes:
        """A CONTEXT that continues the slot's context; the book is not touched."""
        book = self.slots[slot]
        bodies: list[bytes] = [self._body(book, rows, fill)]
        descriptors = [self.describe_taps(bodies[0], rows)]
        if (tokens and self.facts.compatibility.reads_taps) or self.facts.compatibility.reads_final_norm:
            bodies.append(self._token_ids(book, rows))
            descriptors.append(self._describe_tokens(bodies[1], rows))
        values: dict[str, Any] = {
            "session": book.session,
            "first_position": book.end,
            "rows": rows,
            "bodies": tuple(descriptors),
        }
        key = changes.pop("key", Key(slot, book.generation))
        return bytes(encode_frame(Context(**(values | changes)), key, bodies))

    def _describe_tokens(self, ids: Buffer, rows: int, checksum: Checksum | None = None) -> BodyDescriptor:
        return describe(BodyKind.TOKENS, Dtype.INT32, rows, 1, ids, checksum or self._handshake.terms.checksum_kind)

    def describe_taps(self, taps: Buffer, rows: int, checksum: Checksum | None = None) -> Any:
        """Descriptor of a TAPS body, or of the TOKENS that stand in its place."""
        if not self.facts.compatibility.reads_taps:
            return self._describe_tokens(taps, rows, checksum)
        dtype = self.facts.compatibility.tap_dtype
        entries = self._handshake.terms.tap_row_bytes // DTYPE_BYTES[dtype]
        return describe(BodyKind.TAPS, dtype, rows, entries, taps, checksum or self._handshake.terms.checksum_kind)

    def item(self, slot: int = 0, *, accept: int | None = 0, fill: int = 1, **changes: Any) -> StepItem:
        """The next STEP item of a slot. ``accept``: how many drafts of the last reply to commit, None for no commit.

        Its body is in ``taps`` also where that is token ids, so that one case serves both kinds of drafter.
        """
        book = self.slots[slot]
        accepted, token, rows = NO_COMMIT, 0, 1
        if book.reply is not None and accept is not None:
            last = book.reply.item
            accepted = min(accept, last.depth)
            for index in range(accepted):
                book.tokens[last.anchor_position + 1 + index] = book.reply.tokens[index]
            token = self.token_at(book, last.anchor_position + 1 + accepted)
            rows = accepted + 1
        rows = changes.pop("tap_rows", rows)
        anchor = book.end + rows
        values: dict[str, Any] = {
            "session": book.session,
            "slot": slot,
            "generation": book.generation,
            "round": book.round + 1,
            "anchor_token": self.token_at(book, anchor),
            "anchor_position": anchor,
            "prefix_digest": self.digest(book, anchor),
            "depth": self._handshake.terms.max_depth,
            "lane": book.lane,
            "accepted_count": accepted,
            "commit_token": token,
            "tap_first": book.end,
            "tap_rows": rows,
            "taps": self._body(book, rows, fill),
            "token_ids": self._token_ids(book, rows) if self.facts.compatibility.reads_final_norm else b"",
        }
        return StepItem(**(values | changes))

    def step_frame(self, *items: StepItem) -> bytes:
        """The STEP of these items; the books are not touched."""
        bodies, described = [], []
        for item in (item for item in items if item.tap_rows):
            bodies.append(item.taps)
            described.append(self.describe_taps(item.taps, item.tap_rows))
            if self.facts.compatibility.reads_final_norm:
                bodies.append(item.token_ids)
                described.append(self._describe_tokens(item.token_ids, item.tap_rows))
        key = Key(items[0].slot, items[0].generation, items[0].round) if len(items) == 1 else NO_KEY
        return bytes(encode_frame(Step(items, tuple(described)), key, bodies))


class Probe:
    """Looks into the testee with PING and STATS."""

    def __init__(self, wire: Traffic, handshake: Handshake) -> None:
        self._wire = wire
        self._handshake = handshake
        self.link, self.facts = wire.link, wire.facts
        self._nonce = 1000

    def barrier(self) -> list[tuple[Frame, bytes]]:
        """PING, and everything that came before its PONG, credit updates left out."""
        self._nonce += 1
        self._wire.say(Ping(self._wire.epoch, self._nonce))
        before: list[tuple[Frame, bytes]] = []
        while True:
            frame, raw = self._wire.next("a PONG")
            message = frame.message
            if isinstance(message, Pong):
                same("PONG nonce", self._nonce, message.nonce, raw)
                same("PONG epoch", self._handshake.terms.epoch, message.epoch, raw)
                self._wire.note_credit(message)
                return before + self._stragglers()
            before.append((frame, raw))

    def _stragglers(self) -> list[tuple[Frame, bytes]]:
        """Frames that a testee with work in the background may still send."""
        late: list[tuple[Frame, bytes]] = []
        if not self.facts.quiet_ms:
            return late
        end_ns = self.link.clock.now_ns() + self.facts.quiet_ms * NS_PER_MS
        while (raw := self.link.receive(max(0, end_ns - self.link.clock.now_ns()) // NS_PER_MS)) is not None:
            frame = self._wire.decoded(raw)
            if not self._wire.housekeeping(frame.message):
                late.append((frame, raw))
                end_ns = self.link.clock.now_ns() + self.facts.quiet_ms * NS_PER_MS
        return late

    def stay_silent(self, heartbeats: int) -> None:
        """Say nothing for so many of the agreed intervals."""
        self._wire.wait(heartbeats * self._handshake.terms.heartbeat_ms)

    def silence(self) -> None:
        """The testee must have sent nothing."""
        for frame, raw in self.barrier():
            raise Unmet("no frame", shown(frame), actual_frame=raw)

    def stats(self) -> Stats:
        """What the testee holds."""
        self._wire.say(Stats(self._wire.epoch))
        frame, raw = self._wire.expect(Stats, "a STATS report")
        report = frame.message
        assert isinstance(report, Stats)
        same("STATS epoch", self._handshake.terms.epoch, report.epoch, raw)
        same("STATS is report", 1, report.is_report, raw)
        return report

    def is_disconnected(self) -> None:
        """A PING must get no PONG before the answer to the next HELLO. Ends with a new, empty connection."""
        refused = self._handshake.offer(auth=b"x")
        self._wire.send(encode_frame(Ping(self._wire.epoch, 5)), encode_frame(refused))
        frame, raw = self._wire.next("REJECT")
        if isinstance(frame.message, ErrorMessage):
            frame, raw = self._wire.next("REJECT")
        if not isinstance(frame.message, Reject):
            raise Unmet("no answer to PING but ERROR", shown(frame), actual_frame=raw)
        self._handshake.greet(self._handshake.offer())
        self.holds_nothing()

    def holds_nothing(self) -> None:
        """STATS must show no slot, round, reply or credit."""
        report = self.stats()
        held = (report.slots_open, report.rounds_unresolved, report.replies_cached, report.credit_outstanding_rows)
        same("slots, rounds, replies and credit held", (0, 0, 0, 0), held)

    def counters(self) -> dict[ErrorCode, int]:
        """Drops and refusals by code."""
        return {counter.code: counter.count for counter in self.stats().counters}


class DrafterUnderTest(Remarks):
    """Whole legal steps and verdicts; a case that deviates uses ``wire``, ``handshake``, ``make`` and ``probe``."""

    def __init__(self, link: Link, facts: Facts, another: Callable[[], Link | None] = lambda: None) -> None:
        self.link = link
        self.facts = facts
        self.opened: list[Link] = []
        self._another = another
        self.slots: dict[int, SlotBook] = {}
        self.wire = Traffic(link, facts)
        self.handshake = Handshake(self.wire, self.slots)
        self.make = MessageMaker(self.handshake, self.slots)
        self.probe = Probe(self.wire, self.handshake)

    @property
    def terms(self) -> Accept:
        """Of the connection."""
        return self.handshake.terms

    # Legal steps

    def hello(self, **changes: Any) -> Accept:
        """Connect."""
        return self.handshake.greet(self.handshake.offer(**changes))

    def open(self, slot: int = 0, *, prompt: int = PROMPT, **changes: Any) -> SlotBook:
        """OPEN a slot and give it ``prompt`` rows of context."""
        message, key = self.make.open_message(slot, **changes)
        self.wire.say(message, key)
        book = SlotBook(slot, message.session, key.generation, message.support, message.lane)
        book.start = book.end = message.context_start
        book.start_digest = message.start_digest
        book.seed, book.choice, book.opened = message.seed, message.choice, key.generation
        self.slots[slot] = book
        if prompt:
            self.context(slot, prompt)
        return book

    def context(self, slot: int = 0, rows: int = 1, **changes: Any) -> None:
        """Send CONTEXT."""
        self.wire.send(self.make.context_frame(slot, rows, **changes))
        self.slots[slot].end += rows

    def step(self, *items: StepItem) -> bytes:
        """Send a STEP and book it."""
        frame = self.make.step_frame(*items)
        self.wire.send(frame)
        for item in items:
            book = self.slots[item.slot]
            book.round, book.end, book.reply = item.round, item.anchor_position, None
        return frame

    def round(self, slot: int = 0, **changes: Any) -> Reply:
        """A whole legal round."""
        item = self.make.item(slot, **changes)
        self.step(item)
        return self.reply(item)

    def commit(self, slot: int = 0, accepted: int = 0, **changes: Any) -> bytes:
        """Commit the last reply by message; returns the frame."""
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
        fresh = SlotBook(slot, book.session, generation, book.support, book.lane, start_digest=start_digest)
        fresh.seed, fresh.choice, fresh.opened = book.seed, book.choice, book.opened
        self.slots[slot] = fresh
        if prompt:
            self.context(slot, prompt)
        return fresh

    def cancel(self, slot: int = 0) -> None:
        """CANCEL."""
        book = self.slots[slot]
        book.generation = self.make.new_generation()
        self.wire.say(Cancel(book.session, Cause.CLIENT_GONE), Key(slot, book.generation))

    def close(self, slot: int = 0) -> None:
        """CLOSE a session."""
        book = self.slots.pop(slot)
        generation = self.make.new_generation()
        self.wire.say(Close(book.session, Cause.FINISHED), Key(slot, generation))

    def second(self) -> DrafterUnderTest:
        """Another verifier beside this one."""
        link = self._another()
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

    def reply(self, item: StepItem) -> Reply:
        """The reply to ``item``, every rule of ROW and COMPLETION checked."""
        (found,) = self.replies(item)
        return found

    def replies(self, *items: StepItem) -> list[Reply]:
        """The replies to all ``items``, in the order of the items; other frames are a fault."""
        wanted = {Key(item.slot, item.generation, item.round): item for item in items}
        rows: dict[Key, list[tuple[Frame, bytes]]] = {key: [] for key in wanted}
        done: dict[Key, Reply] = {}
        while len(done) < len(wanted):
            frame, raw = self.wire.next("the reply to a STEP")
            key = frame.prefix.key
            if key not in wanted or key in done or not isinstance(frame.message, Row | Completion):
                raise Unmet(f"ROW or COMPLETION of {sorted(map(str, wanted))}", shown(frame), actual_frame=raw)
            rows[key].append((frame, raw))
            if isinstance(frame.message, Completion):
                done[key] = judged(self.facts, self.handshake.terms, self.slots[key.slot], wanted[key], rows[key])
                self.slots[key.slot].reply = done[key]
        return [done[key] for key in wanted]

    def drops(self, code: ErrorCode, *frames: Buffer) -> None:
        """``frames`` must be dropped: counted under ``code``, answered by nothing."""
        before = self.probe.counters()
        self.wire.send(*frames)
        self.probe.silence()
        self._counted(code, before, len(frames))

    def _counted(self, code: ErrorCode, before: dict[ErrorCode, int], times: int) -> None:
        after = self.probe.counters()
        grown = {c.name: n - before.get(c, 0) for c, n in after.items() if n != before.get(c, 0)}
        if len(grown) == 1 and grown.get(code.name) is None and set(grown.values()) == {times}:
            raise WrongCode(f"{times} counted as {code.name}", f"{times} as {next(iter(grown))}")
        same("counters that grew", {code.name: times}, grown)
        self.refused = True

    def refuses(self, code: ErrorCode, frame: Buffer, key: Key, scope: Scope = Scope.SLOT) -> None:
        """``frame`` must be answered by ERROR with that code, key and at least that scope, and counted."""
        before = self.probe.counters()
        self.wire.send(frame)
        self.told(code, key, scope)
        self.probe.silence()
        self._counted(code, before, 1)

    def told(self, code: ErrorCode, key: Key, scope: Scope = Scope.SLOT) -> None:
        """The next frame must be this ERROR."""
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
        """The slot still drafts; its last round is not committed."""
        self.round(slot, accept=None)

    def is_dead(self, slot: int = 0) -> None:
        """The slot's generation must be dead: a STEP is dropped until RESET, which revives it."""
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

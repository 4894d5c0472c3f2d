"""Conformance cases for a drafter's connection as a whole. Spec: SPEC.md 8, 12, 14.

Family LIV covers PING, STATS and ERROR, TMO the timeout of a silent verifier, and TRN the transport, which must keep
connections apart. An *epoch* identifies a process, and an ERROR's *scope* says how much it ends.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`. `t.drops` requires that a frame is counted and ignored, and `t.alive` that the open slot still drafts.
"""

from functools import partial

from ...frame import encode_frame
from ...messages import ErrorMessage, Ping, Pong, Stats
from ...registry import ErrorCode, Scope
from ..as_verifier import DrafterUnderTest
from ..forge import patched, raw_frame
from ..judging import SlotBook
from ..record import CaseFamily, Level, Role
from ..verdicts import Unmet

LIV = CaseFamily("LIV", Role.DRAFTER)
TMO = CaseFamily("TMO", Role.DRAFTER)
TRN = CaseFamily("TRN", Role.DRAFTER)
E = ErrorCode
FAST_MS = 5
"""A short heartbeat interval, so that a timeout of 60 intervals passes quickly."""


def _echoes_nonce(nonce: int, t: DrafterUnderTest) -> None:
    t.hello()
    t.wire.say(Ping(t.wire.epoch, nonce))
    frame, raw = t.wire.expect(Pong)
    pong = frame.message
    assert isinstance(pong, Pong)
    if (pong.nonce, pong.epoch) != (nonce, t.terms.epoch):
        raise Unmet(f"nonce {nonce} of epoch {t.terms.epoch}", f"{pong.nonce}, {pong.epoch}", actual_frame=raw)


for _number, _value in ((1, 1), (2, 2**32), (3, 2**64 - 1)):
    LIV.add(
        _number,
        f"PING {_value} is answered with its nonce",
        "REQ-PNG-1",
        "a nonce that is cut, or counted",
        partial(_echoes_nonce, _value),
    )


@LIV.case(4, "50 PINGs are answered in order", "REQ-PNG-1", bug="answers that are merged or reordered")
def many(t: DrafterUnderTest) -> None:
    t.hello()
    t.wire.send(*[encode_frame(Ping(t.wire.epoch, nonce)) for nonce in range(1, 51)])
    nonces = []
    for _ in range(50):
        message = t.wire.expect(Pong)[0].message
        nonces.append(getattr(message, "nonce", 0))
    if nonces != list(range(1, 51)):
        raise Unmet("nonces 1 to 50", str(nonces))


@LIV.case(5, "PING, PONG and STATS of another epoch", "REQ-EPO-1", bug="messages of another process")
def other_epoch(t: DrafterUnderTest) -> None:
    t.hello()
    wrong_epoch = t.wire.epoch ^ 1
    t.drops(
        E.WRONG_EPOCH,
        encode_frame(Ping(wrong_epoch, 1)),
        encode_frame(Pong(wrong_epoch, 1, 0, 0)),
        encode_frame(Stats(wrong_epoch)),
    )


@LIV.case(6, "PING while drafting", "REQ-PNG-1", bug="a heartbeat that waits for the model")
def during(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    item = t.make.item()
    t.wire.send(t.make.step_frame(item), encode_frame(Ping(t.wire.epoch, 4711)))
    t.slots[0].round = item.round
    t.slots[0].end = item.anchor_position
    pongs = 0
    reply_frames: list[bytes] = []
    while not pongs or len(reply_frames) < 2:
        frame, raw = t.wire.next("a PONG and the reply")
        if isinstance(frame.message, Pong):
            pongs += 1
        reply_frames += [raw] if frame.message.NAME in ("ROW", "COMPLETION") else []


@LIV.case(7, "an unsolicited PONG is no news", "REQ-PNG-1", bug="an answer to an answer")
def pong(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.wire.say(Pong(t.wire.epoch, 77, 1000, 2**64 - 1))
    t.probe.silence()
    t.alive()


@LIV.case(8, "STATS shows what is held", "REQ-STA-1", bug="a report that does not count")
def stats(t: DrafterUnderTest) -> None:
    t.hello()
    t.probe.holds_nothing()
    for slot in range(min(2, t.terms.max_slots)):
        t.open(slot)
        t.round(slot)
        report = t.probe.stats()
        if (report.slots_open, report.replies_cached) != (slot + 1, slot + 1):
            raise Unmet(f"{slot + 1} slots and replies", f"{report.slots_open}, {report.replies_cached}")
    for slot in range(min(2, t.terms.max_slots)):
        t.close(slot)
    t.probe.holds_nothing()


@LIV.case(9, "a STATS report from a verifier", "REQ-STA-1", bug="a report that is answered with a report")
def report(t: DrafterUnderTest) -> None:
    t.hello()
    t.drops(E.UNEXPECTED_MESSAGE, encode_frame(Stats(t.wire.epoch, is_report=1)))


@LIV.case(10, "every refusal is counted", "REQ-ERR-1", bug="faults that leave no trace")
def counted(t: DrafterUnderTest) -> None:
    t.hello()
    ping = bytes(encode_frame(Ping(t.wire.epoch, 1)))
    for times in (1, 3):
        t.drops(E.RESERVED_NOT_ZERO, *[patched(ping, "flags", 1)] * times)
        t.drops(E.UNKNOWN_TYPE, *[patched(ping, "type", 200)] * times)


def _does_not_answer_error(scope: Scope, t: DrafterUnderTest) -> None:
    """Require that a verifier's ERROR of this scope gets no answer."""
    t.hello()
    t.open()
    t.wire.say(ErrorMessage(E.BAD_BODY_CHECKSUM, scope, t.slots[0].session, "ROW"), t.slots[0].key)
    for frame, raw in t.probe.barrier():
        raise Unmet("no answer to ERROR", frame.message.NAME, actual_frame=raw)


for _number, _scope in enumerate((Scope.FRAME, Scope.ROUND, Scope.SLOT, Scope.SESSION), 11):
    LIV.add(
        _number,
        f"ERROR of scope {_scope.name} is not answered with ERROR",
        "REQ-ERR-3",
        "two peers that refuse each other's refusals",
        partial(_does_not_answer_error, _scope),
    )


@LIV.case(
    15, "malformed ERROR is not answered with ERROR", "REQ-ERR-3", bug="two peers that refuse each other's refusals"
)
def bad_error(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.wire.send(raw_frame(35, b"\xc1", t.slots[0].key), raw_frame(35, b"\x90", t.slots[0].key))  # 35 is ERROR
    for frame, raw in t.probe.barrier():
        raise Unmet("no answer to ERROR", frame.message.NAME, actual_frame=raw)
    t.alive()


@TMO.case(1, "a verifier that is silent for 60 heartbeats loses its slots", "REQ-PNG-2", bug="leases of the dead")
def silent(t: DrafterUnderTest) -> None:
    t.hello(heartbeat_ms=t.paced(FAST_MS))
    t.open()
    t.round()
    t.probe.stay_silent(90)
    t.wire.send(encode_frame(Ping(t.wire.epoch, 1)))
    answer = t.wire.next()[0].message
    if not isinstance(answer, ErrorMessage) or answer.code is not E.HELLO_REQUIRED:
        raise Unmet("ERROR HELLO_REQUIRED", answer.NAME)
    t.hello()
    t.probe.holds_nothing()


@TMO.case(
    2, "a verifier that is silent for 20 heartbeats keeps them", "REQ-PNG-2", bug="a verifier that is busy and punished"
)
def busy(t: DrafterUnderTest) -> None:
    t.hello(heartbeat_ms=t.paced(FAST_MS) * 10)
    t.open()
    t.round()
    t.probe.stay_silent(20)
    t.round()


@TMO.case(3, "any frame counts as life", "REQ-PNG-2", bug="life that is inferred from PING only", level=Level.SHOULD)
def any_frame(t: DrafterUnderTest) -> None:
    t.hello(heartbeat_ms=t.paced(FAST_MS))
    t.open()
    for _ in range(4):
        t.probe.stay_silent(30)
        t.probe.stats()
    t.round()


@TRN.case(1, "two connections do not share slots", "REQ-ROL-1", bug="one verifier that ends another one's rounds")
def two_peers(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.round()
    second_verifier = t.second()
    second_verifier.wire.epoch ^= 0xFF
    second_verifier.hello()
    second_verifier.probe.holds_nothing()
    second_verifier.open()
    second_verifier.round()
    second_verifier.close()
    t.round(accept=2)
    if t.probe.stats().slots_open != 1:
        raise Unmet("the first verifier's slot", f"{t.probe.stats().slots_open} slots")


@TRN.case(
    2, "junk on one connection does not hurt another", "REQ-ERR-5", bug="one verifier that ends another one's rounds"
)
def junk(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    second_verifier = t.second()
    second_verifier.wire.send(b"", b"junk", bytes(48), bytes(4096))
    second_verifier.hello()
    t.round()


@TRN.case(
    3, "a verifier that comes back starts afresh", "REQ-ZMQ-2", bug="state that is kept by name instead of connection"
)
def comes_back(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.round()
    second_verifier = t.second()
    second_verifier.hello()
    second_verifier.probe.holds_nothing()
    second_verifier.open()
    second_verifier.round()
    second_verifier.close()
    t.round()


@TRN.case(4, "HELLO, OPEN, CONTEXT and STEP in one piece", "REQ-TRN-1", bug="one frame for each read")
def in_one_piece(t: DrafterUnderTest) -> None:
    t.hello()
    message, key = t.make.open_message()
    book = SlotBook(0, message.session, key.generation, message.support, message.lane)
    t.slots[0] = book
    contexts = []
    for _ in range(4):
        contexts.append(t.make.context_frame(0, 1))
        book.end += 1
    item = t.make.item()
    t.wire.send(encode_frame(message, key), *contexts, t.make.step_frame(item))
    book.round = item.round
    book.end = item.anchor_position
    t.reply(item)


@TRN.case(5, "40 rounds in order", "REQ-TRN-1", bug="frames that overtake one another")
def long_run(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    for number in range(40):
        t.round(accept=number % 3)


@TRN.case(6, "a frame of several megabytes of junk", "REQ-ERR-5", bug="a size that ends the reader")
def big(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.drops(E.BAD_MAGIC, b"J" * (2**21))
    t.alive()

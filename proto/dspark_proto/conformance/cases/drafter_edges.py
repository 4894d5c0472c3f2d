"""Conformance cases for a drafter's edge cases: frames to which two rules could apply, and extreme numbers.

A frame's *key* is its slot, the slot's *generation*, which rises with each reset, and its round. An *epoch* identifies
a process. The families are CTX (context), GEN (generations), HEL (handshake), LIV (liveness), OPN (OPEN), STP (STEP)
and VER (versions). Spec: SPEC.md 6 to 8, 11, 12, 16.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`. `t.drops` requires that a frame is counted and ignored, and `t.refuses` that it gets an ERROR.
"""

from functools import partial
from typing import Any

from ...canonical import encode_canonical
from ...frame import encode_frame
from ...limits import GENERATION_MAX
from ...messages import ErrorMessage, Ping, Pong, Reset, Stats
from ...negotiation import hello_message
from ...prefix import NO_KEY, Key
from ...registry import Cause, ErrorCode, Lane, MessageType, Scope, SupportPolicy, WireVersion
from ..as_verifier import DrafterUnderTest
from ..forge import NEWER_TYPE, control_of, flipped, raw_frame, with_control
from ..judging import same, shown
from ..record import CaseFamily, Role
from ..repairs import with_key
from ..verdicts import Unmet

CTX, GEN, HEL, LIV, OPN, STP, VER = (
    CaseFamily(name, Role.DRAFTER) for name in ("CTX", "GEN", "HEL", "LIV", "OPN", "STP", "VER")
)
E = ErrorCode


@HEL.case(
    72, "a HELLO that cannot be decoded ends nothing", "REQ-HEL-17", bug="slots that are freed by the prefix alone"
)
def undecodable_hello(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    hello = encode_frame(t.handshake.offer())
    t.drops(E.BAD_CONTROL_CRC, flipped(hello, 60))
    t.drops(E.NONCANONICAL, with_control(hello, control_of(hello) + b"\x00"))
    t.drops(E.BAD_FIELD, with_control(hello, b"\x90"))
    t.round()


@HEL.case(
    73, "a wrong hash on a live connection gets REJECT", "REQ-HEL-1", bug="BAD_FIELD that is always told by ERROR"
)
def wrong_hash_later(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.rejected(t.handshake.offer(compat_hash=bytes(32)), E.BAD_FIELD)
    t.probe.is_disconnected()


@LIV.case(16, "counters go on over a HELLO", "REQ-STA-2", bug="faults that a reconnect hides")
def counters_stay(t: DrafterUnderTest) -> None:
    t.hello()
    t.drops(E.WRONG_EPOCH, encode_frame(Ping(t.wire.epoch ^ 1, 1)))
    old_counters = t.probe.counters()
    t.hello()
    same("count of WRONG_EPOCH", old_counters.get(E.WRONG_EPOCH, 1), t.probe.counters().get(E.WRONG_EPOCH, 0))


@LIV.case(
    17, "a verifier's ERROR is counted under its code and ends nothing", "REQ-ERR-4", bug="obeying an ERROR's scope"
)
def error_counted(t: DrafterUnderTest) -> None:
    t.hello()
    book = t.open()
    for scope in Scope:
        error = ErrorMessage(E.BAD_ROW_CRC, scope, book.session, "ROW")
        t.drops(E.BAD_ROW_CRC, *(encode_frame(error, key) for key in (book.key, Key(0, book.generation + 1), NO_KEY)))
    t.round()


@LIV.case(18, "PING 0 is answered like any other", "REQ-PNG-1", bug="a refusal of nonce 0")
def nonce_zero(t: DrafterUnderTest) -> None:
    """Send STATS after the PING, so that a missing PONG shows without a wait."""
    t.hello()
    t.wire.send(encode_frame(Ping(t.wire.epoch, 0)), encode_frame(Stats(t.wire.epoch)))
    nonces = []
    while not isinstance(message := t.wire.decoded(t.wire.next_raw()).message, Stats):
        nonces += [message.nonce] if isinstance(message, Pong) else []
    if 0 not in nonces:
        raise Unmet("a PONG with nonce 0", "none")
    same("counters", (), message.counters)


@GEN.case(21, "OPEN of generation 0 is stale", "REQ-GEN-1", bug="a slot that begins below generation 0")
def generation_zero(t: DrafterUnderTest) -> None:
    t.hello()
    t.drops(E.STALE_GENERATION, encode_frame(t.make.open_message()[0], Key(0, 0)))
    t.probe.holds_nothing()


@GEN.case(22, "each slot has its own generations", "REQ-GEN-1", bug="one highest generation for all slots")
def generations_by_slot(t: DrafterUnderTest) -> None:
    t.hello()
    t.require(t.terms.max_slots > 1, "two slots")
    for slot, last_generation in ((0, 100), (1, 0)):
        t.make.generation = last_generation
        t.open(slot)
    t.make.generation = 200
    same("open slots", 2, t.probe.stats().slots_open)
    t.round(1)


@GEN.case(23, "generations are forgotten at HELLO", "REQ-GEN-1", bug="a restarted verifier that is stale for ever")
def generations_forgotten(t: DrafterUnderTest) -> None:
    for last_generation in (100, 0):
        t.wire.epoch += 1
        t.hello()
        t.make.generation = last_generation
        t.open()
        same("open slots", 1, t.probe.stats().slots_open)
        t.round()


@GEN.case(
    24, "RESET to generation 2^63 leaves the slot as it was", "REQ-GEN-1", bug="a signed generation that looks stale"
)
def generation_exhausted(t: DrafterUnderTest) -> None:
    t.hello()
    book = t.open()
    key = Key(0, GENERATION_MAX + 1)
    t.refuses(E.GENERATION_EXHAUSTED, encode_frame(Reset(book.session, Cause.PREEMPTED), key), key)
    t.round()


def _send_faulty_open_for_busy_slot(t: DrafterUnderTest, code: ErrorCode, **fault: Any) -> None:
    """Send a faulty OPEN for an occupied slot. The ERROR should name the fault, and the slot must keep working."""
    t.open()
    message, key = t.make.open_message(**fault)
    t.wire.say(message, key)
    frame, raw = t.wire.expect(ErrorMessage, f"ERROR {code.name}")
    assert isinstance(frame.message, ErrorMessage)
    if frame.message.code is E.SLOT_BUSY:
        t.tolerate(f"SLOT_BUSY is told where {code.name} comes first")
    elif frame.message.code is not code:
        raise Unmet(f"ERROR {code.name}", shown(frame), actual_frame=raw)
    same("ERROR key", key, frame.prefix.key, raw)
    t.round()


@OPN.case(21, "OPEN of a live slot with a wrong lane", "REQ-OPN-7", bug="a refused OPEN that fails the slot's owner")
def busy_and_lane(t: DrafterUnderTest) -> None:
    unused_lanes = [lane for lane in Lane if not t.facts.compatibility.lanes >> (lane - 1) & 1]
    t.require(bool(unused_lanes) or t.facts.version_1, "a connection on which a lane is not in use")
    t.handshake.greet(hello_message(t.handshake.parameters(), 0, None if unused_lanes else WireVersion.V1_0))
    _send_faulty_open_for_busy_slot(t, E.LANE_MISMATCH, lane=unused_lanes[0] if unused_lanes else Lane.MATCH)


@OPN.case(22, "OPEN of a live slot with a wrong support", "REQ-OPN-7", bug="a refused OPEN that fails the slot's owner")
def busy_and_support(t: DrafterUnderTest) -> None:
    t.hello()
    _send_faulty_open_for_busy_slot(t, E.SUPPORT_OUT_OF_RANGE, support=SupportPolicy.K256)


def _open_two_slots(t: DrafterUnderTest) -> None:
    t.hello()
    t.require(t.terms.max_slots > 1, "two slots")
    t.open(0)
    t.open(1)


@STP.case(42, "one slot twice drops the whole STEP", "REQ-STP-11", bug="a second item that is taken for a faulty one")
def slot_twice(t: DrafterUnderTest) -> None:
    _open_two_slots(t)
    items = [t.make.item(slot, tap_rows=0, round=number).values() for slot, number in ((1, 1), (0, 1), (0, 2))]
    t.drops(E.BAD_FIELD, raw_frame(MessageType.STEP, encode_canonical([[*items], []])))
    t.round(0)
    t.round(1)


@STP.case(43, "round 0 is a round like any other", "REQ-STP-3", bug="0 that stands for no round yet")
def round_zero(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    first = t.round(round=0)
    t.step(first.item)
    t.same_bytes(first.frames, t.reply(first.item).frames)
    t.round(accept=1)
    t.drops(E.STALE_ROUND, t.make.step_frame(t.make.item(accept=None, round=0)))


@STP.case(44, "several items under a key", "REQ-STP-2", bug="a batch whose prefix is not looked at")
def keyed_batch(t: DrafterUnderTest) -> None:
    _open_two_slots(t)
    key = Key(0, t.slots[0].generation, 1)
    t.refuses(E.BAD_FIELD, with_key(t.make.step_frame(t.make.item(0), t.make.item(1)), key), key)
    t.round(1)
    t.is_dead(0)


def _refused_rows_return_credit(code: ErrorCode, t: DrafterUnderTest) -> None:
    """Require that the rows of a CONTEXT which is refused with ``code`` are returned as flow-control credit."""
    credit_rows = t.hello(context_credit_rows=8).context_credit_rows
    book = t.open(prompt=0)
    if code is E.CREDIT_EXCEEDED:
        rows = credit_rows + 1
        t.refuses(code, t.make.context_frame(0, rows), book.key)
    else:
        rows = credit_rows
        t.cancel()
        t.drops(code, t.make.context_frame(0, rows))
    same("credit limit in the next PONG", credit_rows + rows, t.wire.credit_limit)
    t.is_dead()


for _number, _code in ((15, E.CREDIT_EXCEEDED), (16, E.SLOT_NEEDS_RESET)):
    CTX.add(
        _number,
        f"rows refused with {_code.name} count as taken in",
        "REQ-CTX-6",
        "two sides that count apart",
        partial(_refused_rows_return_credit, _code),
    )


@VER.case(25, "a newer message with a key and a body is skipped", "REQ-VER-1", bug="a body that is read as frames")
def newer_with_body(t: DrafterUnderTest) -> None:
    t.hello()
    book = t.open()
    t.drops(E.UNKNOWN_TYPE, raw_frame(NEWER_TYPE, b"\x90", book.key, [encode_frame(Ping(t.wire.epoch, 1))]))
    t.round()

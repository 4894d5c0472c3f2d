"""Conformance cases for a drafter's edge cases: frames to which two rules could apply, and extreme numbers.

A frame's *key* is its slot, the slot's *generation*, which rises with each reset, and its round. The families are CTX
(context), GEN (generations), HEL (handshake), LIV (liveness), OPN (OPEN), STP (STEP) and VER (versions). Spec: SPEC.md
6 to 8, 11, 12, 16.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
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
from ..as_verifier.steps import connect_and_open_two_slots
from ..as_verifier.under_test import DrafterHarness
from ..facts import allows_lane
from ..forge import EMPTY_CONTROL, NEWER_TYPE, control_of, flip_bit, raw_frame, with_control
from ..judging import describe_frame, expect_equal, expect_same_bytes
from ..record import CaseFamily, Role
from ..repairs import with_key
from ..verdicts import CaseFailed

CTX, GEN, HEL, LIV, OPN, STP, VER = (
    CaseFamily(name, Role.DRAFTER) for name in ("CTX", "GEN", "HEL", "LIV", "OPN", "STP", "VER")
)
E = ErrorCode


@HEL.case(
    72, "a HELLO that cannot be decoded ends nothing", "REQ-HEL-17", bug="slots that are freed by the prefix alone"
)
def undecodable_hello(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    hello = encode_frame(harness.handshake.make_hello())
    harness.expect_dropped(E.BAD_CONTROL_CRC, flip_bit(hello, 60))  # a byte of the control
    harness.expect_dropped(E.NONCANONICAL, with_control(hello, control_of(hello) + b"\x00"))
    harness.expect_dropped(E.BAD_FIELD, with_control(hello, EMPTY_CONTROL))
    harness.run_round()


@HEL.case(
    73, "a wrong hash on a live connection gets REJECT", "REQ-HEL-1", bug="BAD_FIELD that is always told by ERROR"
)
def wrong_hash_while_connected(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.expect_reject(harness.handshake.make_hello(compat_hash=bytes(32)), E.BAD_FIELD)
    harness.probe.expect_disconnected()


@LIV.case(16, "counters go on over a HELLO", "REQ-STA-2", bug="faults that a reconnect hides")
def counters_survive_hello(harness: DrafterHarness) -> None:
    harness.connect()
    harness.expect_dropped(E.WRONG_EPOCH, encode_frame(Ping(harness.wire.epoch ^ 1, 1)))
    old_counters = harness.probe.counters()
    harness.connect()
    expect_equal(
        "count of WRONG_EPOCH", old_counters.get(E.WRONG_EPOCH, 1), harness.probe.counters().get(E.WRONG_EPOCH, 0)
    )


@LIV.case(
    17, "a verifier's ERROR is counted under its code and ends nothing", "REQ-ERR-4", bug="obeying an ERROR's scope"
)
def error_counted(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    for scope in Scope:
        error = ErrorMessage(E.BAD_ROW_CRC, scope, tracked.session, "ROW")
        harness.expect_dropped(
            E.BAD_ROW_CRC, *(encode_frame(error, key) for key in (tracked.key, Key(0, tracked.generation + 1), NO_KEY))
        )
    harness.run_round()


@LIV.case(18, "PING 0 is answered like any other", "REQ-PNG-1", bug="a refusal of nonce 0")
def nonce_zero(harness: DrafterHarness) -> None:
    """Send STATS after the PING, so that a missing PONG shows without a wait."""
    harness.connect()
    harness.wire.send(encode_frame(Ping(harness.wire.epoch, 0)), encode_frame(Stats(harness.wire.epoch)))
    nonces = []
    while not isinstance(message := harness.wire.decode(harness.wire.next_raw()).message, Stats):
        if isinstance(message, Pong):
            nonces.append(message.nonce)
    if 0 not in nonces:
        raise CaseFailed("a PONG with nonce 0", "none")
    expect_equal("counters", (), message.counters)


@GEN.case(21, "OPEN of generation 0 is stale", "REQ-GEN-1", bug="a slot that begins below generation 0")
def generation_zero(harness: DrafterHarness) -> None:
    harness.connect()
    harness.expect_dropped(E.STALE_GENERATION, encode_frame(harness.make.open_message()[0], Key(0, 0)))
    harness.probe.expect_no_resources()


@GEN.case(22, "each slot has its own generations", "REQ-GEN-1", bug="one highest generation for all slots")
def generations_by_slot(harness: DrafterHarness) -> None:
    harness.connect()
    harness.skip_unless(harness.negotiated.max_slots > 1, "two slots")
    for slot, last_generation in ((0, 100), (1, 0)):
        harness.make.generation = last_generation
        harness.open_slot(slot)
    harness.make.generation = 200
    expect_equal("open slots", 2, harness.probe.stats().slots_open)
    harness.run_round(1)


@GEN.case(23, "generations are forgotten at HELLO", "REQ-GEN-1", bug="a restarted verifier that is stale for ever")
def generations_forgotten(harness: DrafterHarness) -> None:
    for last_generation in (100, 0):
        harness.wire.epoch += 1
        harness.connect()
        harness.make.generation = last_generation
        harness.open_slot()
        expect_equal("open slots", 1, harness.probe.stats().slots_open)
        harness.run_round()


@GEN.case(
    24, "RESET to generation 2^63 leaves the slot as it was", "REQ-GEN-1", bug="a signed generation that looks stale"
)
def generation_exhausted(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    key = Key(0, GENERATION_MAX + 1)
    harness.expect_error(E.GENERATION_EXHAUSTED, encode_frame(Reset(tracked.session, Cause.PREEMPTED), key), key)
    harness.run_round()


def _send_faulty_open_for_busy_slot(harness: DrafterHarness, code: ErrorCode, **fault: Any) -> None:
    """Send a faulty OPEN for an occupied slot. The ERROR should name the fault, and the slot must keep working."""
    harness.open_slot()
    message, key = harness.make.open_message(**fault)
    harness.wire.send_message(message, key)
    frame, raw = harness.wire.expect(ErrorMessage, f"ERROR {code.name}")
    assert isinstance(frame.message, ErrorMessage)
    if frame.message.code is E.SLOT_BUSY:
        harness.note_broken_should(f"SLOT_BUSY is told where {code.name} comes first")
    elif frame.message.code is not code:
        raise CaseFailed(f"ERROR {code.name}", describe_frame(frame), actual_frame=raw)
    expect_equal("ERROR key", key, frame.prefix.key, raw)
    harness.run_round()


@OPN.case(21, "OPEN of a live slot with a wrong lane", "REQ-OPN-7", bug="a refused OPEN that fails the slot's owner")
def busy_slot_and_wrong_lane(harness: DrafterHarness) -> None:
    unused_lanes = [lane for lane in Lane if not allows_lane(harness.facts, lane)]
    harness.skip_unless(bool(unused_lanes) or harness.facts.version_1, "a connection on which a lane is not in use")
    version = None if unused_lanes else WireVersion.V1_0  # version 1 allows only the greedy acceptance rule
    harness.handshake.expect_accept(hello_message(harness.handshake.parameters(), serial=0, version=version))
    _send_faulty_open_for_busy_slot(harness, E.LANE_MISMATCH, lane=unused_lanes[0] if unused_lanes else Lane.MATCH)


@OPN.case(22, "OPEN of a live slot with a wrong support", "REQ-OPN-7", bug="a refused OPEN that fails the slot's owner")
def busy_slot_and_wrong_support(harness: DrafterHarness) -> None:
    harness.connect()
    _send_faulty_open_for_busy_slot(harness, E.SUPPORT_OUT_OF_RANGE, support=SupportPolicy.K256)


@STP.case(42, "one slot twice drops the whole STEP", "REQ-STP-11", bug="a second item that is taken for a faulty one")
def slot_twice(harness: DrafterHarness) -> None:
    connect_and_open_two_slots(harness)
    items = [
        harness.make.step_item(slot, tap_rows=0, round=number).values() for slot, number in ((1, 1), (0, 1), (0, 2))
    ]
    harness.expect_dropped(E.BAD_FIELD, raw_frame(MessageType.STEP, encode_canonical([[*items], []])))
    harness.run_round(0)
    harness.run_round(1)


@STP.case(43, "round 0 is a round like any other", "REQ-STP-3", bug="0 that stands for no round yet")
def round_zero(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    first_reply = harness.run_round(round=0)
    harness.send_step(first_reply.item)
    expect_same_bytes(first_reply.frames, harness.expect_reply(first_reply.item).frames)
    harness.run_round(accept=1)
    harness.expect_dropped(E.STALE_ROUND, harness.make.step_frame(harness.make.step_item(accept=None, round=0)))


@STP.case(44, "several items under a key", "REQ-STP-2", bug="a batch whose prefix is not looked at")
def keyed_batch(harness: DrafterHarness) -> None:
    connect_and_open_two_slots(harness)
    key = Key(0, harness.slots[0].generation, 1)
    harness.expect_error(
        E.BAD_FIELD, with_key(harness.make.step_frame(harness.make.step_item(0), harness.make.step_item(1)), key), key
    )
    harness.run_round(1)
    harness.expect_slot_failed(0)


def _refused_rows_return_credit(code: ErrorCode, harness: DrafterHarness) -> None:
    """Require that the rows of a CONTEXT which is refused with ``code`` are returned as flow-control credit."""
    credit_rows = harness.connect(context_credit_rows=8).context_credit_rows
    tracked = harness.open_slot(prompt_rows=0)
    if code is E.CREDIT_EXCEEDED:
        rows = credit_rows + 1
        harness.expect_error(code, harness.make.context_frame(0, rows), tracked.key)
    else:
        rows = credit_rows
        harness.cancel_slot()
        harness.expect_dropped(code, harness.make.context_frame(0, rows))
    expect_equal("credit limit in the next PONG", credit_rows + rows, harness.wire.credit_limit)
    harness.expect_slot_failed()


for _number, _code in ((15, E.CREDIT_EXCEEDED), (16, E.SLOT_NEEDS_RESET)):
    CTX.add(
        _number,
        f"rows refused with {_code.name} count as taken in",
        "REQ-CTX-6",
        "two sides that count apart",
        partial(_refused_rows_return_credit, _code),
    )


@VER.case(25, "a newer message with a key and a body is skipped", "REQ-VER-1", bug="a body that is read as frames")
def unknown_type_with_body(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    harness.expect_dropped(
        E.UNKNOWN_TYPE, raw_frame(NEWER_TYPE, EMPTY_CONTROL, tracked.key, [encode_frame(Ping(harness.wire.epoch, 1))])
    )
    harness.run_round()

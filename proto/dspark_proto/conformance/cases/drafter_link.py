"""Conformance cases for a drafter's connection as a whole. Spec: SPEC.md 8, 12, 14.

Family LIV covers PING, STATS and ERROR, TMO the timeout of a silent verifier, and TRN the transport, which must keep
connections apart. An *epoch* identifies a process, and an ERROR's *scope* says how much it ends.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from functools import partial

from ...frame import encode_frame
from ...messages import ErrorMessage, Ping, Pong, Stats
from ...registry import ErrorCode, MessageType, Scope
from ..as_verifier.under_test import DrafterHarness
from ..forge import EMPTY_CONTROL, INVALID_MSGPACK, patch_prefix, raw_frame
from ..judging import TrackedSlot
from ..record import CaseFamily, Level, Role
from ..verdicts import CaseFailed
from .drafter_silence import SHORT_HEARTBEAT_MS, connect_and_run_round

LIV = CaseFamily("LIV", Role.DRAFTER)
TMO = CaseFamily("TMO", Role.DRAFTER)
TRN = CaseFamily("TRN", Role.DRAFTER)
E = ErrorCode


def _echoes_nonce(nonce: int, harness: DrafterHarness) -> None:
    harness.connect()
    harness.wire.send_message(Ping(harness.wire.epoch, nonce))
    pong, raw = harness.wire.expect_message(Pong)
    if (pong.nonce, pong.epoch) != (nonce, harness.negotiated.epoch):
        raise CaseFailed(
            f"nonce {nonce} of epoch {harness.negotiated.epoch}", f"{pong.nonce}, {pong.epoch}", actual_frame=raw
        )


for _number, _value in ((1, 1), (2, 2**32), (3, 2**64 - 1)):
    LIV.add(
        _number,
        f"PING {_value} is answered with its nonce",
        "REQ-PNG-1",
        "a nonce that is cut, or counted",
        partial(_echoes_nonce, _value),
    )


@LIV.case(4, "50 PINGs are answered in order", "REQ-PNG-1", bug="answers that are merged or reordered")
def pings_answered_in_order(harness: DrafterHarness) -> None:
    harness.connect()
    harness.wire.send(*[encode_frame(Ping(harness.wire.epoch, nonce)) for nonce in range(1, 51)])
    nonces = [harness.wire.expect_message(Pong)[0].nonce for _ in range(50)]
    if nonces != list(range(1, 51)):
        raise CaseFailed("nonces 1 to 50", str(nonces))


@LIV.case(5, "PING, PONG and STATS of another epoch", "REQ-EPO-1", bug="messages of another process")
def other_epoch(harness: DrafterHarness) -> None:
    harness.connect()
    wrong_epoch = harness.wire.epoch ^ 1
    harness.expect_dropped(
        E.WRONG_EPOCH,
        encode_frame(Ping(wrong_epoch, nonce=1)),
        encode_frame(Pong(wrong_epoch, nonce=1, load_permille=0, credit_limit=0)),
        encode_frame(Stats(wrong_epoch)),
    )


@LIV.case(6, "PING while drafting", "REQ-PNG-1", bug="a heartbeat that waits for the model")
def ping_while_drafting(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    harness.wire.send(harness.make.step_frame(item), encode_frame(Ping(harness.wire.epoch, 4711)))
    harness.slots[0].advance(item)
    pongs = 0
    reply_frames: list[bytes] = []
    while not pongs or len(reply_frames) < 2:
        frame, raw = harness.wire.next_frame("a PONG and the reply")
        if isinstance(frame.message, Pong):
            pongs += 1
        if frame.message.NAME in ("ROW", "COMPLETION"):
            reply_frames.append(raw)


@LIV.case(7, "an unsolicited PONG is no news", "REQ-PNG-1", bug="an answer to an answer")
def unsolicited_pong(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.wire.send_message(Pong(harness.wire.epoch, nonce=77, load_permille=1000, credit_limit=2**64 - 1))
    harness.probe.expect_silence()
    harness.expect_slot_works()


@LIV.case(8, "STATS shows what is held", "REQ-STA-1", bug="a report that does not count")
def stats_count_resources(harness: DrafterHarness) -> None:
    harness.connect()
    harness.probe.expect_no_resources()
    for slot in range(min(2, harness.negotiated.max_slots)):
        harness.open_slot(slot)
        harness.run_round(slot)
        report = harness.probe.stats()
        if (report.slots_open, report.replies_cached) != (slot + 1, slot + 1):
            raise CaseFailed(f"{slot + 1} slots and replies", f"{report.slots_open}, {report.replies_cached}")
    for slot in range(min(2, harness.negotiated.max_slots)):
        harness.close_slot(slot)
    harness.probe.expect_no_resources()


@LIV.case(9, "a STATS report from a verifier", "REQ-STA-1", bug="a report that is answered with a report")
def unsolicited_report(harness: DrafterHarness) -> None:
    harness.connect()
    harness.expect_dropped(E.UNEXPECTED_MESSAGE, encode_frame(Stats(harness.wire.epoch, is_report=1)))


@LIV.case(10, "every refusal is counted", "REQ-ERR-1", bug="faults that leave no trace")
def refusals_are_counted(harness: DrafterHarness) -> None:
    harness.connect()
    ping = bytes(encode_frame(Ping(harness.wire.epoch, 1)))
    for times in (1, 3):
        harness.expect_dropped(E.RESERVED_NOT_ZERO, *[patch_prefix(ping, "flags", 1)] * times)
        harness.expect_dropped(E.UNKNOWN_TYPE, *[patch_prefix(ping, "type", 200)] * times)


def _does_not_answer_error(scope: Scope, harness: DrafterHarness) -> None:
    """Require that a verifier's ERROR of this scope gets no answer."""
    harness.connect_and_open()
    harness.wire.send_message(
        ErrorMessage(E.BAD_BODY_CHECKSUM, scope, harness.slots[0].session, "ROW"), harness.slots[0].key
    )
    for frame, raw in harness.probe.ping_barrier():
        raise CaseFailed("no answer to ERROR", frame.message.NAME, actual_frame=raw)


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
def malformed_error(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    key = harness.slots[0].key
    harness.wire.send(
        raw_frame(MessageType.ERROR, INVALID_MSGPACK, key), raw_frame(MessageType.ERROR, EMPTY_CONTROL, key)
    )
    for frame, raw in harness.probe.ping_barrier():
        raise CaseFailed("no answer to ERROR", frame.message.NAME, actual_frame=raw)
    harness.expect_slot_works()


@TMO.case(1, "a verifier that is silent for 60 heartbeats loses its slots", "REQ-PNG-2", bug="leases of the dead")
def long_silence_frees_slots(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(SHORT_HEARTBEAT_MS))
    harness.probe.stay_silent(heartbeats=90)
    harness.wire.send(encode_frame(Ping(harness.wire.epoch, 1)))
    answer = harness.wire.next_frame()[0].message
    if not isinstance(answer, ErrorMessage) or answer.code is not E.HELLO_REQUIRED:
        raise CaseFailed("ERROR HELLO_REQUIRED", answer.NAME)
    harness.connect()
    harness.probe.expect_no_resources()


@TMO.case(
    2, "a verifier that is silent for 20 heartbeats keeps them", "REQ-PNG-2", bug="a verifier that is busy and punished"
)
def short_silence_keeps_slots(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(SHORT_HEARTBEAT_MS) * 10)
    harness.probe.stay_silent(heartbeats=20)
    harness.run_round()


@TMO.case(3, "any frame counts as life", "REQ-PNG-2", bug="life that is inferred from PING only", level=Level.SHOULD)
def any_frame_restarts_timer(harness: DrafterHarness) -> None:
    harness.connect(heartbeat_ms=harness.stretch_ms(SHORT_HEARTBEAT_MS))
    harness.open_slot()
    for _ in range(4):
        harness.probe.stay_silent(heartbeats=30)
        harness.probe.stats()
    harness.run_round()


@TRN.case(1, "two connections do not share slots", "REQ-ROL-1", bug="one verifier that ends another one's rounds")
def connections_are_isolated(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    second_verifier = harness.open_second_connection()
    second_verifier.wire.epoch ^= 0xFF
    second_verifier.connect()
    second_verifier.probe.expect_no_resources()
    second_verifier.open_slot()
    second_verifier.run_round()
    second_verifier.close_slot()
    harness.run_round(accept=2)
    if harness.probe.stats().slots_open != 1:
        raise CaseFailed("the first verifier's slot", f"{harness.probe.stats().slots_open} slots")


@TRN.case(
    2, "junk on one connection does not hurt another", "REQ-ERR-5", bug="one verifier that ends another one's rounds"
)
def junk_on_other_connection(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    second_verifier = harness.open_second_connection()
    second_verifier.wire.send(b"", b"junk", bytes(48), bytes(4096))
    second_verifier.connect()
    harness.run_round()


@TRN.case(
    3, "a verifier that comes back starts afresh", "REQ-ZMQ-2", bug="state that is kept by name instead of connection"
)
def new_connection_starts_empty(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    second_verifier = harness.open_second_connection()
    second_verifier.connect()
    second_verifier.probe.expect_no_resources()
    second_verifier.open_slot()
    second_verifier.run_round()
    second_verifier.close_slot()
    harness.run_round()


@TRN.case(4, "HELLO, OPEN, CONTEXT and STEP in one piece", "REQ-TRN-1", bug="one frame for each read")
def frames_in_one_write(harness: DrafterHarness) -> None:
    harness.connect()
    message, key = harness.make.open_message()
    tracked = TrackedSlot(0, message.session, key.generation, message.support, message.lane)
    harness.slots[0] = tracked
    contexts = []
    for _ in range(4):
        contexts.append(harness.make.context_frame(0, 1))
        tracked.context_end += 1
    item = harness.make.step_item()
    harness.wire.send(encode_frame(message, key), *contexts, harness.make.step_frame(item))
    tracked.advance(item)
    harness.expect_reply(item)


@TRN.case(5, "40 rounds in order", "REQ-TRN-1", bug="frames that overtake one another")
def long_run(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for number in range(40):
        harness.run_round(accept=number % 3)


@TRN.case(6, "a frame of several megabytes of junk", "REQ-ERR-5", bug="a size that ends the reader")
def huge_junk_frame(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.expect_dropped(E.BAD_MAGIC, b"J" * (2**21))
    harness.expect_slot_works()

"""Conformance cases for a verifier over the life of a connection. Spec: SPEC.md 3, 6 to 8, 11, 12.

In a round, the verifier's STEP asks for drafts after the anchor. A slot starts a new *generation* after it has failed.
*Credit* limits the context rows that the verifier may send. The families are STP (STEP), CTX (context), CMT (commits),
GEN (generations), TMO (timeouts), BUF (reply buffers, or *staging*), LIV (liveness), PFX (frame prefix), VER (versions)
and TRN (transport).

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import replace
from functools import partial

from ...buffers import Buffer
from ...frame import encode_frame
from ...limits import NO_COMMIT
from ...messages import Drain, ErrorMessage, Open, Ping, Pong, Reset, Stats
from ...prefix import Key
from ...registry import ErrorCode, MessageType, Scope
from ..as_drafter import Tamper, ValidReply, VerifierHarness, VerifierRoundOutcome
from ..forge import EMPTY_CONTROL, INVALID_MSGPACK, NEWER_TYPE, flip_bit, patch_prefix, raw_frame
from ..record import CaseFamily, Level, Role
from ..verdicts import CaseFailed, TimedOut, Unsupported

STP = CaseFamily("STP", Role.VERIFIER)
CTX = CaseFamily("CTX", Role.VERIFIER)
CMT = CaseFamily("CMT", Role.VERIFIER)
GEN = CaseFamily("GEN", Role.VERIFIER)
TMO = CaseFamily("TMO", Role.VERIFIER)
BUF = CaseFamily("BUF", Role.VERIFIER)
LIV = CaseFamily("LIV", Role.VERIFIER)
PFX = CaseFamily("PFX", Role.VERIFIER)
VER = CaseFamily("VER", Role.VERIFIER)
TRN = CaseFamily("TRN", Role.VERIFIER)
E = ErrorCode


@STP.case(100, "a long run keeps every rule", "REQ-STP-4", bug="rounds that drift from the context")
def long_run(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    harness.run_valid_rounds(60)


@STP.case(101, "one unresolved round for each slot", "REQ-STP-3", bug="a second STEP before the first is resolved")
def one_unresolved_round_per_slot(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    item = harness.await_step()
    harness.build_reply(item)  # the reply is never sent
    harness.drafter.receive_for(duration_ms=harness.drafter.step_deadline_ms * 2 // 3)
    pending_items = harness.drafter.pending_items
    same_slot_items = [
        other for other in pending_items if (other.slot, other.generation) == (item.slot, item.generation)
    ]
    if same_slot_items:
        raise CaseFailed("no other round of the slot", f"round {same_slot_items[0].round} beside {item.round}")


@STP.case(102, "every session has its own slot", "REQ-OPN-2", bug="two sessions in one slot")
def slot_per_session(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    slot_by_session: dict[int, int] = {}
    for _ in range(24):
        item = harness.await_step()
        first_slot = slot_by_session.setdefault(item.session, item.slot)
        if first_slot != item.slot:
            raise CaseFailed(f"session {item.session} in slot {first_slot}", f"slot {item.slot}")
        harness.answer(item)


@CTX.case(100, "the verifier keeps within the credit", "REQ-CTX-4", bug="context that the drafter has no room for")
def keeps_within_credit(harness: VerifierHarness) -> None:
    harness.drafter.grants_credit = False
    harness.drafter.connect(context_credit_rows=2)
    with suppress(TimedOut):
        for _ in range(20):
            harness.drafter.receive_frame(timeout_ms=100)
    if harness.credit.rows_sent > 2:
        raise CaseFailed("at most 2 rows", f"{harness.credit.rows_sent} rows")
    for _ in range(3):
        harness.credit.grant()
        harness.drafter.receive_until_quiet(quiet_ms=100)
    harness.run_valid_round()


@CTX.case(101, "a grant of another epoch is dropped", "REQ-EPO-1", bug="credit from another process")
def credit_of_other_epoch(harness: VerifierHarness) -> None:
    harness.drafter.grants_credit = False
    harness.drafter.connect(context_credit_rows=1)
    harness.wire.send_message(Pong(harness.drafter.epoch ^ 1, nonce=0, load_permille=0, credit_limit=1000))
    harness.drafter.receive_until_quiet(quiet_ms=100)
    if harness.credit.rows_sent > 1:
        raise CaseFailed("at most 1 row", f"{harness.credit.rows_sent} rows")


@CTX.case(102, "a total of credit below the last one", "REQ-CTX-4", bug="credit that is taken back")
def lower_credit_is_ignored(harness: VerifierHarness) -> None:
    """The verifier must ignore a credit limit that is lower than an earlier limit, and keep running rounds."""
    harness.drafter.grants_credit = False
    harness.drafter.connect(context_credit_rows=2)
    harness.drafter.receive_until_quiet(quiet_ms=100)
    harness.credit.grant()
    harness.wire.send_message(Pong(harness.drafter.epoch, nonce=0, load_permille=0, credit_limit=1))
    harness.run_valid_rounds(12)


@CTX.case(
    103, "context starts again after RESET", "REQ-GEN-3", bug="a generation that builds on rows of the one before"
)
def resends_context_after_reset(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    item = harness.await_step()
    harness.build_reply(item)  # the reply is never sent, so the slot times out and is reset
    harness.await_lost_round(item)
    next_item = harness.await_step(item.slot)
    context_end = next_item.tap_first + next_item.tap_rows  # the item's first context position, plus its row count
    if context_end != next_item.anchor_position or next_item.generation == item.generation:
        raise CaseFailed("all positions before the anchor in a new generation", f"from {next_item.tap_first}")
    harness.answer(next_item)
    harness.run_valid_round()


@CMT.case(100, "a refused round is not committed", "REQ-CMT-5", bug="a commit of a proposal that was discarded")
def refused_round_is_not_committed(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    for _ in range(4):
        harness.run_valid_round()
        harness.expect_refused(lambda reply: [reply.row_frame, reply.with_completion(reply_checksum=bytes(8))])


@CMT.case(
    101, "the rows that were sent are the ones that count", "REQ-DIG-1", bug="a commit of tokens from another round"
)
def commits_drafted_tokens(harness: VerifierHarness) -> None:
    """The verifier must commit the tokens drafted in that round. The harness checks this by the next prefix digest."""
    harness.drafter.connect()
    for token_id_offset in range(0, 60, 5):  # each of the 12 rounds drafts different tokens
        item = harness.await_step()
        reply = harness.build_reply(item, harness.make_rows(item, shift=token_id_offset))
        harness.wire.send(*reply.frames)
        harness.await_outcome(item)


@CMT.case(102, "a commit's numbers fit its round", "REQ-CMT-1", bug="more accepted drafts than rows")
def commit_fits_round(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    previous_reply: ValidReply | None = None
    for _ in range(12):
        item = harness.await_step()
        if previous_reply is not None and item.slot == previous_reply.item.slot and item.accepted_count != NO_COMMIT:
            position = previous_reply.item.anchor_position + item.accepted_count + 1
            if item.accepted_count > previous_reply.item.depth or item.anchor_position < position:
                raise CaseFailed(f"an anchor at {position} or beyond", f"{item.anchor_position}")
        previous_reply = harness.answer(item)


def _drops_extra_frames(extra: Tamper, harness: VerifierHarness) -> None:
    """Send the frames of ``extra``, which must be dropped, and require that the valid reply after them is used."""
    harness.connect_and_run_round()
    harness.expect_committed(lambda reply: [*extra(reply), *reply.frames])
    harness.run_valid_round()


def _with_wrong_key(reply: ValidReply, generation: int = 0, round_: int = 0, slot: int = 0) -> list[bytes]:
    """Encode an invalid copy of a reply, with these offsets added to its generation, round and slot."""
    key = reply.key
    other_key = Key(key.slot + slot, max(0, key.generation + generation), max(0, key.round + round_))
    return [
        bytes(encode_frame(reply.row, other_key, reply.bodies)),
        bytes(encode_frame(replace(reply.completion, reply_checksum=bytes(8)), other_key)),
    ]


_WRONG_KEY_REPLIES: tuple[tuple[int, str, Tamper], ...] = (
    (100, "an older generation", lambda reply: _with_wrong_key(reply, generation=-1)),
    (101, "a newer generation", lambda reply: _with_wrong_key(reply, generation=1)),
    (102, "an older round", lambda reply: _with_wrong_key(reply, round_=-1)),
    (103, "a later round", lambda reply: _with_wrong_key(reply, round_=1)),
    (104, "a slot out of range", lambda reply: _with_wrong_key(reply, slot=1000)),
    (
        105,
        "no slot",
        lambda reply: [
            bytes(encode_frame(reply.row, Key(), reply.bodies)),
            reply.with_completion(Key(), reply_checksum=bytes(8)),
        ],
    ),
)
for _number, _title, _extra in _WRONG_KEY_REPLIES:
    GEN.add(
        _number,
        f"a reply to {_title}",
        "REQ-PFX-9" if _number > 103 else "REQ-GEN-2",
        "a reply to another STEP that is used",
        partial(_drops_extra_frames, _extra),
    )


@GEN.case(106, "the reply of the round before, again", "REQ-GEN-2", bug="a late duplicate that is used")
def previous_reply_again(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    previous_frames: list[bytes] = []

    def tamper(reply: ValidReply) -> Sequence[Buffer]:
        frames = [*previous_frames, *reply.frames]
        previous_frames[:] = reply.frames
        return frames

    for _ in range(6):
        harness.expect_committed(tamper)


@GEN.case(107, "generations only grow, across reconnects too", "REQ-GEN-1", bug="keys that come back after a reconnect")
def generations_grow(harness: VerifierHarness) -> None:
    highest_generations: dict[int, int] = {}
    for _ in range(3):
        harness.connect_and_run_round()
        open_generations: dict[int, int] = {}
        for frame in harness.drafter.received_frames:
            if isinstance(frame.message, Open):
                open_generations[frame.prefix.slot] = frame.prefix.generation
        for slot, generation in open_generations.items():
            if generation <= highest_generations.get(slot, 0):
                raise CaseFailed(f"a generation above {highest_generations[slot]} in slot {slot}", str(generation))
            highest_generations[slot] = generation
        harness.drafter.restart()
    harness.connect_and_run_round()


@GEN.case(108, "replies of an older process are dropped", "REQ-EPO-1", bug="a reply that outlives a restart")
def reply_of_old_process(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    old_reply = harness.build_reply(harness.await_step())
    harness.drafter.restart()
    harness.drafter.epoch ^= 0xF0
    harness.drafter.connect()
    harness.expect_committed(lambda reply: [*old_reply.frames, *reply.frames])


def _obeys_error_scope(scope: Scope, outcome: VerifierRoundOutcome, harness: VerifierHarness) -> None:
    """Require that an ERROR about the current round ends just what its scope says."""
    harness.connect_and_run_round()
    item = harness.await_step()
    reply = harness.build_reply(item)
    error_frame = encode_frame(ErrorMessage(E.CONTEXT_GAP, scope, item.session, "test"), reply.key)
    allowed = {outcome}
    if outcome is VerifierRoundOutcome.COMMITTED:
        harness.wire.send(error_frame, *reply.frames)
    else:
        harness.wire.send(error_frame)
        allowed |= {VerifierRoundOutcome.NEW_GENERATION, VerifierRoundOutcome.CLOSED}
    actual_outcome = harness.await_outcome(item)
    if actual_outcome not in allowed:
        raise CaseFailed(outcome.value, actual_outcome.value)
    harness.run_valid_round()


for _number, _scope, _outcome in (
    (110, Scope.FRAME, VerifierRoundOutcome.COMMITTED),
    (111, Scope.ROUND, VerifierRoundOutcome.NOT_COMMITTED),
    (112, Scope.SLOT, VerifierRoundOutcome.NEW_GENERATION),
    (113, Scope.SESSION, VerifierRoundOutcome.NEW_GENERATION),
):
    GEN.add(
        _number,
        f"ERROR of scope {_scope.name}",
        "REQ-ERR-4",
        "an error that ends too much, or too little",
        partial(_obeys_error_scope, _scope, _outcome),
    )


@GEN.case(114, "ERROR of another generation is dropped", "REQ-ERR-4", bug="an old error that ends a new round")
def stale_error(harness: VerifierHarness) -> None:
    def extra(reply: ValidReply) -> Sequence[Buffer]:
        message = ErrorMessage(E.CONTEXT_GAP, Scope.SLOT, reply.item.session, "test")
        return [encode_frame(message, Key(reply.key.slot, reply.key.generation + n, reply.key.round)) for n in (-1, 1)]

    _drops_extra_frames(extra, harness)


@GEN.case(115, "ERROR of scope CONNECTION ends every slot", "REQ-ERR-4", bug="sessions on a connection that is gone")
def connection_error(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.drafter.restart()
    harness.connect_and_run_round()


@GEN.case(
    116, "an error beside a round ends the slot's generation", "REQ-ERR-4", bug="a lost CONTEXT that nobody notices"
)
def error_about_context(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    item = harness.await_step()
    reply = harness.build_reply(item)
    earlier_resets = len(harness.drafter.received(Reset))
    message = ErrorMessage(E.BAD_BODY_CHECKSUM, Scope.SLOT, item.session, "CONTEXT")
    harness.wire.send(encode_frame(message, Key(item.slot, item.generation, 0)), *reply.frames)
    outcome = harness.await_lost_round(item)
    resets = len(harness.drafter.received(Reset))
    if outcome is not VerifierRoundOutcome.CLOSED and resets == earlier_resets:
        raise CaseFailed("RESET or CLOSE", outcome.value)
    harness.run_valid_round()


@TMO.case(100, "no reply: a new generation", "REQ-GEN-4", bug="waiting for ever, or going on in the old generation")
def no_reply(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    item = harness.await_step()
    harness.build_reply(item)
    outcome = harness.await_lost_round(item)
    if outcome not in (VerifierRoundOutcome.NEW_GENERATION, VerifierRoundOutcome.CLOSED):
        raise CaseFailed("RESET or CLOSE after the step deadline", outcome.value)
    harness.run_valid_round()


@TMO.case(101, "half a reply: a new generation", "REQ-GEN-4", bug="rows without COMPLETION that are used")
def half_reply(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    item = harness.await_step()
    harness.wire.send(harness.build_reply(item).frames[0])
    outcome = harness.await_lost_round(item)
    if outcome not in (VerifierRoundOutcome.NEW_GENERATION, VerifierRoundOutcome.CLOSED):
        raise CaseFailed("RESET or CLOSE after the step deadline", outcome.value)
    harness.run_valid_round()


@TMO.case(102, "a late reply is dropped", "REQ-GEN-2", bug="a reply that comes after its round was given up")
def late_reply_is_dropped(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    item = harness.await_step()
    reply = harness.build_reply(item)
    harness.await_lost_round(item)
    harness.expect_committed(lambda next_reply: [*reply.frames, *next_reply.frames])
    harness.wire.send(*reply.frames)
    harness.run_valid_round()


@TMO.case(103, "the generation is bumped before the next STEP", "REQ-GEN-4", bug="two rounds under one key")
def new_generation_after_timeout(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    item = harness.await_step()
    harness.build_reply(item)
    harness.await_lost_round(item)
    next_item = harness.await_step(item.slot)
    if next_item.generation <= item.generation:
        raise CaseFailed(f"a generation above {item.generation}", str(next_item.generation))
    harness.answer(next_item)
    harness.run_valid_round()


@TMO.case(
    104,
    "a drafter that answers nothing, not even PING",
    "REQ-PNG-2",
    bug="believing in a peer that was stopped",
    tags=("slow",),
)
def silent_drafter(harness: VerifierHarness) -> None:
    harness.drafter.connect(heartbeat_ms=harness.stretch_ms(50))
    harness.run_valid_round()
    harness.drafter.await_hello()
    harness.connect_and_run_round()


@TMO.case(105, "PING each heartbeat", "REQ-PNG-2", bug="silence that is taken for life", level=Level.SHOULD)
def sends_pings(harness: VerifierHarness) -> None:
    harness.drafter.connect(heartbeat_ms=harness.stretch_ms(50))
    harness.await_step()
    pings = 0
    for _ in range(200):
        if isinstance(harness.drafter.receive_frame(timeout_ms=harness.stretch_ms(1000), what="a PING").message, Ping):
            pings += 1
        if pings == 3:
            return
    raise CaseFailed("3 PINGs", f"{pings}")


def _releases_reply_buffers(tamper: Tamper, harness: VerifierHarness) -> None:
    """Lose far more rounds than there are reply buffers, so that a leaked buffer stalls the verifier."""
    harness.drafter.connect(max_in_flight=2)
    for _ in range(10):
        item = harness.await_step()
        harness.wire.send(*tamper(harness.build_reply(item)))
        harness.await_lost_round(item)
    harness.run_valid_round()


_ROUND_ENDINGS: tuple[tuple[int, str, Tamper], ...] = (
    (100, "refused completions", lambda reply: [reply.row_frame, reply.with_completion(reply_checksum=bytes(8))]),
    (101, "refused rows", lambda reply: [reply.with_row(depth=1), reply.completion_frame]),
    (102, "rounds without an answer", lambda reply: [reply.row_frame]),
    (103, "failed rounds", lambda reply: [reply.with_completion(status=int(E.DRAFT_FAILED), row_count=0)]),
    (104, "right replies", lambda reply: reply.frames),
    (105, "ERRORs", lambda reply: [encode_frame(ErrorMessage(E.CONTEXT_GAP, Scope.SLOT, 0, "x"), reply.key)]),
)
_SLOT_FAILING_CASES = {102, 103, 105}
"""The cases that fail a slot ten times in a row. They are slow on a real clock, since a verifier may back off."""

for _number, _title, _tamper in _ROUND_ENDINGS:
    BUF.add(
        _number,
        f"staging comes back after {_title}",
        "REQ-STG-2",
        "a block that is never released",
        partial(_releases_reply_buffers, _tamper),
        tags=("losses",) if _number in _SLOT_FAILING_CASES else (),
    )


@BUF.case(
    106,
    "a late reply does not write into the next round",
    "REQ-STG-2",
    bug="staging that is leased while it is written",
)
def late_reply_inside_next(harness: VerifierHarness) -> None:
    harness.drafter.connect(max_in_flight=2)
    item = harness.await_step()
    late_reply = harness.build_reply(item, harness.make_rows(item, 60))
    harness.await_lost_round(item)
    for _ in range(6):
        harness.expect_committed(lambda reply: [reply.row_frame, *late_reply.frames, reply.completion_frame])


@BUF.case(107, "a restart gives every block back", "REQ-STG-1", bug="blocks of a connection that is gone")
def restart_frees_buffers(harness: VerifierHarness) -> None:
    for _ in range(6):
        harness.drafter.connect(max_in_flight=2)
        harness.build_reply(harness.await_step())
        harness.drafter.restart()
    harness.drafter.connect(max_in_flight=2)
    harness.run_valid_round()


@LIV.case(100, "PING is answered with its nonce", "REQ-PNG-1", bug="a drafter that takes its verifier for dead")
def answers_ping(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    for nonce in (1, 2**32, 2**64 - 1):
        harness.wire.send_message(Ping(harness.drafter.epoch, nonce))
        harness.await_pong(nonce)


@LIV.case(101, "PING of another epoch", "REQ-EPO-1", bug="answering another process")
def ping_of_other_epoch(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.wire.send_message(Ping(harness.drafter.epoch ^ 1, 4242))
    harness.wire.send_message(Ping(harness.drafter.epoch, 7))
    for _ in harness.wire.until_timeout("PONG 7"):
        message = harness.drafter.receive_frame().message
        if isinstance(message, Pong) and message.nonce == 4242:
            raise CaseFailed("no answer to another epoch", "PONG 4242")
        if isinstance(message, Pong) and message.nonce == 7:
            break
    harness.run_valid_round()


def _answer_rounds(count: int, harness: VerifierHarness) -> None:
    """Answer up to ``count`` rounds, and stop when no more STEP comes."""
    with suppress(TimedOut):
        for _ in range(count):
            harness.answer(harness.await_step())


@LIV.case(102, "after DRAIN no session is opened", "REQ-DRN-1", bug="sessions for a drafter that leaves")
def no_session_after_drain(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.wire.send_message(Drain(harness.drafter.epoch, 5000))
    harness.drafter.receive_until_quiet(quiet_ms=0)
    log_start = len(harness.drafter.received_frames)
    _answer_rounds(60, harness)
    if harness.drafter.received(Open, since=log_start):
        raise CaseFailed("no OPEN after DRAIN", "OPEN")


@LIV.case(103, "DRAIN of another epoch", "REQ-EPO-1", bug="leaving a drafter that stays")
def drain_of_other_epoch(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.wire.send_message(Drain(harness.drafter.epoch ^ 1, 5000))
    harness.drafter.receive_until_quiet(quiet_ms=0)
    log_start = len(harness.drafter.received_frames)
    _answer_rounds(60, harness)
    if not harness.drafter.received(Open, since=log_start):
        raise Unsupported("a new session within 60 rounds")


@LIV.case(104, "ERROR is not answered with ERROR", "REQ-ERR-3", bug="two peers that refuse each other's refusals")
def no_error_back(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    log_start = len(harness.drafter.received_frames)
    harness.wire.send(
        raw_frame(MessageType.ERROR, INVALID_MSGPACK, Key(0, 1, 1)), raw_frame(MessageType.ERROR, EMPTY_CONTROL)
    )
    harness.wire.send_message(ErrorMessage(E.BAD_FIELD, Scope.FRAME, 0, "x"))
    harness.run_valid_round()
    if harness.drafter.received(ErrorMessage, since=log_start):
        raise CaseFailed("no ERROR", "ERROR")


@LIV.case(106, "PING 0 is answered like any other", "REQ-PNG-1", bug="a refusal of nonce 0")
def nonce_zero(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.wire.send_message(Ping(harness.drafter.epoch, 0))
    harness.await_pong(0)


@LIV.case(105, "an unasked STATS report", "REQ-STA-1", bug="a report that ends the connection")
def unsolicited_report(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.wire.send_message(Stats(harness.drafter.epoch, 1))
    harness.run_valid_round()


def _drops_junk(make_junk: Callable[[], bytes], harness: VerifierHarness) -> None:
    """Require that junk in the middle of a reply is dropped, and that the reply is used."""
    harness.connect_and_run_round()
    harness.expect_committed(lambda reply: [reply.row_frame, make_junk(), reply.completion_frame])
    harness.run_valid_round()


def _ping_frame() -> bytes:
    return bytes(encode_frame(Ping(1, 1)))


_JUNK: tuple[tuple[int, str, str, Callable[[], bytes]], ...] = (
    (200, "an empty frame", "REQ-PFX-1", lambda: b""),
    (201, "47 bytes", "REQ-PFX-1", lambda: _ping_frame()[:47]),
    (202, "another magic", "REQ-PFX-2", lambda: patch_prefix(_ping_frame(), "magic", b"HTTP")),
    (203, "a damaged prefix", "REQ-PFX-3", lambda: flip_bit(_ping_frame(), 30)),
    (204, "another major version", "REQ-PFX-4", lambda: patch_prefix(_ping_frame(), "major", 1)),
    (205, "an unknown type", "REQ-PFX-5", lambda: patch_prefix(_ping_frame(), "type", 99)),
    (206, "a set flag", "REQ-PFX-6", lambda: patch_prefix(_ping_frame(), "flags", 2)),
    (
        207,
        "a control length of 2^32 - 1",
        "REQ-PFX-7",
        lambda: patch_prefix(_ping_frame(), "control_length", 2**32 - 1),
    ),
    (208, "a body of 2^63 bytes", "REQ-PFX-7", lambda: patch_prefix(_ping_frame(), "body_length", 2**63)),
    (209, "control that is not msgpack", "REQ-CAN-1", lambda: raw_frame(MessageType.PING, INVALID_MSGPACK)),
    (210, "a nesting bomb", "REQ-CAN-2", lambda: raw_frame(MessageType.PONG, b"\x91" * 4000)),
    (211, "an array of 2^32 - 1", "REQ-LIM-1", lambda: raw_frame(MessageType.STATS, b"\xdd\xff\xff\xff\xff")),
    (
        212,
        "a message of the other direction",
        "REQ-LIF-1",
        lambda: raw_frame(MessageType.OPEN, EMPTY_CONTROL, Key(0, 9)),
    ),
    (213, "HELLO", "REQ-LIF-1", lambda: raw_frame(MessageType.HELLO, EMPTY_CONTROL)),
    (214, "a megabyte of junk", "REQ-ERR-5", lambda: b"J" * 2**20),
    (215, "ACCEPT on a live connection", "REQ-LIF-1", lambda: raw_frame(MessageType.ACCEPT, EMPTY_CONTROL)),
)
for _number, _title, _requirement, _make in _JUNK:
    PFX.add(
        _number,
        f"{_title}, between ROW and COMPLETION",
        _requirement,
        "a bad frame that takes a good reply along",
        partial(_drops_junk, _make),
    )


@PFX.case(220, "another minor version is understood", "REQ-PFX-4", bug="refusing a newer minor version")
def other_minor_version(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    harness.expect_committed(lambda reply: [patch_prefix(frame, "minor", 5) for frame in reply.frames])


@VER.case(103, "a newer message type is dropped", "REQ-VER-1", bug="an unknown type that ends the connection")
def newer_type(harness: VerifierHarness) -> None:
    _drops_junk(lambda: patch_prefix(_ping_frame(), "type", NEWER_TYPE), harness)


@TRN.case(100, "a reply frame by frame", "REQ-TRN-1", bug="two frames that must come together")
def frame_by_frame(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    for _ in range(3):
        item = harness.await_step()
        for frame in harness.build_reply(item).frames:
            harness.wire.send(frame)
            harness.drafter.receive_for(duration_ms=harness.drafter.step_deadline_ms // 10)
        if harness.await_outcome(item) not in (VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED):
            raise CaseFailed("the round committed", harness.await_outcome(item).value)


@TRN.case(102, "a reply among PINGs, in one piece", "REQ-TRN-1", bug="frames that are lost when many come at once")
def reply_among_pings(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    nonces = range(500, 508)
    pings = [encode_frame(Ping(harness.drafter.epoch, nonce)) for nonce in nonces]
    harness.expect_committed(lambda reply: [*pings[:4], reply.row_frame, *pings[4:], reply.completion_frame])
    answered = [frame.message.nonce for frame in harness.drafter.received_frames if isinstance(frame.message, Pong)]
    if answered != [*nonces]:
        raise CaseFailed(f"PONGs {[*nonces]}", str(answered))
    harness.run_valid_round()


@TRN.case(101, "replies of two slots out of order", "REQ-ROL-1", bug="replies that are matched by arrival")
def replies_out_of_order(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    first_item = harness.await_step()
    harness.drafter.receive_until_quiet(quiet_ms=20)
    other_slot_items = [item for item in harness.drafter.pending_items if item.slot != first_item.slot]
    if not other_slot_items:
        harness.answer(first_item)
        harness.run_valid_round()
        return
    second_item = harness.await_step(other_slot_items[0].slot)
    first_reply = harness.build_reply(first_item)
    second_reply = harness.build_reply(second_item)
    harness.wire.send(
        first_reply.row_frame, second_reply.row_frame, second_reply.completion_frame, first_reply.completion_frame
    )
    for item in (first_item, second_item):
        if harness.await_outcome(item) is not VerifierRoundOutcome.COMMITTED:
            raise CaseFailed("both rounds committed", harness.await_outcome(item).value)

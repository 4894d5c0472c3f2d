"""Conformance cases (family CTX) for a verifier's flow control of context. Spec: SPEC.md 7.2, 12.

A verifier sends a prompt in CONTEXT messages, with one *row* per position. *Credit* is the total number of rows that it
may have sent on the connection. ACCEPT grants the first *window*, and PONGs raise the total. These cases grant credit
that is scarce, late, repeated, or left from another connection.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from ...frame import encode_frame
from ...messages import Context, ErrorMessage, Pong, Step
from ...prefix import Key
from ...registry import ErrorCode, Scope
from ..as_drafter import QUIET_MS, VerifierHarness
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed, Unsupported

CTX = CaseFamily("CTX", Role.VERIFIER)
E = ErrorCode
_RECONNECTS = 6


def _credit_update(harness: VerifierHarness, total_rows: int) -> Pong:
    """Return an unsolicited PONG, which raises the verifier's credit to ``total_rows``."""
    return Pong(harness.drafter.epoch, nonce=0, load_permille=0, credit_limit=total_rows)


def _refuse_first_context(harness: VerifierHarness) -> Key:
    """Send an ERROR about the connection's first CONTEXT, and return the key of the slot generation that it ends.

    A verifier without credit may already have sent the remaining rows in a STEP, which is left unanswered.
    """
    context_keys = [frame.prefix.key for frame in harness.drafter.received_frames if isinstance(frame.message, Context)]
    if not context_keys:
        raise Unsupported("context before the first STEP")
    harness.wire.send_message(ErrorMessage(E.BAD_BODY_CHECKSUM, Scope.SLOT, 0, "CONTEXT"), context_keys[0])
    harness.drafter.drop_pending_items(context_keys[0].slot)
    return context_keys[0]


@CTX.case(104, "rows of a refused CONTEXT stay counted", "REQ-CTX-6", bug="credit that a verifier gives back to itself")
def refused_rows_stay_counted(harness: VerifierHarness) -> None:
    """The harness fails rows beyond the credit, whichever slot generation they belong to."""
    harness.credit.connect_with_limit(rows=8)
    _refuse_first_context(harness)
    harness.drafter.receive_until_quiet(quiet_ms=QUIET_MS)
    harness.credit.grant()
    harness.run_valid_round()


@CTX.case(105, "credit of an older connection is dead", "REQ-LIF-4", bug="a total that outlives its connection")
def old_credit_is_void(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.drafter.restart()
    harness.credit.connect_with_limit(rows=2)
    if harness.credit.rows_sent > 2:
        raise CaseFailed("at most 2 rows", f"{harness.credit.rows_sent} rows")
    harness.credit.grant()
    harness.run_valid_round()


@CTX.case(106, "rows of an older connection do not count", "REQ-CTX-4", bug="a window that shrinks with each reconnect")
def old_rows_do_not_count(harness: VerifierHarness) -> None:
    for _ in range(_RECONNECTS):
        harness.credit.connect_with_limit(rows=32)
        harness.drafter.restart()
    harness.drafter.grants_credit = True
    harness.drafter.connect(context_credit_rows=32)
    harness.run_valid_round()


@CTX.case(107, "an answer to PING raises credit too", "REQ-CTX-7", bug="credit that only a PONG of nonce 0 may grant")
def credit_in_ping_answer(harness: VerifierHarness) -> None:
    harness.drafter.grants_credit = False
    harness.drafter.connect(context_credit_rows=2, heartbeat_ms=harness.stretch_ms(50))
    for _ in harness.wire.until_timeout("a STEP"):
        harness.credit.consume()
        harness.drafter.connection.frames_to_send()  # discard the update, so that only a PING's answer has the credit
        if harness.drafter.pending_items:
            break
        harness.drafter.receive_frame(what="a STEP")
    harness.credit.grant()
    harness.run_valid_round()


@CTX.case(108, "totals of credit that need 64 bits", "REQ-CTX-7", bug="a counter that is cut to 32 bits")
def credit_of_64_bits(harness: VerifierHarness) -> None:
    harness.credit.connect_with_limit(rows=2)
    harness.credit.lift_limit()
    harness.wire.send_message(_credit_update(harness, 2**32))
    harness.run_valid_round()
    harness.wire.send_message(_credit_update(harness, 2**64 - 1))
    harness.run_valid_rounds(14)


@CTX.case(109, "taps of STEP need no credit", "REQ-CTX-4", bug="rounds that starve when the window is used up")
def step_needs_no_credit(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    harness.credit.await_context()
    prompt_rows = harness.credit.rows_sent
    harness.drafter.restart()
    harness.drafter.grants_credit = False
    harness.drafter.connect(context_credit_rows=prompt_rows + 8)
    harness.run_valid_rounds(8)


@CTX.case(110, "credit before ACCEPT is none", "REQ-LIF-1", bug="a grant from before the connection")
def credit_before_accept(harness: VerifierHarness) -> None:
    harness.drafter.grants_credit = False
    harness.drafter.connect(lambda hello: [encode_frame(_credit_update(harness, 1000))], context_credit_rows=2)
    harness.credit.await_context()
    if harness.credit.rows_sent > 2:
        raise CaseFailed("at most 2 rows", f"{harness.credit.rows_sent} rows")
    harness.credit.grant()
    harness.run_valid_round()


@CTX.case(111, "the same total three times", "REQ-CTX-7", bug="totals that are added up")
def repeated_credit_update(harness: VerifierHarness) -> None:
    harness.credit.connect_with_limit(rows=2)
    total = harness.credit.consume(1)
    harness.drafter.connection.frames_to_send()  # discard the automatic credit update
    for _ in range(3):
        harness.wire.send_message(_credit_update(harness, total))
    harness.drafter.receive_until_quiet(quiet_ms=QUIET_MS)
    if harness.credit.rows_sent > total:
        raise CaseFailed(f"at most {total} rows", f"{harness.credit.rows_sent} rows")
    harness.credit.grant()
    harness.run_valid_round()


@CTX.case(112, "an error about a CONTEXT, before the first STEP", "REQ-ERR-4", bug="errors that only a round can have")
def error_before_first_step(harness: VerifierHarness) -> None:
    harness.credit.connect_with_limit(rows=2)
    failed_key = _refuse_first_context(harness)
    log_start = len(harness.drafter.received_frames)
    harness.credit.grant()
    harness.run_valid_round()
    keys = [frame.prefix.key for frame in harness.drafter.received(Context, since=log_start)]
    steps = [
        frame.message.items for frame in harness.drafter.received_frames[log_start:] if isinstance(frame.message, Step)
    ]
    keys += [Key(item.slot, item.generation) for items in steps for item in items]
    if any((key.slot, key.generation) == (failed_key.slot, failed_key.generation) for key in keys):
        raise CaseFailed(
            f"nothing more of generation {failed_key.generation} of slot {failed_key.slot}", "CONTEXT or STEP"
        )

"""Conformance cases (family CTX) for a verifier's flow control of context. Spec: SPEC.md 7.2, 12.

A verifier sends a prompt in CONTEXT messages, with one *row* per position. *Credit* is the total number of rows that it
may have sent on the connection. ACCEPT grants the first *window*, and PONGs raise the total. These cases grant credit
that is scarce, late, repeated, or left from another connection.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from ...frame import encode_frame
from ...messages import Context, ErrorMessage, Pong, Step
from ...prefix import Key
from ...registry import ErrorCode, Scope
from ..as_drafter import QUIET_MS, VerifierUnderTest
from ..record import CaseFamily, Role
from ..verdicts import Unmet, Unsupported

CTX = CaseFamily("CTX", Role.VERIFIER)
E = ErrorCode
_RECONNECTS = 6


def _refuse_first_context(t: VerifierUnderTest) -> Key:
    """Send an ERROR about the connection's first CONTEXT, and return the key of the slot generation that it ends.

    A verifier without credit may already have sent the remaining rows in a STEP, which is left unanswered.
    """
    context_keys = [frame.prefix.key for frame in t.peer.log if isinstance(frame.message, Context)]
    if not context_keys:
        raise Unsupported("context before the first STEP")
    t.wire.say(ErrorMessage(E.BAD_BODY_CHECKSUM, Scope.SLOT, 0, "CONTEXT"), context_keys[0])
    t.peer.drop_steps(context_keys[0].slot)
    return context_keys[0]


@CTX.case(104, "rows of a refused CONTEXT stay counted", "REQ-CTX-6", bug="credit that a verifier gives back to itself")
def refused_rows(t: VerifierUnderTest) -> None:
    """The harness fails rows beyond the credit, whichever slot generation they belong to."""
    t.credit.starve(8)
    _refuse_first_context(t)
    t.peer.drain_frames(QUIET_MS)
    t.peer.grants_credit = True
    t.credit.grant()
    t.serves()


@CTX.case(105, "credit of an older connection is dead", "REQ-LIF-4", bug="a total that outlives its connection")
def older_credit(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    t.peer.restart()
    t.credit.starve(2)
    if t.credit.rows_sent > 2:
        raise Unmet("at most 2 rows", f"{t.credit.rows_sent} rows")
    t.peer.grants_credit = True
    t.credit.grant()
    t.serves()


@CTX.case(106, "rows of an older connection do not count", "REQ-CTX-4", bug="a window that shrinks with each reconnect")
def older_rows(t: VerifierUnderTest) -> None:
    for _ in range(_RECONNECTS):
        t.credit.starve(32)
        t.peer.restart()
    t.peer.grants_credit = True
    t.peer.connect(context_credit_rows=32)
    t.serves()


@CTX.case(107, "an answer to PING raises credit too", "REQ-CTX-7", bug="credit that only a PONG of nonce 0 may grant")
def credit_in_answer(t: VerifierUnderTest) -> None:
    t.peer.grants_credit = False
    t.peer.connect(context_credit_rows=2, heartbeat_ms=t.paced(50))
    for _ in t.wire.until(None, "a STEP"):
        t.credit.take_in()
        t.peer.book.frames_to_send()
        if t.peer.waiting():
            break
        t.peer.pump(what="a STEP")
    t.peer.grants_credit = True
    t.credit.grant()
    t.serves()


@CTX.case(108, "totals of credit that need 64 bits", "REQ-CTX-7", bug="a counter that is cut to 32 bits")
def large_totals(t: VerifierUnderTest) -> None:
    t.credit.starve(2)
    t.credit.unbounded_credit()
    t.wire.say(Pong(t.peer.epoch, 0, 0, 2**32))
    t.serves()
    t.wire.say(Pong(t.peer.epoch, 0, 0, 2**64 - 1))
    for _ in range(14):
        t.serves()


@CTX.case(109, "taps of STEP need no credit", "REQ-CTX-4", bug="rounds that starve when the window is used up")
def step_taps(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.credit.await_context()
    prompt_rows = t.credit.rows_sent
    t.peer.restart()
    t.peer.grants_credit = False
    t.peer.connect(context_credit_rows=prompt_rows + 8)
    for _ in range(8):
        t.serves()


@CTX.case(110, "credit before ACCEPT is none", "REQ-LIF-1", bug="a grant from before the connection")
def early_credit(t: VerifierUnderTest) -> None:
    t.peer.grants_credit = False
    t.peer.connect(lambda hello: [encode_frame(Pong(t.peer.epoch, 0, 0, 1000))], context_credit_rows=2)
    t.credit.await_context()
    if t.credit.rows_sent > 2:
        raise Unmet("at most 2 rows", f"{t.credit.rows_sent} rows")
    t.peer.grants_credit = True
    t.credit.grant()
    t.serves()


@CTX.case(111, "the same total three times", "REQ-CTX-7", bug="totals that are added up")
def same_total(t: VerifierUnderTest) -> None:
    t.credit.starve(2)
    total = t.credit.take_in(1)
    t.peer.book.frames_to_send()
    for _ in range(3):
        t.wire.say(Pong(t.peer.epoch, 0, 0, total))
    t.peer.drain_frames(QUIET_MS)
    if t.credit.rows_sent > total:
        raise Unmet(f"at most {total} rows", f"{t.credit.rows_sent} rows")
    t.peer.grants_credit = True
    t.credit.grant()
    t.serves()


@CTX.case(112, "an error about a CONTEXT, before the first STEP", "REQ-ERR-4", bug="errors that only a round can have")
def refused_early(t: VerifierUnderTest) -> None:
    t.credit.starve(2)
    failed_key = _refuse_first_context(t)
    log_start = len(t.peer.log)
    t.peer.grants_credit = True
    t.credit.grant()
    t.serves()
    keys = [frame.prefix.key for frame in t.peer.log[log_start:] if isinstance(frame.message, Context)]
    steps = [frame.message.items for frame in t.peer.log[log_start:] if isinstance(frame.message, Step)]
    keys += [Key(item.slot, item.generation) for items in steps for item in items]
    if any((key.slot, key.generation) == (failed_key.slot, failed_key.generation) for key in keys):
        raise Unmet(f"nothing more of generation {failed_key.generation} of slot {failed_key.slot}", "CONTEXT or STEP")

"""Conformance cases (family STP) for what ends a verifier's round, and what must not. Spec: SPEC.md 3.3, 7.4, 12.

In a round, the verifier's STEP asks for drafts and awaits the reply until a deadline. An ERROR names a round by its
*key* (slot, generation, round), and its *scope* says how much it ends. A failed slot starts a new generation. These
cases send such errors, fail one slot beside another, and reply late.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Sequence
from functools import partial

from ...buffers import Buffer
from ...frame import encode_frame
from ...messages import ErrorMessage
from ...prefix import NO_KEY, Key
from ...registry import ErrorCode, Scope
from ..as_drafter import Tamper, ValidReply, VerifierHarness, VerifierRoundOutcome, expect_outcome
from ..record import CaseFamily, Level, Role
from ..verdicts import Unsupported

STP = CaseFamily("STP", Role.VERIFIER)
E = ErrorCode
_GENERATION_ENDED = (VerifierRoundOutcome.NEW_GENERATION, VerifierRoundOutcome.CLOSED)


def _ignores_errors(make_errors: Tamper, harness: VerifierHarness) -> None:
    """Send the frames of ``make_errors``, and require that the valid reply after them is still used."""
    harness.drafter.connect()
    harness.run_valid_rounds(3)
    harness.expect_committed(lambda reply: [*make_errors(reply), *reply.frames])
    harness.run_valid_round()


def _error_frames(
    reply: ValidReply, code: ErrorCode, scope: Scope, key: Key, session: int | None = None
) -> list[Buffer]:
    """Return an ERROR frame under ``key``, in a list. It names ``session``, by default the session of ``reply``."""
    error_session = reply.item.session if session is None else session
    return [encode_frame(ErrorMessage(code, scope, error_session, "test"), key)]


def _error_about_previous_round(reply: ValidReply) -> Sequence[Buffer]:
    key = reply.key
    return _error_frames(reply, E.CONTEXT_GAP, Scope.ROUND, Key(key.slot, key.generation, key.round - 1))


def _errors_without_key(reply: ValidReply) -> Sequence[Buffer]:
    scopes = (Scope.ROUND, Scope.SLOT, Scope.SESSION)
    return [frame for scope in scopes for frame in _error_frames(reply, E.CONTEXT_GAP, scope, NO_KEY)]


def _hello_required_with_frame_scope(reply: ValidReply) -> Sequence[Buffer]:
    return _error_frames(reply, E.HELLO_REQUIRED, Scope.FRAME, reply.key)


for _number, _title, _requirement, _bug, _make_errors in (
    (
        103,
        "ERROR of scope ROUND about the round before",
        "REQ-ERR-4",
        "an error that ends whatever round there is",
        _error_about_previous_round,
    ),
    (
        104,
        "ERROR without a key, of scopes below CONNECTION",
        "REQ-ERR-4",
        "a slot that is guessed from a session",
        _errors_without_key,
    ),
    (
        105,
        "a code of a lost connection, with scope FRAME",
        "REQ-ERR-7",
        "a reaction to the code and not to the scope",
        _hello_required_with_frame_scope,
    ),
):
    STP.add(_number, _title, _requirement, _bug, partial(_ignores_errors, _make_errors))


@STP.case(106, "a code of a bad frame, with scope SLOT", "REQ-ERR-7", bug="a reaction to the code and not to the scope")
def scope_overrides_code(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    reply = harness.build_reply(harness.await_step())
    harness.wire.send(*_error_frames(reply, E.BAD_PADDING, Scope.SLOT, reply.key), *reply.frames)
    expect_outcome(harness.await_lost_round(reply.item), *_GENERATION_ENDED)
    harness.run_valid_round()


@STP.case(107, "ERROR for a free slot that names a live session", "REQ-GEN-2", bug="errors that are matched by session")
def error_for_free_slot(harness: VerifierHarness) -> None:
    accept = harness.drafter.connect()
    harness.run_valid_round()
    harness.drafter.receive_until_quiet(quiet_ms=0)
    used_slots = {frame.prefix.slot for frame in harness.drafter.received_frames}
    unused_slot = next((slot for slot in range(accept.max_slots) if slot not in used_slots), None)
    if unused_slot is None:
        raise Unsupported("a free slot")
    harness.expect_committed(
        lambda reply: [
            *_error_frames(reply, E.CONTEXT_GAP, Scope.SLOT, Key(unused_slot, reply.key.generation, reply.key.round)),
            *reply.frames,
        ]
    )
    harness.run_valid_round()


@STP.case(108, "ERROR about one of two rounds", "REQ-STP-2", bug="an error that takes a whole batch along")
def error_about_one_of_two(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    first_item, second_item = harness.await_two_steps()
    failed_reply = harness.build_reply(first_item)
    valid_reply = harness.build_reply(second_item)
    harness.wire.send(
        *_error_frames(failed_reply, E.DIGEST_MISMATCH, Scope.SLOT, failed_reply.key), *valid_reply.frames
    )
    expect_outcome(harness.await_outcome(first_item), *_GENERATION_ENDED)
    expect_outcome(harness.await_outcome(second_item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)
    harness.run_valid_round()


@STP.case(109, "one of two rounds is never answered", "REQ-GEN-4", bug="a deadline that ends every slot")
def one_of_two_times_out(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    first_item, second_item = harness.await_two_steps()
    harness.build_reply(first_item)  # the reply is built, but never sent
    # Wait, so that the third round is still in time when the first expires.
    harness.drafter.receive_for(duration_ms=harness.drafter.step_deadline_ms * 6 // 10)
    harness.answer(second_item)
    expect_outcome(harness.await_outcome(second_item), VerifierRoundOutcome.COMMITTED)
    third_item = harness.await_step(second_item.slot)
    expect_outcome(harness.await_lost_round(first_item), *_GENERATION_ENDED)
    harness.answer(third_item)
    expect_outcome(harness.await_outcome(third_item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)
    harness.run_valid_round()


@STP.case(
    110,
    "a reply late in its deadline",
    "REQ-GEN-4",
    bug="giving up before the time that was agreed on",
    level=Level.SHOULD,
)
def reply_just_in_time(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    item = harness.await_step()
    reply = harness.build_reply(item)
    harness.drafter.receive_for(duration_ms=harness.drafter.step_deadline_ms * 7 // 10)
    harness.wire.send(*reply.frames)
    expect_outcome(harness.await_outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


@STP.case(
    111, "a round of a connection that is gone", "REQ-LIF-4", bug="a STEP that is sent again on the next connection"
)
def restart_during_round(harness: VerifierHarness) -> None:
    """Restart the drafter in mid-round. The harness fails any frame that refers to state of the old connection."""
    for _ in range(3):
        harness.drafter.connect()
        harness.await_step()
        harness.drafter.restart()
    harness.connect_and_run_round()


@STP.case(112, "ERROR of scope ROUND ends the round before its deadline", "REQ-ERR-4", bug="waiting for what is over")
def error_ends_round_at_once(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    reply = harness.build_reply(harness.await_step())
    harness.wire.send(*_error_frames(reply, E.CONTEXT_GAP, Scope.ROUND, reply.key))
    expect_outcome(
        harness.await_outcome(reply.item, harness.drafter.step_deadline_ms * 7 // 10),
        VerifierRoundOutcome.NOT_COMMITTED,
        *_GENERATION_ENDED,
    )
    harness.run_valid_round()

"""Conformance cases (family CMT) for which rounds a verifier commits. Spec: SPEC.md 7.6, 7.7, 12.

The drafter answers a round with two frames, ROW and COMPLETION. The verifier then *commits* it by reporting the
accepted drafts, with a digest of all its tokens. These cases put errors, restarts and duplicates around the reply. An
ERROR's *scope* says how much it ends, and a slot starts a new *generation* after it has failed.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Callable, Sequence
from functools import partial

from ...buffers import Buffer
from ...frame import encode_frame
from ...messages import Drain, ErrorMessage, Reset
from ...registry import ErrorCode, Scope
from ..as_drafter import ValidReply, VerifierHarness, VerifierRoundOutcome, expect_outcome
from ..blocks import encode_other_drafts
from ..drafted_rows import one_hot
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed
from .verifier_reply import refuses_reply

CMT = CaseFamily("CMT", Role.VERIFIER)
E = ErrorCode


def _wrong_completion(reply: ValidReply) -> bytes:
    return reply.with_completion(reply_checksum=bytes(8))


def _error_about(reply: ValidReply, code: ErrorCode, scope: Scope) -> Buffer:
    return encode_frame(ErrorMessage(code, scope, reply.item.session, "STEP"), reply.key)


CMT.add(
    103,
    "all rows, then ERROR of scope ROUND",
    "REQ-CMT-5",
    "rows that are used although the round was given up",
    partial(refuses_reply, lambda reply: [reply.row_frame, _error_about(reply, E.CONTEXT_GAP, Scope.ROUND)]),
)
CMT.add(
    104,
    "a wrong reply, then the right one",
    "REQ-ERR-6",
    "a COMPLETION that is dropped where its round must be",
    partial(refuses_reply, lambda reply: [reply.row_frame, _wrong_completion(reply), *reply.frames]),
)


@CMT.case(105, "a reply, and the restart right behind it", "REQ-CMT-5", bug="a commit on another connection")
def reply_then_restart(harness: VerifierHarness) -> None:
    """The harness knows no round on the new connection, so it fails any commit of the old round."""
    harness.connect_and_run_round()
    reply = harness.build_reply(harness.await_step())
    harness.wire.send(*reply.frames, encode_frame(ErrorMessage(E.HELLO_REQUIRED, Scope.CONNECTION, 0, "connection")))
    harness.drafter.await_hello()
    harness.drafter.connect()
    harness.run_valid_rounds(4)


@CMT.case(106, "a reply, and ERROR of scope SLOT right behind it", "REQ-CMT-5", bug="a commit in another generation")
def reply_then_slot_error(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    reply = harness.build_reply(harness.await_step())
    harness.wire.send(*reply.frames, _error_about(reply, E.CONTEXT_GAP, Scope.SLOT))
    harness.await_lost_round(reply.item)
    harness.run_valid_rounds(4)


@CMT.case(
    107, "one slot's reply is wrong, another's is right", "REQ-ERR-6", bug="a fault that takes other rounds along"
)
def one_bad_reply_of_two(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    first, second = harness.await_two_steps()
    bad_reply = harness.build_reply(first)
    valid_reply = harness.build_reply(second)
    harness.wire.send(
        bad_reply.row_frame, valid_reply.row_frame, _wrong_completion(bad_reply), valid_reply.completion_frame
    )
    expect_outcome(
        harness.await_outcome(first),
        VerifierRoundOutcome.NOT_COMMITTED,
        VerifierRoundOutcome.NEW_GENERATION,
        VerifierRoundOutcome.CLOSED,
    )
    expect_outcome(harness.await_outcome(second), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)
    harness.run_valid_round()


def _commits_drafts_of(choose_token: Callable[[int], int], harness: VerifierHarness) -> None:
    """Run rounds whose drafts are all ``choose_token(vocab_size)``. The harness fails a digest over other tokens."""
    harness.drafter.connect()
    token = choose_token(harness.drafter.connection.parameters.compatibility.vocab_size)
    for _ in range(8):
        item = harness.await_step()
        harness.wire.send(*harness.build_reply(item, [one_hot(token)] * item.depth).frames)
        expect_outcome(harness.await_outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


@CMT.case(108, "drafts of token 0", "REQ-CMT-1", bug="a token that is taken for none")
def drafts_of_token_zero(harness: VerifierHarness) -> None:
    _commits_drafts_of(lambda vocab_size: 0, harness)


@CMT.case(109, "drafts of the last token of the vocabulary", "REQ-CMT-1", bug="a bound that is off by one")
def drafts_of_last_token(harness: VerifierHarness) -> None:
    _commits_drafts_of(lambda vocab_size: vocab_size - 1, harness)


@CMT.case(110, "a reply after DRAIN", "REQ-DRN-1", bug="rounds that are given up when the drafter begins to leave")
def reply_after_drain(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    item = harness.await_step()
    reply = harness.build_reply(item)
    harness.wire.send(encode_frame(Drain(harness.drafter.epoch, 2000)), *reply.frames)
    expect_outcome(harness.await_outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


@CMT.case(111, "a second reply with other tokens", "REQ-GEN-2", bug="a reply that replaces the one that was used")
def second_reply(harness: VerifierHarness) -> None:
    """The first reply is complete and ends the round, so the harness fails a commit of the second reply's tokens."""
    harness.connect_and_run_round()
    for _ in range(4):
        item = harness.await_step()
        first_reply = harness.build_reply(item)
        vocab_size = harness.drafter.connection.parameters.compatibility.vocab_size
        harness.wire.send(*first_reply.frames, *encode_other_drafts(first_reply, token=500, vocab_size=vocab_size))
        expect_outcome(harness.await_outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


def _with_late_failure(reply: ValidReply) -> Sequence[Buffer]:
    """Return the valid reply, followed by a COMPLETION that reports a failure."""
    failure = reply.with_completion(status=int(E.DRAFT_FAILED), row_count=0, reply_bytes=0, reply_checksum=bytes(8))
    return [*reply.frames, failure]


@CMT.case(112, "a failed COMPLETION behind a right one", "REQ-GEN-2", bug="a generation that a duplicate can end")
def late_failure(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    log_start = len(harness.drafter.received_frames)
    for _ in range(3):
        harness.expect_committed(_with_late_failure)
    if harness.drafter.received(Reset, since=log_start):
        raise CaseFailed("rounds of one generation", "RESET")

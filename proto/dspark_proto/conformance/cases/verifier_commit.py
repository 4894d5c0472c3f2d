"""Conformance cases (family CMT) for which rounds a verifier commits. Spec: SPEC.md 7.6, 7.7, 12.

The drafter answers a round with two frames, ROW and COMPLETION. The verifier then *commits* it by reporting the
accepted drafts, with a digest of all its tokens. These cases put errors, restarts and duplicates around the reply. An
ERROR's *scope* says how much it ends, and a slot starts a new *generation* after it has failed.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from collections.abc import Callable, Sequence
from functools import partial

from ...buffers import Buffer
from ...frame import encode_frame
from ...messages import Drain, ErrorMessage, Reset
from ...registry import ErrorCode, Scope
from ..as_drafter import HonestReply, VerifierRoundOutcome, VerifierUnderTest
from ..blocks import redrawn
from ..drafted_rows import TOTAL, DraftedRow
from ..record import CaseFamily, Role
from ..verdicts import Unmet

CMT = CaseFamily("CMT", Role.VERIFIER)
E = ErrorCode


def _expect(outcome: VerifierRoundOutcome, *allowed: VerifierRoundOutcome) -> None:
    if outcome not in allowed:
        raise Unmet("the round " + " or ".join(allowed_outcome.value for allowed_outcome in allowed), outcome.value)


def _with_wrong_checksum(reply: HonestReply) -> list[Buffer]:
    """Return the reply's frames with a wrong checksum."""
    return [reply.frames[0], reply.with_completion(reply_checksum=bytes(8))]


def _error_about(reply: HonestReply, code: ErrorCode, scope: Scope) -> Buffer:
    """Encode an ERROR about the reply's round."""
    return encode_frame(ErrorMessage(code, scope, reply.item.session, "STEP"), reply.key)


def _refused(spoil: Callable[[HonestReply], Sequence[Buffer]], t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    t.refuses(spoil)


CMT.add(
    103,
    "all rows, then ERROR of scope ROUND",
    "REQ-CMT-5",
    "rows that are used although the round was given up",
    partial(_refused, lambda reply: [reply.frames[0], _error_about(reply, E.CONTEXT_GAP, Scope.ROUND)]),
)
CMT.add(
    104,
    "a wrong reply, then the right one",
    "REQ-ERR-6",
    "a COMPLETION that is dropped where its round must be",
    partial(_refused, lambda reply: [*_with_wrong_checksum(reply), *reply.frames]),
)


@CMT.case(105, "a reply, and the restart right behind it", "REQ-CMT-5", bug="a commit on another connection")
def then_restart(t: VerifierUnderTest) -> None:
    """The harness knows no round on the new connection, so it fails any commit of the old round."""
    t.peer.connect()
    t.serves()
    reply = t.honest(t.await_step())
    t.wire.send(*reply.frames, encode_frame(ErrorMessage(E.HELLO_REQUIRED, Scope.CONNECTION, 0, "connection")))
    t.peer.await_hello()
    t.peer.connect()
    for _ in range(4):
        t.serves()


@CMT.case(106, "a reply, and ERROR of scope SLOT right behind it", "REQ-CMT-5", bug="a commit in another generation")
def then_error(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    reply = t.honest(t.await_step())
    t.wire.send(*reply.frames, _error_about(reply, E.CONTEXT_GAP, Scope.SLOT))
    t.lost(reply.item)
    for _ in range(4):
        t.serves()


@CMT.case(
    107, "one slot's reply is wrong, another's is right", "REQ-ERR-6", bug="a fault that takes other rounds along"
)
def one_of_two(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    first, second = t.two_steps()
    spoiled_reply = t.honest(first)
    valid_reply = t.honest(second)
    t.wire.send(
        spoiled_reply.frames[0], valid_reply.frames[0], _with_wrong_checksum(spoiled_reply)[1], valid_reply.frames[1]
    )
    _expect(
        t.outcome(first),
        VerifierRoundOutcome.PASSED_OVER,
        VerifierRoundOutcome.NEW_GENERATION,
        VerifierRoundOutcome.CLOSED,
    )
    _expect(t.outcome(second), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)
    t.serves()


def _token_rounds(make_row: Callable[[int], DraftedRow], t: VerifierUnderTest) -> None:
    """Run rounds whose drafts are all the same token. The harness fails a digest over other tokens."""
    t.peer.connect()
    for _ in range(8):
        item = t.await_step()
        t.wire.send(*t.honest(item, [make_row(t.peer.book.parameters.compatibility.vocab_size)] * item.depth).frames)
        _expect(t.outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


CMT.add(
    108,
    "drafts of token 0",
    "REQ-CMT-1",
    "a token that is taken for none",
    partial(_token_rounds, lambda size: DraftedRow((0,), (TOTAL,), 0)),
)
CMT.add(
    109,
    "drafts of the last token of the vocabulary",
    "REQ-CMT-1",
    "a bound that is off by one",
    partial(_token_rounds, lambda size: DraftedRow((size - 1,), (TOTAL,), size - 1)),
)


@CMT.case(110, "a reply after DRAIN", "REQ-DRN-1", bug="rounds that are given up when the drafter begins to leave")
def while_draining(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    item = t.await_step()
    reply = t.honest(item)
    t.wire.send(encode_frame(Drain(t.peer.epoch, 2000)), *reply.frames)
    _expect(t.outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


@CMT.case(111, "a second reply with other tokens", "REQ-GEN-2", bug="a reply that replaces the one that was used")
def second_reply(t: VerifierUnderTest) -> None:
    """The first reply is complete and ends the round, so the harness fails a commit of the second reply's tokens."""
    t.peer.connect()
    t.serves()
    for _ in range(4):
        item = t.await_step()
        first_reply = t.honest(item)
        t.wire.send(*first_reply.frames, *redrawn(first_reply, 500, t.peer.book.parameters.compatibility.vocab_size))
        _expect(t.outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


def _with_late_failure(reply: HonestReply) -> Sequence[Buffer]:
    """Return the valid reply, followed by a COMPLETION with the status DRAFT_FAILED (102)."""
    return [*reply.frames, reply.with_completion(status=102, row_count=0, reply_bytes=0, reply_checksum=bytes(8))]


@CMT.case(112, "a failed COMPLETION behind a right one", "REQ-GEN-2", bug="a generation that a duplicate can end")
def late_failure(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    log_start = len(t.peer.log)
    for _ in range(3):
        t.accepts(_with_late_failure)
    if any(isinstance(frame.message, Reset) for frame in t.peer.log[log_start:]):
        raise Unmet("rounds of one generation", "RESET")

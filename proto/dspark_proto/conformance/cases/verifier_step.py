"""Conformance cases (family STP) for what ends a verifier's round, and what must not. Spec: SPEC.md 3.3, 7.4, 12.

In a *round*, the verifier's STEP asks for drafts and awaits the reply until a deadline. An ERROR names a round by its
*key* (slot, generation, round), and its *scope* says how much it ends. A failed slot starts a new generation. These
cases send such errors, fail one slot beside another, and reply late.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from collections.abc import Callable, Sequence
from functools import partial

from ...buffers import Buffer
from ...frame import encode_frame
from ...messages import ErrorMessage
from ...prefix import NO_KEY, Key
from ...registry import ErrorCode, Scope
from ..as_drafter import HonestReply, VerifierRoundOutcome, VerifierUnderTest
from ..record import CaseFamily, Level, Role
from ..verdicts import Unmet, Unsupported

STP = CaseFamily("STP", Role.VERIFIER)
E = ErrorCode
_GENERATION_ENDED = (VerifierRoundOutcome.NEW_GENERATION, VerifierRoundOutcome.CLOSED)


def _expect(outcome: VerifierRoundOutcome, *allowed: VerifierRoundOutcome) -> None:
    if outcome not in allowed:
        raise Unmet("the round " + " or ".join(allowed_outcome.value for allowed_outcome in allowed), outcome.value)


def _ends_nothing(make: Callable[[HonestReply], Sequence[Buffer]], t: VerifierUnderTest) -> None:
    """Send the frames of ``make``, which must end nothing, and require that the valid reply after them is used."""
    t.peer.connect()
    for _ in range(3):
        t.serves()
    t.accepts(lambda reply: [*make(reply), *reply.frames])
    t.serves()


def _error(reply: HonestReply, code: ErrorCode, scope: Scope, key: Key, session: int | None = None) -> list[Buffer]:
    """Return an ERROR frame under ``key``, in a list. It names ``session``, by default the session of ``reply``."""
    error_session = reply.item.session if session is None else session
    return [encode_frame(ErrorMessage(code, scope, error_session, "test"), key)]


def _error_about_previous_round(reply: HonestReply) -> Sequence[Buffer]:
    key = reply.key
    return _error(reply, E.CONTEXT_GAP, Scope.ROUND, Key(key.slot, key.generation, key.round - 1))


def _errors_without_key(reply: HonestReply) -> Sequence[Buffer]:
    scopes = (Scope.ROUND, Scope.SLOT, Scope.SESSION)
    return [frame for scope in scopes for frame in _error(reply, E.CONTEXT_GAP, scope, NO_KEY)]


def _hello_required(reply: HonestReply) -> Sequence[Buffer]:
    return _error(reply, E.HELLO_REQUIRED, Scope.FRAME, reply.key)


for _number, _title, _requirement, _bug, _make in (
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
        _hello_required,
    ),
):
    STP.add(_number, _title, _requirement, _bug, partial(_ends_nothing, _make))


@STP.case(106, "a code of a bad frame, with scope SLOT", "REQ-ERR-7", bug="a reaction to the code and not to the scope")
def wide_scope(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    reply = t.honest(t.await_step())
    t.wire.send(*_error(reply, E.BAD_PADDING, Scope.SLOT, reply.key), *reply.frames)
    _expect(t.lost(reply.item), *_GENERATION_ENDED)
    t.serves()


@STP.case(107, "ERROR for a free slot that names a live session", "REQ-GEN-2", bug="errors that are matched by session")
def free_slot(t: VerifierUnderTest) -> None:
    accept = t.peer.connect()
    t.serves()
    t.peer.drain_frames(0)
    used_slots = {frame.prefix.slot for frame in t.peer.log}
    unused_slot = next((slot for slot in range(accept.max_slots) if slot not in used_slots), None)
    if unused_slot is None:
        raise Unsupported("a free slot")
    t.accepts(
        lambda reply: [
            *_error(reply, E.CONTEXT_GAP, Scope.SLOT, Key(unused_slot, reply.key.generation, reply.key.round)),
            *reply.frames,
        ]
    )
    t.serves()


@STP.case(108, "ERROR about one of two rounds", "REQ-STP-2", bug="an error that takes a whole batch along")
def one_item(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    first, second = t.two_steps()
    failed_reply = t.honest(first)
    valid_reply = t.honest(second)
    t.wire.send(*_error(failed_reply, E.DIGEST_MISMATCH, Scope.SLOT, failed_reply.key), *valid_reply.frames)
    _expect(t.outcome(first), *_GENERATION_ENDED)
    _expect(t.outcome(second), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)
    t.serves()


@STP.case(109, "one of two rounds is never answered", "REQ-GEN-4", bug="a deadline that ends every slot")
def one_unanswered(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    first, second = t.two_steps()
    t.honest(first)  # the reply is built, but never sent
    t.peer.watch(t.peer.step_ms * 6 // 10)  # so that the third round is still in time when the first expires
    t.answer(second)
    _expect(t.outcome(second), VerifierRoundOutcome.COMMITTED)
    third = t.await_step(second.slot)
    _expect(t.lost(first), *_GENERATION_ENDED)
    t.answer(third)
    _expect(t.outcome(third), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)
    t.serves()


@STP.case(
    110,
    "a reply late in its deadline",
    "REQ-GEN-4",
    bug="giving up before the time that was agreed on",
    level=Level.SHOULD,
)
def late_in_time(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    item = t.await_step()
    reply = t.honest(item)
    t.peer.watch(t.peer.step_ms * 7 // 10)
    t.wire.send(*reply.frames)
    _expect(t.outcome(item), VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED)


@STP.case(
    111, "a round of a connection that is gone", "REQ-LIF-4", bug="a STEP that is sent again on the next connection"
)
def after_restart(t: VerifierUnderTest) -> None:
    """Restart the drafter in mid-round. The harness fails any frame that refers to state of the old connection."""
    for _ in range(3):
        t.peer.connect()
        t.await_step()
        t.peer.restart()
    t.peer.connect()
    t.serves()


@STP.case(112, "ERROR of scope ROUND ends the round before its deadline", "REQ-ERR-4", bug="waiting for what is over")
def ends_at_once(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    reply = t.honest(t.await_step())
    t.wire.send(*_error(reply, E.CONTEXT_GAP, Scope.ROUND, reply.key))
    _expect(t.outcome(reply.item, t.peer.step_ms * 7 // 10), VerifierRoundOutcome.PASSED_OVER, *_GENERATION_ENDED)
    t.serves()

"""Conformance cases (family TOK) for verifiers that send token ids in place of hidden states. Spec: SPEC.md 7.10.

This needs wire version 2.1. A verifier whose HELLO names *taps* (hidden states) is skipped. A *digest* is a running
hash of the committed tokens, which starts from a *scope*, the salt of the prefix cache. A *filler* is a padding row
after a drafter has stopped early.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed. So most
scripts only have to create a situation.
"""

from collections.abc import Sequence
from functools import partial

from ...buffers import Buffer
from ...hello import Reject
from ...negotiation import compatibility_of, spoken_versions
from ...registry import ErrorCode, WireVersion
from ..as_drafter import HonestReply, VerifierUnderTest
from ..forge import flipped
from ..record import NO_TAPS, CaseFamily, Role
from ..verdicts import TimedOut, Unmet
from .verifier_hello import bad_accept

TOK = CaseFamily("TOK", Role.VERIFIER, (NO_TAPS,))


def _require_no_older_version(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    (lowest_version,) = spoken_versions(compatibility_of(hello), drafter=False)
    if min(hello.wire_versions) < lowest_version:
        raise Unmet(
            f"no version below {lowest_version.text}", str(hello.wire_versions), actual_frame=t.peer.hello_frame
        )


@TOK.case(100, "HELLO without taps", "REQ-TOK-2", bug="a compat that the version does not have")
def right_hello(t: VerifierUnderTest) -> None:
    _require_no_older_version(t)
    t.peer.connect()
    t.serves()


@TOK.case(101, "a drafter of 2.0 is no reason for a lower version", "REQ-TOK-2", bug="a fallback that cannot work")
def no_fallback(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    t.wire.say(Reject(t.peer.epoch, hello.epoch, hello.serial, ErrorCode.BAD_VERSION, "HELLO.wire_versions", "", ""))
    try:
        t.peer.await_hello()
    except TimedOut:
        t.inform("the verifier does not ask again")
        return
    right_hello(t)


TOK.add(
    102,
    "ACCEPT with tap row bytes",
    "REQ-TOK-1",
    "a drafter that waits for taps",
    partial(bad_accept, lambda accept, hello: {"tap_row_bytes": 4}),
)
TOK.add(
    103,
    "ACCEPT of 2.0",
    "REQ-HEL-15",
    "a silent downgrade",
    partial(bad_accept, lambda accept, hello: {"wire_version": int(WireVersion.V2_0)}),
)


@TOK.case(104, "every STEP brings the committed tokens", "REQ-TOK-4", bug="a body that is not what was committed")
def rounds(t: VerifierUnderTest) -> None:
    t.peer.connect()
    for _ in range(16):
        t.serves()


def _with_damaged_row(reply: HonestReply) -> Sequence[Buffer]:
    return [flipped(reply.frames[0], -64), reply.frames[1]]


@TOK.case(105, "tokens of a round without drafts arrive", "REQ-TOK-6", bug="a gap in the drafter's text")
def after_refusal(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    for _ in range(4):
        t.attempt(_with_damaged_row)
    t.refuses(_with_damaged_row)


def _failed_completion(reply: HonestReply) -> Sequence[Buffer]:
    status = int(ErrorCode.DRAFT_FAILED)
    return [reply.with_completion(status=status, row_count=0, reply_bytes=0, reply_checksum=bytes(8))]


@TOK.case(106, "digests start from the scope of RESET", "REQ-SCP-1", bug="a scope that only OPEN names")
def after_reset(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    t.kills(_failed_completion)
    for _ in range(3):
        t.serves()


@TOK.case(107, "token ids are paid for with credit", "REQ-CTX-4", bug="credit that counts bytes of taps")
def credit(t: VerifierUnderTest) -> None:
    t.credit.starve(2)
    t.peer.grants_credit = True
    t.credit.grant()
    t.serves()


@TOK.case(108, "replies that end in fillers", "REQ-FIL-3", bug="a filler that is taken for a fault")
def fillers(t: VerifierUnderTest) -> None:
    t.peer.connect()
    for real_rows in (2, 1):
        t.real_rows = real_rows
        t.serves()

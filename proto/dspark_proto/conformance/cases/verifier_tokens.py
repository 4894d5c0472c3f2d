"""Conformance cases (family TOK) for verifiers that send token ids in place of hidden states. Spec: SPEC.md 7.10.

This needs wire version 2.1. A verifier whose HELLO names taps is skipped. A *digest* is a running hash of the committed
tokens, which starts from a *scope*, the salt of the prefix cache.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Sequence
from functools import partial

from ...buffers import Buffer
from ...negotiation import compatibility_of, spoken_versions
from ...registry import ErrorCode, WireVersion
from ..as_drafter import ValidReply, VerifierHarness
from ..forge import flip_bit
from ..record import NO_TAPS, CaseFamily, Role
from ..verdicts import CaseFailed, TimedOut
from .verifier_hello import refuses_changed_accept

TOK = CaseFamily("TOK", Role.VERIFIER, (NO_TAPS,))


def _require_no_older_version(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    (lowest_version,) = spoken_versions(compatibility_of(hello), drafter=False)
    if min(hello.wire_versions) < lowest_version:
        raise CaseFailed(
            f"no version below {lowest_version.text}",
            str(hello.wire_versions),
            actual_frame=harness.drafter.hello_frame,
        )


@TOK.case(100, "HELLO without taps", "REQ-TOK-2", bug="a compat that the version does not have")
def valid_hello(harness: VerifierHarness) -> None:
    _require_no_older_version(harness)
    harness.connect_and_run_round()


@TOK.case(101, "a drafter of 2.0 is no reason for a lower version", "REQ-TOK-2", bug="a fallback that cannot work")
def no_fallback(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    harness.drafter.reject(hello, ErrorCode.BAD_VERSION, "HELLO.wire_versions")
    try:
        harness.drafter.await_hello()
    except TimedOut:
        harness.note_choice("the verifier does not ask again")
        return
    valid_hello(harness)


TOK.add(
    102,
    "ACCEPT with tap row bytes",
    "REQ-TOK-1",
    "a drafter that waits for taps",
    partial(refuses_changed_accept, lambda accept, hello: {"tap_row_bytes": 4}),
)
TOK.add(
    103,
    "ACCEPT of 2.0",
    "REQ-HEL-15",
    "a silent downgrade",
    partial(refuses_changed_accept, lambda accept, hello: {"wire_version": int(WireVersion.V2_0)}),
)


@TOK.case(104, "every STEP brings the committed tokens", "REQ-TOK-4", bug="a body that is not what was committed")
def valid_rounds(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    harness.run_valid_rounds(16)


def _with_damaged_row(reply: ValidReply) -> Sequence[Buffer]:
    return [flip_bit(reply.row_frame, -64), reply.completion_frame]


@TOK.case(105, "tokens of a round without drafts arrive", "REQ-TOK-6", bug="a gap in the drafter's text")
def after_bad_reply(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    for _ in range(4):
        harness.try_reply(_with_damaged_row)
    harness.expect_refused(_with_damaged_row)


def _failed_completion(reply: ValidReply) -> Sequence[Buffer]:
    status = int(ErrorCode.DRAFT_FAILED)
    return [reply.with_completion(status=status, row_count=0, reply_bytes=0, reply_checksum=bytes(8))]


@TOK.case(106, "digests start from the scope of RESET", "REQ-SCP-1", bug="a scope that only OPEN names")
def after_reset(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.expect_slot_reset(_failed_completion)
    harness.run_valid_rounds(3)


@TOK.case(107, "token ids are paid for with credit", "REQ-CTX-4", bug="credit that counts bytes of taps")
def token_ids_need_credit(harness: VerifierHarness) -> None:
    harness.credit.connect_with_limit(2)
    harness.credit.grant()
    harness.run_valid_round()


@TOK.case(108, "replies that end in fillers", "REQ-FIL-3", bug="a filler that is taken for a fault")
def fillers(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    for real_rows in (2, 1):
        harness.real_draft_count = real_rows
        harness.run_valid_round()

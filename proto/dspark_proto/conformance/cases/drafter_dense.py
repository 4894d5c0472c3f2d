"""Conformance cases (families ROW, OPN and HEL) for drafters that offer dense rows. Spec: SPEC.md 6, 7.1, 7.5.

A sparse row lists only the top tokens, up to the *support*. A *dense* row has a value for every token of the
vocabulary, and needs the capability DENSE_ROWS on both sides. All cases but the last two are skipped for a drafter
without it.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace

from ...frame import encode_frame
from ...messages import Row
from ...negotiation import hello_message
from ...registry import Capability, ErrorCode, Lane, Representation, SupportPolicy
from ..as_verifier.steps import run_round_and_retry
from ..as_verifier.under_test import DrafterHarness
from ..facts import allows_lane
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed

ROW = CaseFamily("ROW", Role.DRAFTER)
OPN = CaseFamily("OPN", Role.DRAFTER)
HEL = CaseFamily("HEL", Role.DRAFTER)
E = ErrorCode
DENSE_ROWS_BIT = Capability.DENSE_ROWS.mask


def connect_dense(harness: DrafterHarness) -> None:
    """Connect with dense rows. Skips the case if the drafter does not offer them."""
    dense_hello = hello_message(replace(harness.handshake.parameters(), dense_rows=True), serial=0)
    accept = harness.connect(capabilities=DENSE_ROWS_BIT, reply_bytes=dense_hello.reply_bytes)
    harness.skip_unless(bool(accept.capabilities & DENSE_ROWS_BIT), "dense rows")


def _vocab_size(harness: DrafterHarness) -> int:
    return harness.facts.compatibility.vocab_size


@ROW.case(20, "dense rows have a value for every token", "REQ-ROW-2", bug="rows of the used tokens alone, or with ids")
def entry_for_every_token(harness: DrafterHarness) -> None:
    connect_dense(harness)
    harness.open_slot(support=SupportPolicy.DENSE)
    for accepted in range(3):
        reply = harness.run_round(accept=accepted)
        if set(reply.entries) != {_vocab_size(harness)}:
            raise CaseFailed(f"{_vocab_size(harness)} entries in each row", str(reply.entries))


@ROW.case(21, "a retry of dense rows has the same bytes", "REQ-STP-7", bug="a second draw under one key")
def retry_gets_same_bytes(harness: DrafterHarness) -> None:
    connect_dense(harness)
    harness.open_slot(support=SupportPolicy.DENSE)
    run_round_and_retry(harness)


@ROW.case(
    22, "dense and sparse sessions beside each other", "REQ-ROW-2", bug="one size for all sessions of a connection"
)
def dense_beside_sparse(harness: DrafterHarness) -> None:
    connect_dense(harness)
    harness.skip_unless(harness.negotiated.max_slots > 1, "two slots")
    harness.open_slot(support=SupportPolicy.DENSE)
    harness.open_slot(1)
    harness.run_round()
    harness.run_round(1)
    harness.run_round(accept=1)


@ROW.case(23, "dense rows of a greedy request have one count", "REQ-ROW-6", bug="greedy drafts with a distribution")
def greedy_rows_are_one_hot(harness: DrafterHarness) -> None:
    connect_dense(harness)
    harness.skip_unless(allows_lane(harness.facts, Lane.GREEDY), "the greedy lane")
    harness.open_slot(support=SupportPolicy.DENSE, lane=Lane.GREEDY)
    harness.run_round()


@ROW.case(24, "dense frames of one size, whatever is drafted", "REQ-SEC-5", bug="lengths that tell what was drafted")
def constant_frame_size(harness: DrafterHarness) -> None:
    connect_dense(harness)
    harness.open_slot(support=SupportPolicy.DENSE)
    sizes = {tuple(len(raw) for raw in harness.run_round(accept=n % 3).frames) for n in range(4)}
    if len(sizes) != 1:
        raise CaseFailed("one size of replies", str(sorted(sizes)))


@ROW.case(25, "dense rows are called dense", "REQ-VER-1", bug="a representation that does not fit the bodies")
def labelled_dense(harness: DrafterHarness) -> None:
    connect_dense(harness)
    harness.open_slot(support=SupportPolicy.DENSE)
    item = harness.make.step_item()
    harness.send_step(item)
    row, raw = harness.wire.expect_message(Row)
    if (row.representation, row.support) != (Representation.DENSE, 0):
        raise CaseFailed(
            "representation DENSE and support 0", f"{row.representation.name}, {row.support}", actual_frame=raw
        )
    while isinstance(harness.wire.next_frame("COMPLETION")[0].message, Row):
        pass  # skip the rest of the reply


@HEL.case(70, "reply bytes of dense rows", "REQ-HEL-7", bug="staging of sparse rows for dense ones")
def dense_reply_bytes(harness: DrafterHarness) -> None:
    connect_dense(harness)
    terms = harness.negotiated
    # Each row has a 16-byte record, and 8 bytes per sparse entry or 4 bytes per dense entry.
    expected_bytes = terms.max_depth * (16 + max(8 * terms.max_support, 4 * _vocab_size(harness)))
    if terms.reply_bytes != expected_bytes:
        raise CaseFailed(f"{expected_bytes} reply bytes", str(terms.reply_bytes))


@HEL.case(71, "dense rows that are not asked for", "REQ-HEL-13", bug="a capability that only one side has")
def capability_not_requested(harness: DrafterHarness) -> None:
    accept = harness.connect()
    if accept.capabilities:
        raise CaseFailed("no capabilities", f"{accept.capabilities:#x}")
    harness.open_slot()
    harness.run_round()


@OPN.case(20, "OPEN of dense rows without the capability", "REQ-OPN-4", bug="rows of a size that nobody has memory for")
def open_without_capability(harness: DrafterHarness) -> None:
    harness.connect()
    message, key = harness.make.open_message(support=SupportPolicy.DENSE)
    harness.expect_error(E.SUPPORT_OUT_OF_RANGE, encode_frame(message, key), key)
    harness.open_slot()
    harness.run_round()

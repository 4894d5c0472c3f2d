"""Conformance cases (family BAR) for drafters that offer the capability BARE_TOKENS. Spec: SPEC.md 7.12.

A CONTEXT message normally carries taps for a run of positions, which are its *rows*. A *bare* CONTEXT carries only
their token ids, and uses no flow-control *credit*. All cases but the last are skipped for a drafter without the
capability.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace
from typing import Any

from ...frame import encode_frame
from ...messages import Context
from ...prefix import Key
from ...registry import Capability, ErrorCode
from ..as_verifier.under_test import DrafterHarness
from ..judging import expect_equal
from ..record import CaseFamily, Role
from .drafter_tokens import expect_context_refused, expect_step_refused, tokens_body

BAR = CaseFamily("BAR", Role.DRAFTER)
E = ErrorCode
BARE_TOKENS_BIT = Capability.BARE_TOKENS.mask


def _connect_and_open(harness: DrafterHarness, **changes: Any) -> None:
    """Negotiate bare tokens, and open a slot.

    A drafter that reads the final norm is skipped, because its round may fail after taps that it never received.
    """
    harness.skip_unless(not harness.facts.compatibility.reads_final_norm, "drafting without the final norm")
    accept = harness.connect(capabilities=BARE_TOKENS_BIT, **changes)
    harness.skip_unless(bool(accept.capabilities & BARE_TOKENS_BIT), "bare tokens")
    harness.open_slot(prompt_rows=0)


def _bare_context_frame(harness: DrafterHarness, rows: int, gap: int = 0) -> memoryview:
    """Build a bare CONTEXT of ``rows`` tokens, which starts ``gap`` positions after the end of slot 0's context."""
    tracked = harness.slots[0]
    descriptor, body = tokens_body(
        harness, *(harness.make.token_at(tracked, tracked.context_end + row) for row in range(rows))
    )
    return encode_frame(
        Context(tracked.session, tracked.context_end + gap, rows, (descriptor,)), Key(0, tracked.generation), [body]
    )


def _send_bare_context(harness: DrafterHarness, rows: int) -> None:
    harness.wire.send(_bare_context_frame(harness, rows))
    harness.slots[0].context_end += rows


@BAR.case(1, "bare tokens before and between taps", "REQ-BAR-1", bug="a capability that is only claimed")
def mixed_with_taps(harness: DrafterHarness) -> None:
    _connect_and_open(harness)
    for rows in (5, 40):
        _send_bare_context(harness, rows)
        harness.send_context(0, 3)
    harness.run_round()
    harness.run_round(accept=1)


@BAR.case(2, "bare tokens need no credit", "REQ-BAR-2", bug="a long text that waits for PONGs")
def needs_no_credit(harness: DrafterHarness) -> None:
    _connect_and_open(harness, context_credit_rows=4)
    _send_bare_context(harness, 9)
    harness.send_context(0, harness.negotiated.context_credit_rows)
    harness.run_round()


@BAR.case(3, "refused bare tokens bring no credit back", "REQ-BAR-2", bug="two sides with two counts")
def refusal_returns_no_credit(harness: DrafterHarness) -> None:
    _connect_and_open(harness, context_credit_rows=8)
    harness.expect_error(E.CONTEXT_GAP, _bare_context_frame(harness, 8, gap=3), Key(0, harness.slots[0].generation))
    expect_equal("the limit of the credit", harness.negotiated.context_credit_rows, harness.wire.credit_limit)


@BAR.case(4, "a bare token beyond the vocabulary", "REQ-BAR-3", bug="a table that is read out of bounds")
def token_out_of_range(harness: DrafterHarness) -> None:
    _connect_and_open(harness)
    expect_context_refused(
        harness, E.TOKEN_OUT_OF_RANGE, tokens_body(harness, 0, harness.facts.compatibility.vocab_size)
    )


@BAR.case(5, "a digest over other tokens than the bare ones", "REQ-BAR-3", bug="drafting for another history")
def wrong_digest(harness: DrafterHarness) -> None:
    _connect_and_open(harness)
    _send_bare_context(harness, 6)
    harness.send_context(0, 2)
    expect_step_refused(
        harness, E.DIGEST_MISMATCH, replace(harness.make.step_item(tap_rows=0), prefix_digest=b"\1" * 8)
    )


@BAR.case(6, "bare tokens that were not agreed on", "REQ-BAR-1", bug="taps that got lost unnoticed")
def not_negotiated(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.compatibility.reads_taps, "drafting from taps")
    harness.connect_and_open()
    expect_context_refused(harness, E.BAD_DESCRIPTOR, tokens_body(harness, 1))

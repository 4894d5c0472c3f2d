"""Conformance cases (family BAR) for drafters that offer the capability BARE_TOKENS. Spec: SPEC.md 7.12.

A CONTEXT message normally carries the target's hidden states (*taps*) for a run of positions. A *bare* CONTEXT carries
only their token ids, and uses no flow-control *credit*. All cases but the last are skipped for a drafter without the
capability.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from dataclasses import replace
from typing import Any

from ...frame import encode_frame
from ...messages import Context
from ...prefix import Key
from ...registry import Capability, ErrorCode
from ..as_verifier import DrafterUnderTest
from ..judging import same
from ..record import CaseFamily, Role
from . import drafter_tokens as tok

BAR = CaseFamily("BAR", Role.DRAFTER)
E = ErrorCode
BARE = Capability.BARE_TOKENS.mask


def _connect_and_open(t: DrafterUnderTest, **changes: Any) -> None:
    """Negotiate bare tokens, and open a slot.

    A drafter that reads the final norm is skipped, because its round may fail after taps that it never received.
    """
    t.require(not t.facts.compatibility.reads_final_norm, "drafting without the final norm")
    t.require(bool(t.hello(capabilities=BARE, **changes).capabilities & BARE), "bare tokens")
    t.open(prompt=0)


def _frame(t: DrafterUnderTest, rows: int, gap: int = 0) -> memoryview:
    """Build a bare CONTEXT of ``rows`` tokens, which starts ``gap`` positions after the end of slot 0's context."""
    book = t.slots[0]
    descriptor, body = tok.tokens_body(t, *(t.make.token_at(book, book.end + row) for row in range(rows)))
    return encode_frame(Context(book.session, book.end + gap, rows, (descriptor,)), Key(0, book.generation), [body])


def _send(t: DrafterUnderTest, rows: int) -> None:
    t.wire.send(_frame(t, rows))
    t.slots[0].end += rows


@BAR.case(1, "bare tokens before and between taps", "REQ-BAR-1", bug="a capability that is only claimed")
def taken(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    for rows in (5, 40):
        _send(t, rows)
        t.context(0, 3)
    t.round()
    t.round(accept=1)


@BAR.case(2, "bare tokens need no credit", "REQ-BAR-2", bug="a long text that waits for PONGs")
def free(t: DrafterUnderTest) -> None:
    _connect_and_open(t, context_credit_rows=4)
    _send(t, 9)
    t.context(0, t.terms.context_credit_rows)
    t.round()


@BAR.case(3, "refused bare tokens bring no credit back", "REQ-BAR-2", bug="two sides with two counts")
def refused(t: DrafterUnderTest) -> None:
    _connect_and_open(t, context_credit_rows=8)
    t.refuses(E.CONTEXT_GAP, _frame(t, 8, gap=3), Key(0, t.slots[0].generation))
    same("the limit of the credit", t.terms.context_credit_rows, t.wire.credit_limit)


@BAR.case(4, "a bare token beyond the vocabulary", "REQ-BAR-3", bug="a table that is read out of bounds")
def out_of_range(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    tok.context_is_refused(t, E.TOKEN_OUT_OF_RANGE, tok.tokens_body(t, 0, t.facts.compatibility.vocab_size))


@BAR.case(5, "a digest over other tokens than the bare ones", "REQ-BAR-3", bug="drafting for another history")
def wrong_digest(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    _send(t, 6)
    t.context(0, 2)
    tok.step_is_refused(t, E.DIGEST_MISMATCH, replace(t.make.item(tap_rows=0), prefix_digest=b"\1" * 8))


@BAR.case(6, "bare tokens that were not agreed on", "REQ-BAR-1", bug="taps that got lost unnoticed")
def unagreed(t: DrafterUnderTest) -> None:
    t.require(t.facts.compatibility.reads_taps, "drafting from taps")
    tok.ready(t)
    tok.context_is_refused(t, E.BAD_DESCRIPTOR, tok.tokens_body(t, 1))

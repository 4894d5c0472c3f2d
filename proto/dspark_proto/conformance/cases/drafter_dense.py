"""Conformance cases (families ROW, OPN and HEL) for drafters that offer dense rows. Spec: SPEC.md 6, 7.1, 7.5.

A *row* is the distribution that one draft was drawn from. A sparse row lists only the top tokens, up to the *support*.
A *dense* row has a value for every token of the vocabulary, and needs the capability DENSE_ROWS on both sides. All
cases but the last two are skipped for a drafter without it.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from dataclasses import replace

from ...frame import encode_frame
from ...messages import Row
from ...negotiation import hello_message
from ...registry import Capability, ErrorCode, Lane, Representation, SupportPolicy
from ..as_verifier import DrafterUnderTest
from ..record import CaseFamily, Role
from ..verdicts import Unmet

ROW = CaseFamily("ROW", Role.DRAFTER)
OPN = CaseFamily("OPN", Role.DRAFTER)
HEL = CaseFamily("HEL", Role.DRAFTER)
E = ErrorCode
DENSE = Capability.DENSE_ROWS.mask


def connect_dense(t: DrafterUnderTest) -> None:
    """Connect with dense rows. Skips the case if the drafter does not offer them."""
    offer = hello_message(replace(t.handshake.parameters(), dense_rows=True), 0)
    accept = t.hello(capabilities=DENSE, reply_bytes=offer.reply_bytes)
    t.require(bool(accept.capabilities & DENSE), "dense rows")


def _vocab_size(t: DrafterUnderTest) -> int:
    return t.facts.compatibility.vocab_size


@ROW.case(20, "dense rows have a value for every token", "REQ-ROW-2", bug="rows of the used tokens alone, or with ids")
def dense(t: DrafterUnderTest) -> None:
    connect_dense(t)
    t.open(support=SupportPolicy.DENSE)
    for accepted in range(3):
        reply = t.round(accept=accepted)
        if set(reply.entries) != {_vocab_size(t)}:
            raise Unmet(f"{_vocab_size(t)} entries in each row", str(reply.entries))


@ROW.case(21, "a retry of dense rows has the same bytes", "REQ-STP-7", bug="a second draw under one key")
def retried(t: DrafterUnderTest) -> None:
    connect_dense(t)
    t.open(support=SupportPolicy.DENSE)
    item = t.make.item()
    t.step(item)
    first = t.reply(item)
    t.wire.send(t.make.step_frame(item))
    t.same_bytes(first.frames, t.reply(item).frames)


@ROW.case(
    22, "dense and sparse sessions beside each other", "REQ-ROW-2", bug="one size for all sessions of a connection"
)
def mixed(t: DrafterUnderTest) -> None:
    connect_dense(t)
    t.require(t.terms.max_slots > 1, "two slots")
    t.open(support=SupportPolicy.DENSE)
    t.open(1)
    t.round()
    t.round(1)
    t.round(accept=1)


@ROW.case(23, "dense rows of a greedy request have one count", "REQ-ROW-6", bug="greedy drafts with a distribution")
def greedy(t: DrafterUnderTest) -> None:
    connect_dense(t)
    t.require(bool(t.facts.compatibility.lanes & 1 << (Lane.GREEDY - 1)), "the greedy lane")
    t.open(support=SupportPolicy.DENSE, lane=Lane.GREEDY)
    t.round()


@ROW.case(24, "dense frames of one size, whatever is drafted", "REQ-SEC-5", bug="lengths that tell what was drafted")
def constant(t: DrafterUnderTest) -> None:
    connect_dense(t)
    t.open(support=SupportPolicy.DENSE)
    sizes = {tuple(len(raw) for raw in t.round(accept=n % 3).frames) for n in range(4)}
    if len(sizes) != 1:
        raise Unmet("one size of replies", str(sorted(sizes)))


@ROW.case(25, "dense rows are called dense", "REQ-VER-1", bug="a representation that does not fit the bodies")
def named(t: DrafterUnderTest) -> None:
    connect_dense(t)
    t.open(support=SupportPolicy.DENSE)
    item = t.make.item()
    t.step(item)
    frame, raw = t.wire.expect(Row)
    row = frame.message
    assert isinstance(row, Row)
    if (row.representation, row.support) != (Representation.DENSE, 0):
        raise Unmet("representation DENSE and support 0", f"{row.representation.name}, {row.support}", actual_frame=raw)
    while isinstance(frame.message, Row):
        frame, _ = t.wire.next("COMPLETION")


@HEL.case(70, "reply bytes of dense rows", "REQ-HEL-7", bug="staging of sparse rows for dense ones")
def sizes(t: DrafterUnderTest) -> None:
    connect_dense(t)
    terms = t.terms
    # Each row has a 16-byte record, and 8 bytes per sparse entry or 4 bytes per dense entry.
    expected_bytes = terms.max_depth * (16 + max(8 * terms.max_support, 4 * _vocab_size(t)))
    if terms.reply_bytes != expected_bytes:
        raise Unmet(f"{expected_bytes} reply bytes", str(terms.reply_bytes))


@HEL.case(71, "dense rows that are not asked for", "REQ-HEL-13", bug="a capability that only one side has")
def not_asked(t: DrafterUnderTest) -> None:
    accept = t.hello()
    if accept.capabilities:
        raise Unmet("no capabilities", f"{accept.capabilities:#x}")
    t.open()
    t.round()


@OPN.case(20, "OPEN of dense rows without the capability", "REQ-OPN-4", bug="rows of a size that nobody has memory for")
def without(t: DrafterUnderTest) -> None:
    t.hello()
    message, key = t.make.open_message(support=SupportPolicy.DENSE)
    t.refuses(E.SUPPORT_OUT_OF_RANGE, encode_frame(message, key), key)
    t.open()
    t.round()

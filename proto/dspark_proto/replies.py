"""Assembles a drafter's reply on the verifier: copies its ROW frames into a buffer, and checks it at COMPLETION.

A *row* is one draft with its distribution. Each round leases a *block* of preallocated memory (*staging*) for its rows.
A large body can be *placed*, which means that the transport receives it directly into that block.

No row is visible before the whole reply has been validated. Body checksums are checked on the received bytes. The reply
checksum and the rows' CRCs are checked on the block, so damage during the copy is found too. Spec: SPEC.md 7.5 and 7.6.
"""

from .bodies import BodyDescriptor, have_shapes
from .buffers import aligned
from .checksums import body_checksum
from .errors import RemoteProtocolError
from .events import ProposalReady
from .frame import check_body
from .limits import ALIGNMENT_BYTES
from .messages import Completion, Row
from .negotiation import Negotiated
from .prefix import Prefix
from .registry import ErrorCode
from .rows import RECORD_BYTES, ReplyLayout, check_reply, implied_entries
from .slots import VerifierSlot
from .staging import Lease

type Spans = tuple[tuple[int, int], ...]
"""The offset and the size in the slot's block of each body of a ROW."""


def stage_rows(slot: VerifierSlot, row: Row, view: memoryview) -> None:
    """Copy the arrays (*bodies*) of the ROW frame ``view`` into the slot's block.

    Raises :class:`RemoteProtocolError` as :func:`expected_spans` does, BAD_PADDING or BAD_BODY_CHECKSUM.
    """
    _, lease = _layout_and_lease(slot)
    _stage_bodies(row.bodies, view, lease.storage, expected_spans(slot, row))
    slot.rows_received += row.row_count


def stage_placed_rows(slot: VerifierSlot, row: Row, head: memoryview, body: memoryview) -> None:
    """Do what :func:`stage_rows` does, for a ROW whose last ``body`` is placed. ``head`` is the rest of the frame."""
    _, lease = _layout_and_lease(slot)
    _stage_bodies(row.bodies[:-1], head, lease.storage, expected_spans(slot, row)[:-1])
    check_body(row.bodies[-1], body)
    slot.rows_received += row.row_count


def find_placement(slot: VerifierSlot, prefix: Prefix) -> memoryview | None:
    """Return the memory in which to place the last body of the ROW whose header is ``prefix``, or None.

    The number of rows is inferred from the frame's size. The result is None if no number fits, if the body has padding,
    or if rows are so small that several numbers give the same size.
    """
    layout, lease = _layout_and_lease(slot)
    if layout.row_bytes < ALIGNMENT_BYTES:
        return None
    row_count = prefix.body_bytes // (RECORD_BYTES + layout.ids_row_bytes + layout.row_bytes)
    if not 0 < row_count <= layout.depth - slot.rows_received or layout.body_bytes(row_count) != prefix.body_bytes:
        return None
    start, length = layout.spans(slot.rows_received, row_count)[-1]
    return lease.storage[start : start + length] if length == aligned(length) else None


def expected_spans(slot: VerifierSlot, row: Row) -> Spans:
    """Return where the bodies of ``row`` belong. They must be the next rows that the slot waits for.

    Raises :class:`RemoteProtocolError`: WRONG_SIZE for another layout, DUPLICATE for rows that are staged already,
    ROWS_MISSING for a gap, and BAD_DESCRIPTOR.
    """
    layout, _ = _layout_and_lease(slot)
    if row.depth != layout.depth or row.support != layout.support or row.representation is not layout.representation:
        raise RemoteProtocolError(ErrorCode.WRONG_SIZE, "ROW.depth")
    if row.first_row < slot.rows_received:
        raise RemoteProtocolError(ErrorCode.DUPLICATE, "ROW.first_row")
    if row.first_row > slot.rows_received or row.first_row + row.row_count > layout.depth:
        raise RemoteProtocolError(ErrorCode.ROWS_MISSING, "ROW.first_row")
    if not have_shapes(row.bodies, layout.shapes(row.row_count)):
        raise RemoteProtocolError(ErrorCode.BAD_DESCRIPTOR, "ROW.bodies")
    return layout.spans(row.first_row, row.row_count)


def _stage_bodies(descriptors: tuple[BodyDescriptor, ...], view: memoryview, storage: memoryview, spans: Spans) -> None:
    """Check the bodies, which are at the end of ``view``, and copy them to their spans.

    A damaged ROW may be copied in part. That is harmless, since its rows are not counted as received.
    """
    body_start = len(view) - sum([aligned(length) for _, length in spans])
    for (start, length), descriptor in zip(spans, descriptors, strict=True):
        body_end = body_start + aligned(length)
        storage[start : start + length] = check_body(descriptor, view[body_start:body_end])
        body_start = body_end


def finish_reply(slot: VerifierSlot, completion: Completion, terms: Negotiated) -> ProposalReady:
    """Check the whole reply that ``completion`` ends, and return it as a proposal.

    Raises :class:`RemoteProtocolError`: COMPLETION_MISMATCH, ROWS_MISSING, WRONG_SIZE, BAD_REPLY_CHECKSUM, BAD_ROW_CRC
    or BAD_ROW_RECORD.
    """
    layout, lease = _layout_and_lease(slot)
    _check_completion(slot, completion, layout)
    block = lease.storage[: layout.total_bytes]
    if body_checksum(terms.checksum, block) != completion.reply_checksum:
        raise RemoteProtocolError(ErrorCode.BAD_REPLY_CHECKSUM, "COMPLETION.reply_checksum")
    records = check_reply(block, layout, terms.vocab_size)
    lease.fill()
    readonly_block = block.toreadonly()
    stored_ids_and_q = readonly_block[layout.ids_offset : layout.q_offset], readonly_block[layout.q_offset :]
    ids, q = implied_entries(records.tokens) if layout.tokens_only else stored_ids_and_q
    return ProposalReady(
        slot.index,
        slot.session,
        slot.generation,
        slot.round,
        completion.anchor_position,
        layout.depth,
        layout.support,
        records.tokens,
        records.entries,
        records.confidences,
        ids,
        q,
        lease,
        completion.draft_us,
    )


def _layout_and_lease(slot: VerifierSlot) -> tuple[ReplyLayout, Lease]:
    lease = slot.lease
    assert lease is not None
    assert lease.layout is not None
    return lease.layout, lease


def _check_completion(slot: VerifierSlot, completion: Completion, layout: ReplyLayout) -> None:
    item = slot.item
    if (
        item is None
        or completion.anchor_position != item.anchor_position
        or completion.context_version != item.context_version
        or completion.prefix_digest != item.prefix_digest
    ):
        raise RemoteProtocolError(ErrorCode.COMPLETION_MISMATCH, "COMPLETION.anchor_position")
    if completion.row_count != layout.depth or slot.rows_received != layout.depth:
        raise RemoteProtocolError(ErrorCode.ROWS_MISSING, "COMPLETION.row_count")
    if completion.reply_bytes != layout.total_bytes:
        raise RemoteProtocolError(ErrorCode.WRONG_SIZE, "COMPLETION.reply_bytes")

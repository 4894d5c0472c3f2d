"""Conformance cases (families ROW and CMP) for how a verifier validates a drafter's reply. Spec: SPEC.md 7.5, 7.6.

A reply is ROW frames and a COMPLETION. Each *row* belongs to one draft. It has a *record* with the drafted token, and
*entries* of token id and probability q. Each q must be the float32 value of an integer *count* over 2^24, and the
counts must add up to 2^24. The harness's rows have two entries. Each case corrupts one thing, and keeps the other
checksums valid.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Callable, Sequence
from copy import replace
from functools import partial
from typing import Any

from ...bodies import describe
from ...buffers import Buffer
from ...frame import decode_frame, encode_frame
from ...messages import Row
from ...prefix import Key
from ...registry import Checksum, ErrorCode
from ..as_drafter import Tamper, ValidReply, VerifierHarness
from ..blocks import EditableReply, editable_copy, encode_edited, encode_row_by_row, layout_of
from ..drafted_rows import TOTAL
from ..forge import PREFIX_BYTES, encode_unchecked, field_index, flip_bit, patch_prefix, prefix_field, with_fields
from ..record import CaseFamily, Role

ROW = CaseFamily("ROW", Role.VERIFIER)
CMP = CaseFamily("CMP", Role.VERIFIER)
E = ErrorCode

_Edit = Callable[[EditableReply, int], None]
"""Edits a reply, given the index of a row."""


def _refuses_row_edit(
    edit: _Edit, harness: VerifierHarness, *, in_last_row: bool, fix_crc: bool, may_disconnect: bool
) -> None:
    """Require a refusal after ``edit`` of the first or last row. ``fix_crc`` recomputes the rows' CRCs."""

    def tamper(reply: ValidReply) -> Sequence[Buffer]:
        block = editable_copy(reply, harness.drafter.connection.parameters.compatibility.vocab_size)
        edit(block, block.layout.depth - 1 if in_last_row else 0)
        if fix_crc:
            block.recompute_crcs()
        return encode_edited(reply, block)

    harness.connect_and_run_round()
    harness.expect_refused(tamper, may_disconnect=may_disconnect)


def _swap_ids(block: EditableReply, row: int) -> None:
    first_id = block.id(row, 0)
    second_id = block.id(row, 1)
    block.set_id(row, 0, second_id)
    block.set_id(row, 1, first_id)


def _swap_byte_order(block: EditableReply, row: int) -> None:
    for column in range(2):
        block.set_q_bits(row, column, int.from_bytes(block.q_bits(row, column).to_bytes(4, "little"), "big"))


def _set_third_entry(block: EditableReply, row: int, token_id: int, q_bits: int) -> None:
    """Write a third entry, where the harness's rows have padding."""
    block.set_id(row, 2, token_id)
    block.set_q_bits(row, 2, q_bits)


def _add_zero_entry(block: EditableReply, row: int) -> None:
    _set_third_entry(block, row, block.id(row, 1) + 1, 0)
    block.set_entry_count(row, 3)


def _zero_drafted_token(block: EditableReply, row: int) -> None:
    """Move all probability from the drafted token to the other entry."""
    block.set_count(row, 0, TOTAL)
    block.set_q_bits(row, 1, 0)


def _zero_both_entries(block: EditableReply, row: int) -> None:
    block.set_q_bits(row, 0, 0)
    block.set_q_bits(row, 1, 0)


def _move_half_a_count(block: EditableReply, row: int) -> None:
    block.set_count(row, 0, block.count(row, 0) - 0.5)
    block.set_count(row, 1, block.count(row, 1) + 0.5)


def _add_to_count(amount: float) -> _Edit:
    return lambda block, row: block.set_count(row, 0, block.count(row, 0) + amount)


# Edits that make a row's distribution invalid, as (number, title, edit). `set_q_bits` writes raw float32 bits.
_DISTRIBUTION_EDITS: tuple[tuple[int, str, _Edit], ...] = (
    (100, "a total that is short by one count", _add_to_count(-1)),
    (101, "a total that is one count too high", _add_to_count(1)),
    (102, "a total of 0", _zero_both_entries),
    (103, "a total of twice 2^24", lambda block, row: block.set_count(row, 0, 2 * TOTAL - block.count(row, 1))),
    (104, "counts that are no integers but total 2^24", _move_half_a_count),
    (105, "a value that is one bit off", lambda block, row: block.set_q_bits(row, 0, block.q_bits(row, 0) ^ 1)),
    (106, "a negative value", lambda block, row: block.set_q_bits(row, 0, block.q_bits(row, 0) | 1 << 31)),
    (107, "-0.0 as padding", lambda block, row: block.set_q_bits(row, 2, 1 << 31)),
    (108, "not a number", lambda block, row: block.set_q_bits(row, 0, 0x7FC00000)),
    (109, "a signalling not a number", lambda block, row: block.set_q_bits(row, 0, 0x7F800001)),
    (110, "infinity", lambda block, row: block.set_q_bits(row, 0, 0x7F800000)),
    (111, "minus infinity", lambda block, row: block.set_q_bits(row, 0, 0xFF800000)),
    (112, "a subnormal value", lambda block, row: block.set_q_bits(row, 0, 1)),
    (113, "ids that are not ascending", _swap_ids),
    (114, "an id twice", lambda block, row: block.set_id(row, 0, block.id(row, 1))),
    (115, "an id of the vocabulary's size", lambda block, row: block.set_id(row, 1, block.vocab_size)),
    (116, "the largest id", lambda block, row: block.set_id(row, 1, 2**31 - 1)),
    (117, "a negative id", lambda block, row: block.set_id(row, 0, -1)),
    (118, "the smallest id", lambda block, row: block.set_id(row, 0, -(2**31))),
    (119, "an id in the padding", lambda block, row: block.set_id(row, 2, 5)),
    (120, "a value in the padding", lambda block, row: _set_third_entry(block, row, 0, 0x33800000)),
    (121, "an entry without mass", _add_zero_entry),
    (122, "a drafted token without mass", _zero_drafted_token),
    (
        123,
        "a drafted token that is not in the row",
        lambda block, row: block.set_token(row, (block.id(row, 1) + 1) % 90),
    ),
    (124, "entries that hide one", lambda block, row: block.set_entry_count(row, 1)),
    (125, "entries that claim padding", lambda block, row: block.set_entry_count(row, 3)),
    (126, "big-endian values", _swap_byte_order),
)
for _number, _title, _edit in _DISTRIBUTION_EDITS:
    for _last in (False, True):
        ROW.add(
            _number + (50 if _last else 0),
            f"{_title}, in the {'last' if _last else 'first'} row",
            "REQ-ROW-7",
            "sampling from a q that is no distribution, or repairing it",
            partial(_refuses_row_edit, _edit, in_last_row=_last, fix_crc=True, may_disconnect=True),
        )


def _swap_counts(block: EditableReply, row: int) -> None:
    first_count = block.count(row, 0)
    block.set_count(row, 0, block.count(row, 1))
    block.set_count(row, 1, first_count)


# Edits of a row's record, as (number, title, requirement, whether to recompute the CRC, edit).
_RECORD_EDITS: tuple[tuple[int, str, str, bool, _Edit], ...] = (
    (201, "no entries", "REQ-ROW-4", True, lambda block, row: block.set_entry_count(row, 0)),
    (
        202,
        "more entries than the support",
        "REQ-ROW-4",
        True,
        lambda block, row: block.set_entry_count(row, block.layout.support + 1),
    ),
    (203, "2^32 - 1 entries", "REQ-SEC-3", True, lambda block, row: block.set_entry_count(row, 2**32 - 1)),
    (
        204,
        "a token of the vocabulary's size",
        "REQ-ROW-4",
        True,
        lambda block, row: block.set_token(row, block.vocab_size),
    ),
    (205, "a negative token", "REQ-SEC-3", True, lambda block, row: block.set_token(row, -1)),
    (206, "a confidence above 1", "REQ-ROW-4", True, lambda block, row: block.set_confidence(row, TOTAL + 1)),
    (207, "a row crc that is wrong", "REQ-ROW-3", False, lambda block, row: block.set_crc(row, 0x12345678)),
    (208, "ids that the row crc does not cover", "REQ-ROW-3", False, _swap_ids),
    (209, "values that the row crc does not cover", "REQ-ROW-3", False, _swap_counts),
    (
        210,
        "a token that the row crc does not cover",
        "REQ-ROW-3",
        False,
        lambda block, row: block.set_token(row, block.id(row, 0)),
    ),
)
for _number, _title, _requirement, _fix_crc, _edit in _RECORD_EDITS:
    for _last in (False, True):
        ROW.add(
            _number + (20 if _last else 0),
            f"{_title}, in the {'last' if _last else 'first'} row",
            _requirement,
            "trusting a row for its frame's checksum",
            partial(_refuses_row_edit, _edit, in_last_row=_last, fix_crc=_fix_crc, may_disconnect=False),
        )


def _accepts_reply(tamper: Tamper, harness: VerifierHarness) -> None:
    harness.drafter.connect()
    harness.expect_committed(tamper)
    harness.run_valid_round()


def refuses_reply(tamper: Tamper, harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.expect_refused(tamper)


@ROW.case(300, "a right reply is committed", "REQ-CMP-3", bug="a verifier that never uses its drafter")
def valid_replies(harness: VerifierHarness) -> None:
    harness.drafter.connect()
    harness.run_valid_rounds(8)


def split_into_rows(reply: ValidReply) -> list[bytes]:
    """Split a reply's ROW frame into one frame per row."""
    layout = layout_of(reply.row, reply.row.bodies[-1].entries)
    return encode_row_by_row(reply.row, reply.key, b"".join(reply.bodies), layout)


def with_second_row_twice(reply: ValidReply) -> Sequence[Buffer]:
    rows = split_into_rows(reply)
    return [*rows[:2], rows[1], *rows[2:], reply.completion_frame]


@ROW.case(301, "one ROW for each row", "REQ-ROW-5", bug="a reply that must be one frame")
def one_frame_per_row(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: [*split_into_rows(reply), reply.completion_frame], harness)


@ROW.case(302, "a ROW twice", "REQ-ROW-5", bug="rows that are appended twice")
def duplicate_row_frame(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: [reply.row_frame, *reply.frames], harness)


@ROW.case(303, "a ROW of the middle twice", "REQ-ROW-5", bug="rows that are appended twice")
def duplicate_second_row(harness: VerifierHarness) -> None:
    _accepts_reply(with_second_row_twice, harness)


@ROW.case(304, "rows in another order", "REQ-ROW-5", bug="rows placed by arrival")
def reversed_rows(harness: VerifierHarness) -> None:
    refuses_reply(lambda reply: [*reversed(split_into_rows(reply)), reply.completion_frame], harness)


@ROW.case(305, "a row missing", "REQ-ROW-5", bug="a hole filled with an older reply")
def last_row_missing(harness: VerifierHarness) -> None:
    refuses_reply(lambda reply: [*split_into_rows(reply)[:-1], reply.completion_frame], harness)


@ROW.case(306, "the first row missing", "REQ-ROW-5", bug="a hole filled with an older reply")
def first_row_missing(harness: VerifierHarness) -> None:
    refuses_reply(lambda reply: [*split_into_rows(reply)[1:], reply.completion_frame], harness)


def _with_row_fields(changes: dict[str, Any], reply: ValidReply) -> Sequence[Buffer]:
    return [reply.with_row(**changes), reply.completion_frame]


for _number, _title, _requirement, _changes in (
    (310, "a ROW of another depth", "REQ-ROW-2", {"depth": 1}),
    (311, "a ROW of another support", "REQ-ROW-2", {"support": 16}),
    (312, "more rows than the bodies hold", "REQ-BOD-1", {"row_count": 6}),
    (313, "a first row beyond the depth", "REQ-ROW-5", {"first_row": 31}),
):
    ROW.add(
        _number,
        _title,
        _requirement,
        "sizes taken from the reply instead of the STEP",
        partial(refuses_reply, partial(_with_row_fields, _changes)),
    )


def _with_unchecked_row_field(name: str, value: Any, reply: ValidReply) -> Sequence[Buffer]:
    """Return the reply with the ROW's field ``name`` set to ``value``, which may be out of range."""
    return [
        encode_unchecked(reply.row, {field_index(Row, name): value}, reply.key, reply.bodies),
        reply.completion_frame,
    ]


@ROW.case(314, "an unknown representation", "REQ-VER-1", bug="an unknown id that falls through to a default")
def unknown_representation(harness: VerifierHarness) -> None:
    refuses_reply(partial(_with_unchecked_row_field, "representation", 9), harness)


@ROW.case(315, "depth 0 in a ROW", "REQ-LIM-1", bug="a division by a count of the peer")
def depth_zero(harness: VerifierHarness) -> None:
    refuses_reply(partial(_with_unchecked_row_field, "depth", 0), harness)


def _with_damaged_row_frame(tamper: Callable[[bytes], bytes], reply: ValidReply) -> Sequence[Buffer]:
    return [tamper(reply.row_frame), reply.completion_frame]


def _body_start(frame: bytes) -> int:
    return len(frame) - prefix_field(frame, "body_length")


_FRAME_DAMAGES: tuple[tuple[int, str, str, Callable[[bytes], bytes]], ...] = (
    (320, "a damaged record", "REQ-CRC-3", lambda frame: flip_bit(frame, _body_start(frame) + 1)),
    (
        321,
        "a damaged value in the last body",
        "REQ-CRC-3",
        lambda frame: flip_bit(frame, _body_start(frame) + prefix_field(frame, "body_length") - 64),
    ),
    (
        322,
        "damaged control",
        "REQ-CRC-2",
        lambda frame: patch_prefix(frame, "control_crc", prefix_field(frame, "control_crc") ^ 1),
    ),
    (
        323,
        "padding that is not zero",
        "REQ-FRM-3",
        lambda frame: flip_bit(frame, PREFIX_BYTES + prefix_field(frame, "control_length")),
    ),
    (324, "a damaged prefix", "REQ-PFX-3", lambda frame: flip_bit(frame, 45)),
    (325, "a frame cut short", "REQ-FRM-1", lambda frame: frame[:-64]),
    (326, "a frame with bytes after it", "REQ-FRM-1", lambda frame: frame + bytes(64)),
    (327, "a set flag", "REQ-PFX-6", lambda frame: patch_prefix(frame, "flags", 1)),
    (328, "another major version", "REQ-PFX-4", lambda frame: patch_prefix(frame, "major", 3)),
)
for _number, _title, _requirement, _damage in _FRAME_DAMAGES:
    ROW.add(
        _number,
        f"a ROW with {_title}",
        _requirement,
        "using bytes that were damaged on the way",
        partial(refuses_reply, partial(_with_damaged_row_frame, _damage)),
    )


def _encode_foreign_row(reply: ValidReply, **changes: Any) -> bytes:
    """Encode a ROW with other valid drafts and some fields changed, which the verifier must not use."""
    block = editable_copy(reply, 1000)
    for row in range(block.layout.depth):
        block.set_token(row, block.id(row, 0))
    block.recompute_crcs()
    edited_frame = decode_frame(encode_edited(reply, block)[0])
    return bytes(encode_frame(with_fields(edited_frame.message, **changes), reply.key, edited_frame.bodies))


def _with_q_descriptor(changes: dict[str, Any], reply: ValidReply) -> Sequence[Buffer]:
    """Return the reply with a changed descriptor of its body Q, the probabilities."""
    *others, q = reply.row.bodies
    return [reply.with_row(bodies=(*others, replace(q, **changes))), reply.completion_frame]


@ROW.case(330, "a body under the other checksum", "REQ-BOD-2", bug="a checksum kind that the peer chooses per frame")
def other_checksum(harness: VerifierHarness) -> None:
    accept = harness.drafter.connect()
    other_kind = Checksum.CRC32C if accept.checksum_kind is Checksum.XXH3_64 else Checksum.XXH3_64
    harness.run_valid_round()

    def tamper(reply: ValidReply) -> Sequence[Buffer]:
        bodies = tuple(
            describe(old.kind, old.dtype, old.rows, old.entries, body, other_kind)
            for old, body in zip(reply.row.bodies, reply.bodies, strict=True)
        )
        return [reply.with_row(bodies=bodies), reply.completion_frame]

    harness.expect_refused(tamper)


@ROW.case(331, "a descriptor of other entries", "REQ-BOD-1", bug="two sources for one size")
def descriptor_with_wrong_entries(harness: VerifierHarness) -> None:
    refuses_reply(partial(_with_q_descriptor, {"entries": 1}), harness)


@ROW.case(332, "a ROW of another epoch is dropped", "REQ-EPO-1", bug="rows of another process")
def row_of_other_epoch(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: [_encode_foreign_row(reply, epoch=reply.row.epoch ^ 1), *reply.frames], harness)


@ROW.case(333, "a ROW of another session is dropped", "REQ-ERR-2", bug="rows of another request")
def row_of_other_session(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: [_encode_foreign_row(reply, session=reply.row.session ^ 1), *reply.frames], harness)


@ROW.case(334, "a descriptor with another checksum", "REQ-CRC-3", bug="a body checksum that is not compared")
def descriptor_with_wrong_checksum(harness: VerifierHarness) -> None:
    refuses_reply(partial(_with_q_descriptor, {"checksum": bytes(8)}), harness)


def _with_completion_fields(changes: dict[str, Any], reply: ValidReply) -> Sequence[Buffer]:
    return [reply.row_frame, reply.with_completion(**changes)]


def _with_field_offset(name: str, amount: int, reply: ValidReply) -> Sequence[Buffer]:
    """Return the reply with ``amount`` added to the COMPLETION's field ``name``."""
    return _with_completion_fields({name: max(0, getattr(reply.completion, name) + amount)}, reply)


_BUG_BELIEVED = "a reply that is believed to answer another STEP"
for _number, _title, _requirement, _tamper in (
    (1, "another position", "REQ-CMP-2", partial(_with_field_offset, "anchor_position", 1)),
    (2, "another context version", "REQ-CMP-2", partial(_with_field_offset, "context_version", 1)),
    (3, "another digest", "REQ-CMP-2", partial(_with_completion_fields, {"prefix_digest": b"\1" * 8})),
    (4, "a row count below the depth", "REQ-CMP-1", partial(_with_field_offset, "row_count", -1)),
    (5, "a row count above the depth", "REQ-CMP-1", partial(_with_field_offset, "row_count", 1)),
    (6, "reply bytes 4 too few", "REQ-CMP-1", partial(_with_field_offset, "reply_bytes", -4)),
    (7, "reply bytes 4 too many", "REQ-CMP-1", partial(_with_field_offset, "reply_bytes", 4)),
):
    CMP.add(_number, _title, _requirement, _BUG_BELIEVED, partial(refuses_reply, _tamper))


@CMP.case(8, "another reply checksum", "REQ-CMP-1", bug="a reply that changed on its way into staging")
def wrong_reply_checksum(harness: VerifierHarness) -> None:
    refuses_reply(partial(_with_completion_fields, {"reply_checksum": bytes(8)}), harness)


@CMP.case(9, "COMPLETION without rows", "REQ-CMP-1", bug="the rows of the round before")
def completion_without_rows(harness: VerifierHarness) -> None:
    refuses_reply(lambda reply: [reply.completion_frame], harness)


@CMP.case(10, "COMPLETION before ROW", "REQ-CMP-1", bug="rows that are used before they are complete")
def completion_before_row(harness: VerifierHarness) -> None:
    refuses_reply(lambda reply: [reply.completion_frame, reply.row_frame], harness)


@CMP.case(11, "COMPLETION twice", "REQ-GEN-2", bug="a round that is used twice")
def duplicate_completion(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: [*reply.frames, reply.completion_frame], harness)


@CMP.case(12, "the whole reply twice", "REQ-GEN-2", bug="a round that is used twice")
def duplicate_reply(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: [*reply.frames, *reply.frames], harness)


def _with_foreign_completion(reply: ValidReply, **changes: Any) -> Sequence[Buffer]:
    """Insert a changed COMPLETION before the valid one. Its wrong checksum fails the round unless it is dropped."""
    return [reply.row_frame, reply.with_completion(**changes, reply_checksum=bytes(8)), reply.completion_frame]


@CMP.case(13, "COMPLETION of another epoch is dropped", "REQ-EPO-1", bug="an end that another process declared")
def completion_of_other_epoch(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: _with_foreign_completion(reply, epoch=reply.completion.epoch ^ 1), harness)


@CMP.case(14, "COMPLETION of another session is dropped", "REQ-ERR-2", bug="an end that another request declared")
def completion_of_other_session(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: _with_foreign_completion(reply, session=reply.completion.session ^ 1), harness)


@CMP.case(15, "any draft time", "REQ-CMP-5", bug="a measurement that decides")
def huge_draft_time(harness: VerifierHarness) -> None:
    _accepts_reply(partial(_with_completion_fields, {"draft_us": 2**32 - 1}), harness)


@CMP.case(16, "damaged COMPLETION control", "REQ-CRC-2", bug="using bytes that were damaged on the way")
def damaged_completion(harness: VerifierHarness) -> None:
    refuses_reply(lambda reply: [reply.row_frame, flip_bit(reply.completion_frame, 52)], harness)


@CMP.case(17, "COMPLETION under the key of another slot", "REQ-GEN-2", bug=_BUG_BELIEVED)
def completion_of_other_slot(harness: VerifierHarness) -> None:
    def tamper(reply: ValidReply) -> Sequence[Buffer]:
        return _with_foreign_completion(reply, key=Key(1000 + reply.key.slot, reply.key.generation, reply.key.round))

    _accepts_reply(tamper, harness)


@CMP.case(18, "a body behind COMPLETION", "REQ-FRM-4", bug="bytes that nobody looks at")
def completion_with_body(harness: VerifierHarness) -> None:
    def tamper(reply: ValidReply) -> Sequence[Buffer]:
        completion = patch_prefix(patch_prefix(reply.completion_frame, "body_count", 1), "body_length", 64)
        return [reply.row_frame, completion + bytes(64)]

    refuses_reply(tamper, harness)


def _status_ends_generation(status: int, harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.expect_slot_reset(
        lambda reply: [reply.with_completion(status=status, row_count=0, reply_bytes=0, reply_checksum=bytes(8))]
    )


for _number, _title, _value in (
    (30, "DRAFT_FAILED", 102),
    (31, "DRAFT_NOT_FINITE", 103),
    (32, "an unknown status", 200),
    (33, "status 255", 255),
):
    CMP.add(
        _number,
        f"COMPLETION with {_title} ends the generation",
        "REQ-CMP-4",
        "a failed round that is used, or retried in the same generation",
        partial(_status_ends_generation, _value),
    )


@CMP.case(34, "a failed round whose rows came too", "REQ-CMP-4", bug="rows of a failed round that are used")
def failed_with_rows(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.expect_slot_reset(lambda reply: [reply.row_frame, reply.with_completion(status=int(E.DRAFT_FAILED))])

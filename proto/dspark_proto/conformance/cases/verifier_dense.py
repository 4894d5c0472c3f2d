"""Conformance cases (family ROW) for how a verifier validates dense rows. Spec: SPEC.md 7.5, 7.6.

A *dense* row has a count for every token, and is asked for with a *support* (entries per row) of 0. A reply is ROW
frames and a COMPLETION. Each case corrupts one thing in it. A verifier that never asks for dense rows is skipped.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Callable, Sequence
from copy import replace
from functools import partial

from ...bodies import BodyDescriptor, describe
from ...buffers import Buffer
from ...checksums import body_checksum
from ...frame import encode_frame
from ...messages import StepItem
from ...registry import BodyKind, Capability, Dtype, Representation, SupportPolicy
from ...rows import ReplyLayout
from ..as_drafter import Tamper, ValidReply, VerifierHarness
from ..blocks import EditableReply, editable_copy, encode_edited
from ..drafted_rows import TOTAL
from ..record import CaseFamily, Role
from ..verdicts import TimedOut, Unsupported
from .verifier_reply import split_into_rows, with_second_row_twice

ROW = CaseFamily("ROW", Role.VERIFIER)
_DENSE_FEATURE = "sessions of dense rows"
_Edit = Callable[[EditableReply, int, int], None]
"""Edits a reply, given the index of a row and that row's drafted token."""
_VOCAB_SIZE = 1000
"""The vocabulary size of the reference peers."""
_UNUSED_TOKEN = 999


def _connect_dense(harness: VerifierHarness) -> None:
    """Connect, and make the case wait only for rounds of dense sessions."""
    accept = harness.drafter.connect(dense_rows=True)
    if not accept.capabilities & Capability.DENSE_ROWS.mask:
        raise Unsupported(_DENSE_FEATURE)
    harness.step_filter = partial(_is_dense_round, harness)
    try:
        harness.answer(harness.await_step())
    except TimedOut:
        raise Unsupported(_DENSE_FEATURE) from None


def _is_dense_round(harness: VerifierHarness, item: StepItem) -> bool:
    return harness.support_of(item) is SupportPolicy.DENSE


def _accepts_reply(tamper: Tamper, harness: VerifierHarness) -> None:
    _connect_dense(harness)
    harness.expect_committed(tamper)
    harness.run_valid_round()


def _refuses_reply(tamper: Tamper, harness: VerifierHarness, *, may_disconnect: bool = False) -> None:
    _connect_dense(harness)
    harness.run_valid_round()
    harness.expect_refused(tamper, may_disconnect=may_disconnect)


@ROW.case(400, "dense rows are committed", "REQ-ROW-2", bug="a verifier that never uses what it asked for")
def valid_dense_rows(harness: VerifierHarness) -> None:
    _connect_dense(harness)
    harness.run_valid_rounds(6)


@ROW.case(401, "dense rows in several ROWs", "REQ-ROW-10", bug="a reply that must be one frame")
def one_frame_per_row(harness: VerifierHarness) -> None:
    _accepts_reply(lambda reply: [*split_into_rows(reply), reply.completion_frame], harness)


@ROW.case(402, "a ROW of dense rows twice", "REQ-ROW-5", bug="rows that are appended twice")
def duplicate_row(harness: VerifierHarness) -> None:
    _accepts_reply(with_second_row_twice, harness)


@ROW.case(403, "a gap between ROWs of dense rows", "REQ-ROW-5", bug="a hole filled with an older reply")
def second_row_missing(harness: VerifierHarness) -> None:
    _refuses_reply(
        lambda reply: [*split_into_rows(reply)[:1], *split_into_rows(reply)[2:], reply.completion_frame], harness
    )


@ROW.case(404, "the last of several ROWs of dense rows missing", "REQ-CMP-1", bug="a hole filled with an older reply")
def last_row_missing(harness: VerifierHarness) -> None:
    _refuses_reply(lambda reply: [*split_into_rows(reply)[:-1], reply.completion_frame], harness)


@ROW.case(405, "ROWs of dense rows in another order", "REQ-ROW-5", bug="rows placed by arrival")
def reversed_rows(harness: VerifierHarness) -> None:
    _refuses_reply(lambda reply: [*reversed(split_into_rows(reply)), reply.completion_frame], harness)


def _reencoded(reply: ValidReply, width: int, ids: bool = False, support: int = 0) -> Sequence[Buffer]:
    """Re-encode a reply with another row width, with a body of ids, or labelled sparse. Checksums stay valid."""
    depth = reply.row.depth
    old_width = reply.row.bodies[-1].entries
    checksum_kind = reply.row.bodies[0].checksum_kind
    q = reply.bodies[-1]
    rows = [q[row * old_width * 4 : (row + 1) * old_width * 4] for row in range(depth)]
    values = b"".join(row[: width * 4].ljust(width * 4, b"\0") for row in rows)
    parts = [reply.bodies[0]]
    descriptors = [describe(BodyKind.RECORDS, Dtype.BYTES, depth, 16, reply.bodies[0], checksum_kind)]
    if ids:
        parts.append(bytes(len(values)))
        descriptors.append(describe(BodyKind.IDS, Dtype.INT32, depth, width, parts[-1], checksum_kind))
    parts.append(values)
    descriptors.append(describe(BodyKind.Q, Dtype.FP32, depth, width, values, checksum_kind))
    representation = Representation.SPARSE if support else Representation.DENSE
    row = replace(reply.row, support=support, representation=representation, bodies=tuple(descriptors))
    whole = b"".join(parts)
    completion = reply.with_completion(reply_bytes=len(whole), reply_checksum=body_checksum(checksum_kind, whole))
    return [encode_frame(row, reply.key, parts), completion]


def _with_width_changed(change: int, reply: ValidReply) -> Sequence[Buffer]:
    return _reencoded(reply, reply.row.bodies[-1].entries + change)


_WRONG_SHAPES: tuple[tuple[int, str, str, Tamper], ...] = (
    (406, "dense rows that are one value short", "REQ-BOD-1", partial(_with_width_changed, -1)),
    (407, "dense rows of one value too many", "REQ-BOD-1", partial(_with_width_changed, 1)),
    (408, "a body of ids beside dense rows", "REQ-BOD-1", partial(_reencoded, width=_VOCAB_SIZE, ids=True)),
    (409, "sparse rows for a session of dense ones", "REQ-ROW-2", partial(_reencoded, width=32, ids=True, support=32)),
)
for _number, _title, _requirement, _tamper in _WRONG_SHAPES:
    ROW.add(
        _number,
        _title,
        _requirement,
        "sizes taken from the reply instead of the session",
        partial(_refuses_reply, _tamper),
    )


def _with_last_row_edited(edit: _Edit, fix_crc: bool, reply: ValidReply) -> Sequence[Buffer]:
    """Re-encode a reply with its last row edited. ``fix_crc`` recomputes the rows' CRCs."""
    block = editable_copy(reply, reply.row.bodies[-1].entries)
    row = block.layout.depth - 1
    edit(block, row, block.token(row))
    if fix_crc:
        block.recompute_crcs()
    return encode_edited(reply, block)


def _add_to_count(amount: float) -> _Edit:
    return lambda block, row, token: block.set_count(row, token, block.count(row, token) + amount)


def _move_half_a_count(block: EditableReply, row: int, token: int) -> None:
    """Move half a count from the drafted token to another token, so that the total is right but two counts are not."""
    block.set_count(row, token, block.count(row, token) - 0.5)
    block.set_count(row, _UNUSED_TOKEN, 0.5)


def _zero_drafted_token(block: EditableReply, row: int, token: int) -> None:
    """Move all probability from the drafted token to another token."""
    block.set_q_bits(row, token, 0)
    block.set_count(row, token - 1, TOTAL)


_RECORD_EDITS: tuple[tuple[int, str, str, bool, _Edit], ...] = (
    (
        420,
        "entries of a dense row that are its used ones",
        "REQ-ROW-4",
        True,
        lambda b, row, token: b.set_entry_count(row, 2),
    ),
    (
        421,
        "one entry more than the vocabulary",
        "REQ-ROW-4",
        True,
        lambda b, row, token: b.set_entry_count(row, b.layout.width + 1),
    ),
    (
        422,
        "a token of the vocabulary's size",
        "REQ-ROW-4",
        True,
        lambda b, row, token: b.set_token(row, b.layout.width),
    ),
    (423, "a row crc that is wrong", "REQ-ROW-3", False, lambda b, row, token: b.set_crc(row, 0x12345678)),
    (
        424,
        "a value that the row crc does not cover",
        "REQ-ROW-3",
        False,
        lambda b, row, token: b.set_q_bits(row, _UNUSED_TOKEN, 0x33800000),
    ),
)
"""Edits of a row's record, as (number, title, requirement, whether to recompute the CRC, edit)."""
for _number, _title, _requirement, _fix_crc, _edit in _RECORD_EDITS:
    ROW.add(
        _number,
        f"dense rows: {_title}",
        _requirement,
        "trusting a row for its frame's checksum",
        partial(_refuses_reply, partial(_with_last_row_edited, _edit, _fix_crc)),
    )

_VALUE_EDITS: tuple[tuple[int, str, _Edit], ...] = (
    (430, "a total that is short by one count", _add_to_count(-1)),
    (431, "a total that is one count too high", _add_to_count(1)),
    (432, "-0.0 for a token without mass", lambda b, row, token: b.set_q_bits(row, _UNUSED_TOKEN, 1 << 31)),
    (433, "not a number", lambda b, row, token: b.set_q_bits(row, _UNUSED_TOKEN, 0x7FC00000)),
    (434, "a drafted token without mass", _zero_drafted_token),
    (435, "half a count", _move_half_a_count),
)
for _number, _title, _edit in _VALUE_EDITS:
    ROW.add(
        _number,
        f"dense rows: {_title}",
        "REQ-ROW-7",
        "sampling from a q that is no distribution, or repairing it",
        partial(_refuses_reply, partial(_with_last_row_edited, _edit, True), may_disconnect=True),
    )


def _with_sparse_reply_bytes(reply: ValidReply) -> Sequence[Buffer]:
    return [reply.row_frame, reply.with_completion(reply_bytes=ReplyLayout(reply.row.depth, 32).total_bytes)]


ROW.add(
    440,
    "reply bytes of sparse rows behind dense ones",
    "REQ-CMP-1",
    "two sources for one size",
    partial(_refuses_reply, _with_sparse_reply_bytes),
)


def _as_dense(reply: ValidReply) -> Sequence[Buffer]:
    """Re-encode a sparse reply as dense rows with the same tokens."""
    depth = reply.row.depth
    layout = ReplyLayout(depth, 0, _VOCAB_SIZE)
    block = EditableReply(bytearray(layout.total_bytes), layout, vocab_size=0)
    for row in range(depth):
        token = int.from_bytes(reply.bodies[0][row * 16 : row * 16 + 4], "little")
        block.set_token(row, token)
        block.set_entry_count(row, _VOCAB_SIZE)
        block.set_confidence(row, TOTAL)
        block.set_count(row, token, TOTAL)
    block.recompute_crcs()
    parts = [bytes(block.data[start : start + length]) for start, length in block.layout.spans(0, depth)]
    dense = replace(reply, bodies=(parts[0], parts[1]), row=replace(reply.row, bodies=_describe(reply, parts)))
    return _reencoded(dense, _VOCAB_SIZE)


def _describe(reply: ValidReply, parts: Sequence[bytes]) -> tuple[BodyDescriptor, ...]:
    checksum_kind = reply.row.bodies[0].checksum_kind
    depth = reply.row.depth
    records = describe(BodyKind.RECORDS, Dtype.BYTES, depth, 16, parts[0], checksum_kind)
    return records, describe(BodyKind.Q, Dtype.FP32, depth, len(parts[1]) // depth // 4, parts[1], checksum_kind)


@ROW.case(
    441, "dense rows where none were agreed on", "REQ-HEL-13", bug="a capability that is taken and not negotiated"
)
def dense_rows_not_negotiated(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.expect_refused(_as_dense)

"""Checks a drafter's reply against every rule of SPEC.md 7.5 and 7.6, for the conformance harness.

A reply is one or more ROW messages and a COMPLETION. Each row holds a drafted token and the distribution q that it was
drawn from, as integer counts that add up to 2^24. A broken rule raises `CaseFailed`. This module sends nothing.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from ..checksums import body_checksum
from ..codec_pipe.dyadic import read_rows, row_fault
from ..errors import ProtocolError
from ..facts_file import Facts
from ..frame import Frame
from ..hello import Accept
from ..messages import STATUS_OK, Completion, ErrorMessage, Row, StepItem
from ..prefix import Key
from ..registry import Lane, SupportPolicy, WireVersion
from ..rows import ReplyLayout, RowRecords, check_reply
from .verdicts import CaseFailed


@dataclass(frozen=True)
class ValidatedReply:
    """A complete reply that has passed all checks.

    ``entries`` is each row's number of entries. ``block`` is the frames' bodies (records, ids and q), joined.
    """

    item: StepItem
    tokens: tuple[int, ...]
    entries: tuple[int, ...]
    block: bytes = field(repr=False)
    frames: tuple[bytes, ...] = field(repr=False)
    completion: Completion = field(repr=False)
    confidences: tuple[int, ...] = ()


@dataclass
class TrackedSlot:
    """The harness's record of one slot, which holds one request (a *session*) on the drafter."""

    index: int
    session: int
    generation: int  # grows with each reset of the slot
    support: SupportPolicy  # the most entries in a row, or 0 for dense rows
    lane: Lane  # the acceptance rule
    tokens: dict[int, int] = field(default_factory=dict)  # by position
    context_end: int = 0  # exclusive
    round: int = 0
    reply: ValidatedReply | None = None  # to the last round
    start_digest: bytes = bytes(8)  # the hash of the tokens before `context_start`
    context_start: int = 0
    seed: int = 0
    choice: int = 0  # the index among the request's n completions
    open_generation: int = 0

    def advance(self, item: StepItem) -> None:
        """Record that a STEP with ``item`` has been sent."""
        self.round = item.round
        self.context_end = item.anchor_position

    @property
    def key(self) -> Key:
        """The key of the slot's last round."""
        return Key(self.index, self.generation, self.round)


def describe_frame(frame: Frame) -> str:
    """Describe a frame in a few words, for a failure message."""
    message = frame.message
    if isinstance(message, ErrorMessage):
        return f"ERROR {message.code.name} scope {message.scope.name} at {message.where!r}"
    return f"{message.NAME} {frame.prefix.key}"


def expect_equal(what: str, expected: Any, actual: Any, frame: bytes = b"") -> None:
    """Fail the case unless both values are equal. ``what`` names the value, and ``frame`` goes into the report."""
    if expected != actual:
        raise CaseFailed(f"{what} {expected}", str(actual), actual_frame=frame)


def expect_same_bytes(expected: Sequence[bytes], actual: Sequence[bytes]) -> None:
    """Fail the case unless both sequences of frames are identical."""
    if tuple(expected) != tuple(actual):
        raise CaseFailed("the identical bytes", "other bytes", b"".join(expected), b"".join(actual))


def validate_reply(
    facts: Facts, accept: Accept, tracked: TrackedSlot, item: StepItem, frames: list[tuple[Frame, bytes]]
) -> ValidatedReply:
    """Check and return the reply in ``frames``. Raises :class:`CaseFailed` for the first broken rule.

    ``accept`` is the connection's ACCEPT, and ``item`` the STEP item that is answered. Each of ``frames`` is given both
    decoded and as bytes.
    """
    completion = frames[-1][0].message
    assert isinstance(completion, Completion)
    if completion.status != STATUS_OK:
        raise CaseFailed("a proposal", f"COMPLETION with status {completion.status}", actual_frame=frames[-1][1])
    tokens_only = accept.wire_version == WireVersion.V1_0
    layout = ReplyLayout(item.depth, int(tracked.support), facts.compatibility.vocab_size, tokens_only)
    block = memoryview(bytearray(layout.total_bytes))
    rows_received = 0
    for frame, raw in frames[:-1]:
        _check_row(accept, frame, raw, item, layout, rows_received)
        row = frame.message
        assert isinstance(row, Row)
        for (start, length), body in zip(layout.spans(row.first_row, row.row_count), frame.bodies, strict=True):
            block[start : start + length] = body
        rows_received += row.row_count
    _check_completion(accept, completion, item, layout, rows_received, bytes(block))
    tokens, entries, confidences = _check_values(facts, block, layout, tracked)
    return ValidatedReply(item, tokens, entries, bytes(block), tuple(raw for _, raw in frames), completion, confidences)


def _check_row(
    accept: Accept, frame: Frame, raw: bytes, item: StepItem, layout: ReplyLayout, rows_received: int
) -> None:
    row = frame.message
    assert isinstance(row, Row)
    expect_equal("ROW session", item.session, row.session, raw)
    expect_equal("ROW epoch", accept.epoch, row.epoch, raw)
    expect_equal("ROW first row", rows_received, row.first_row, raw)
    expect_equal("ROW depth and support", (layout.depth, layout.support), (row.depth, row.support), raw)
    expect_equal("ROW representation", layout.representation, row.representation, raw)
    shapes = tuple(body.shape for body in row.bodies)
    expect_equal("ROW descriptors", layout.shapes(row.row_count), shapes, raw)
    kinds = {body.checksum_kind for body in row.bodies}
    expect_equal("ROW checksum kinds", {accept.checksum_kind}, kinds, raw)


def _check_completion(
    accept: Accept, completion: Completion, item: StepItem, layout: ReplyLayout, rows_received: int, block: bytes
) -> None:
    expect_equal("rows before COMPLETION", item.depth, rows_received)
    expect_equal("COMPLETION row count", item.depth, completion.row_count)
    expect_equal("COMPLETION reply bytes", layout.total_bytes, completion.reply_bytes)
    expect_equal("COMPLETION session", item.session, completion.session)
    expect_equal("COMPLETION epoch", accept.epoch, completion.epoch)
    expect_equal("COMPLETION anchor position", item.anchor_position, completion.anchor_position)
    expect_equal("COMPLETION context version", item.context_version, completion.context_version)
    expect_equal("COMPLETION prefix digest", item.prefix_digest.hex(), completion.prefix_digest.hex())
    checksum = body_checksum(accept.checksum_kind, block).hex()
    expect_equal("COMPLETION reply checksum", checksum, completion.reply_checksum.hex())


def _check_values(facts: Facts, block: memoryview, layout: ReplyLayout, tracked: TrackedSlot) -> RowRecords:
    vocab_size = facts.compatibility.vocab_size
    try:
        records = check_reply(block, layout, vocab_size)
    except ProtocolError as error:
        raise CaseFailed("right row records", str(error), actual_frame=bytes(block)) from None
    fault = row_fault(block, layout, vocab_size)
    if fault:
        raise CaseFailed("dyadic rows", fault, actual_frame=bytes(block[layout.ids_offset :]))
    if tracked.lane is not Lane.RATIO:  # the other acceptance rules need one-hot rows
        for row in read_rows(block, layout):
            nonzero_counts = len(row.counts) - row.counts.count(0)
            if nonzero_counts != 1:
                raise CaseFailed(f"rows of one count in lane {tracked.lane.name}", f"{nonzero_counts} counts")
    if facts.compatibility.reads_tokens and 0 in records.confidences:
        _check_fillers(block, layout, records.confidences)
    return records


def _check_fillers(block: memoryview, layout: ReplyLayout, confidences: tuple[int, ...]) -> None:
    """Check the fillers: padding rows of confidence 0, which must come last and have a single entry each."""
    first_filler = confidences.index(0)
    if any(confidences[first_filler:]):
        raise CaseFailed(f"fillers from row {first_filler} to the end", f"confidences {confidences}")
    for row in list(read_rows(block, layout))[first_filler:]:
        expect_equal("counts in a row of confidence 0:", 1, len(row.counts) - row.counts.count(0))

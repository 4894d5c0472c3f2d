"""Checks a drafter's reply against every rule of SPEC.md 7.5 and 7.6, for the conformance harness.

A reply is one or more ROW messages and a COMPLETION. Each row holds a drafted token and the distribution q that it was
drawn from, as integer counts that add up to 2^24. A broken rule raises `Unmet`. This module sends nothing.
"""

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
from .verdicts import Unmet


@dataclass(frozen=True)
class JudgedReply:
    """A complete reply that has passed all checks.

    ``frames`` are the received frames, and ``block`` is their bodies RECORDS, IDS and Q, joined.
    """

    item: StepItem
    tokens: tuple[int, ...]
    entries: tuple[int, ...]
    block: bytes = field(repr=False)
    frames: tuple[bytes, ...] = field(repr=False)
    completion: Completion = field(repr=False)
    confidences: tuple[int, ...] = ()


@dataclass
class SlotBook:
    """The harness's record of one slot, which holds one request on the drafter.

    ``tokens`` maps positions to tokens. The drafter's context covers the positions ``start`` to ``end`` - 1.
    ``generation`` grows with each reset of the slot, and ``opened`` was its value at OPEN. ``reply`` answers the
    slot's last ``round``. ``start_digest`` is the digest of the tokens before ``start``, and ``choice`` is the index
    among the request's n completions.
    """

    index: int
    session: int
    generation: int
    support: SupportPolicy
    lane: Lane
    tokens: dict[int, int] = field(default_factory=dict)
    end: int = 0
    round: int = 0
    reply: JudgedReply | None = None
    start_digest: bytes = bytes(8)
    start: int = 0
    seed: int = 0
    choice: int = 0
    opened: int = 0

    @property
    def key(self) -> Key:
        """The key of the slot's last round."""
        return Key(self.index, self.generation, self.round)


def shown(frame: Frame) -> str:
    """Describe a frame in a few words, for a failure message."""
    message = frame.message
    if isinstance(message, ErrorMessage):
        return f"ERROR {message.code.name} scope {message.scope.name} at {message.where!r}"
    return f"{message.NAME} {frame.prefix.key}"


def same(what: str, expected: Any, actual: Any, frame: bytes = b"") -> None:
    """Raise :class:`Unmet` unless both are equal."""
    if expected != actual:
        raise Unmet(f"{what} {expected}", str(actual), actual_frame=frame)


def judged(
    facts: Facts, terms: Accept, book: SlotBook, item: StepItem, frames: list[tuple[Frame, bytes]]
) -> JudgedReply:
    """Check and return the reply in ``frames``. Raises :class:`Unmet` for the first broken rule.

    ``terms`` is the connection's ACCEPT, and ``item`` the STEP item that is answered. Each of ``frames`` is given both
    decoded and as bytes.
    """
    completion = frames[-1][0].message
    assert isinstance(completion, Completion)
    if completion.status != STATUS_OK:
        raise Unmet("a proposal", f"COMPLETION with status {completion.status}", actual_frame=frames[-1][1])
    tokens_only = terms.wire_version == WireVersion.V1_0
    layout = ReplyLayout(item.depth, int(book.support), facts.compatibility.vocab_size, tokens_only)
    block = memoryview(bytearray(layout.total_bytes))
    rows_received = 0
    for frame, raw in frames[:-1]:
        _check_row(terms, frame, raw, item, layout, rows_received)
        row = frame.message
        assert isinstance(row, Row)
        for (start, length), body in zip(layout.spans(row.first_row, row.row_count), frame.bodies, strict=True):
            block[start : start + length] = body
        rows_received += row.row_count
    _check_completion(terms, completion, item, layout, rows_received, bytes(block))
    tokens, entries, confidences = _check_values(facts, block, layout, book)
    return JudgedReply(item, tokens, entries, bytes(block), tuple(raw for _, raw in frames), completion, confidences)


def _check_row(
    terms: Accept, frame: Frame, raw: bytes, item: StepItem, layout: ReplyLayout, rows_received: int
) -> None:
    row = frame.message
    assert isinstance(row, Row)
    same("ROW session", item.session, row.session, raw)
    same("ROW epoch", terms.epoch, row.epoch, raw)
    same("ROW first row", rows_received, row.first_row, raw)
    same("ROW depth and support", (layout.depth, layout.support), (row.depth, row.support), raw)
    same("ROW representation", layout.representation, row.representation, raw)
    shapes = tuple(body.shape for body in row.bodies)
    same("ROW descriptors", layout.shapes(row.row_count), shapes, raw)
    kinds = {body.checksum_kind for body in row.bodies}
    same("ROW checksum kinds", {terms.checksum_kind}, kinds, raw)


def _check_completion(
    terms: Accept, completion: Completion, item: StepItem, layout: ReplyLayout, rows_received: int, block: bytes
) -> None:
    same("rows before COMPLETION", item.depth, rows_received)
    same("COMPLETION row count", item.depth, completion.row_count)
    same("COMPLETION reply bytes", layout.total_bytes, completion.reply_bytes)
    same("COMPLETION session", item.session, completion.session)
    same("COMPLETION epoch", terms.epoch, completion.epoch)
    same("COMPLETION anchor position", item.anchor_position, completion.anchor_position)
    same("COMPLETION context version", item.context_version, completion.context_version)
    same("COMPLETION prefix digest", item.prefix_digest.hex(), completion.prefix_digest.hex())
    checksum = body_checksum(terms.checksum_kind, block).hex()
    same("COMPLETION reply checksum", checksum, completion.reply_checksum.hex())


def _check_values(facts: Facts, block: memoryview, layout: ReplyLayout, book: SlotBook) -> RowRecords:
    vocab_size = facts.compatibility.vocab_size
    try:
        records = check_reply(block, layout, vocab_size)
    except ProtocolError as error:
        raise Unmet("right row records", str(error), actual_frame=bytes(block)) from None
    fault = row_fault(block, layout, vocab_size)
    if fault:
        raise Unmet("dyadic rows", fault, actual_frame=bytes(block[layout.ids_offset :]))
    for row in () if book.lane is Lane.RATIO else read_rows(block, layout):
        nonzero_counts = len(row.counts) - row.counts.count(0)
        if nonzero_counts != 1:
            raise Unmet(f"rows of one count in lane {book.lane.name}", f"{nonzero_counts} counts")
    if facts.compatibility.reads_tokens and 0 in records.confidences:
        _check_fillers(block, layout, records.confidences)
    return records


def _check_fillers(block: memoryview, layout: ReplyLayout, confidences: tuple[int, ...]) -> None:
    """Check the fillers: padding rows of confidence 0, which must come last and have a single entry each."""
    first_filler = confidences.index(0)
    if any(confidences[first_filler:]):
        raise Unmet(f"fillers from row {first_filler} to the end", f"confidences {confidences}")
    for row in list(read_rows(block, layout))[first_filler:]:
        same("counts in a row of confidence 0:", 1, len(row.counts) - row.counts.count(0))

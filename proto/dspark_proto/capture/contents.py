"""Describes the contents of a wire frame in words, for `dspark conformance explain`.

It lists the message's fields, and summarises each binary array (a *body*) in a line. A reply has one *row* per draft:
the drafted token, and its distribution as integer *counts* that must add up to 2^24.

Only frames that have passed `checks.examine` come here, so their text is printable ASCII. Connection state is not
checked.
"""

from collections.abc import Iterator
from enum import IntEnum
from hashlib import sha256
from struct import iter_unpack
from typing import Final

from ..bodies import BodyDescriptor
from ..codec_pipe.dyadic import read_rows, row_fault
from ..errors import RemoteProtocolError
from ..fields import Record
from ..hello import Hello
from ..limits import CONFIDENCE_MAX, FINAL_NORM, VOCAB_MAX
from ..messages import STATUS_OK, Completion, ErrorMessage, Message, Row, Step
from ..negotiation import compatibility_of
from ..registry import BodyKind, ErrorCode, Representation
from ..rows import ENTRY_BYTES, ReplyLayout, check_reply
from .anchors import ANCHORS, in_words

_MAX_SHOWN_VALUES: Final = 4
"""The number of values that are shown from the start of a body or a row."""
_INT32_FORMAT: Final = "<i"
_BODIES_FIELD: Final = "bodies"


def field_lines(message: Message) -> Iterator[str]:
    """Yield a line per field, and per nested record. ``body_lines`` shows the descriptors of the bodies."""
    for field in message.LAYOUT:
        value = getattr(message, field.name)
        if field.name == _BODIES_FIELD:
            continue
        if isinstance(value, tuple) and value and isinstance(value[0], Record):
            for index, record in enumerate(value):
                yield f"{field.name}[{index}]: " + ", ".join(_format_fields(record))
        else:
            yield f"{field.name} = {_format_value(value)}"
    if isinstance(message, Hello):
        yield from _compat_lines(message)


def _format_value(value: object) -> str:
    """Format a field's value: an enum with its name and id, bytes in hex, and anything else with `repr`."""
    if isinstance(value, IntEnum):
        return f"{value.name} ({int(value)})"
    if isinstance(value, bytes):
        return value.hex() or "(empty)"
    return repr(value)


def _format_fields(record: Record) -> Iterator[str]:
    for field in record.LAYOUT:
        yield f"{field.name} {_format_value(getattr(record, field.name))}"


def _compat_lines(hello: Hello) -> Iterator[str]:
    """Yield a line for each of the model identities that a HELLO carries in its field `compat`."""
    try:
        compatibility = compatibility_of(hello)
    except RemoteProtocolError as error:
        yield f"compat is not readable: {error.code.name} at {error.where}"
        return
    yield from (f"compat.{pair}" for pair in _format_fields(compatibility))
    if compatibility.reads_final_norm:
        yield f"tap {FINAL_NORM} is the one behind the final norm: token ids travel beside the taps"


def body_lines(message: Message, bodies: tuple[memoryview, ...]) -> Iterator[str]:
    """Yield a line per body, with its shape and hash. Token ids and rows also show their first values."""
    descriptors: tuple[BodyDescriptor, ...] = getattr(message, _BODIES_FIELD, ())
    for descriptor, body in zip(descriptors, bodies, strict=True):
        shape = f"{descriptor.kind.name} {descriptor.dtype.name} [{descriptor.rows}, {descriptor.entries}]"
        digest = sha256(body).hexdigest()[:12]
        line = f"{shape} {len(body)} bytes, {descriptor.checksum_kind.name} ok, sha256 {digest}"
        if descriptor.kind is BodyKind.TOKENS:
            line += f", first {[value for (value,) in iter_unpack(_INT32_FORMAT, body[: _MAX_SHOWN_VALUES * 4])]}"
        yield line
    if isinstance(message, Row):
        layout = _row_layout(message, bodies)
        if layout is not None and _record_fault(layout, bodies) is None:
            yield from _row_lines(message.first_row, layout, bodies)


def _row_layout(row: Row, bodies: tuple[memoryview, ...]) -> ReplyLayout | None:
    """Return the layout of a ROW's bodies, or None if their sizes do not fit its rows."""
    tokens_only = row.representation is Representation.TOKENS
    row_width = len(bodies[-1]) // (row.row_count * ENTRY_BYTES) if bodies else 0
    layout = ReplyLayout(row.row_count, row.support, row_width, tokens_only)
    spans = [length for _, length in layout.spans(0, row.row_count)]
    return layout if [len(body) for body in bodies] == spans and layout.width else None


def _row_lines(first_row: int, layout: ReplyLayout, bodies: tuple[memoryview, ...]) -> Iterator[str]:
    records = check_reply(memoryview(b"".join(bodies)), layout, VOCAB_MAX)
    for index, row in enumerate(read_rows(b"".join(bodies), layout)):
        nonzero_entries = [(token, count) for token, count in zip(row.ids, row.counts, strict=True) if count]
        pairs = ", ".join(f"{token}:{count}" for token, count in nonzero_entries[:_MAX_SHOWN_VALUES])
        ellipsis = ", ..." if len(nonzero_entries) > _MAX_SHOWN_VALUES else ""
        confidence = records.confidences[index] / CONFIDENCE_MAX
        yield (
            f"row {first_row + index}: token {row.token}, confidence {confidence:.3f}, {len(nonzero_entries)} entries, "
            f"id:count {pairs}{ellipsis}"
        )


def remarks(message: Message, bodies: tuple[memoryview, ...]) -> Iterator[str]:
    """Yield the faults in a well-formed frame's values, and the meaning of any error that the frame reports."""
    if isinstance(message, Row):
        yield from _row_remarks(message, bodies)
    elif isinstance(message, ErrorMessage):
        yield f"refusal {in_words(message.code)}, ends the {message.scope.name}"
    elif isinstance(message, Completion) and message.status != STATUS_OK:
        yield f"the draft failed: {_describe_status(message.status)}"
    elif isinstance(message, Step) and len({item.slot for item in message.items}) != len(message.items):
        yield "two items of one slot (REQ-STP-3)"


def _row_remarks(row: Row, bodies: tuple[memoryview, ...]) -> Iterator[str]:
    layout = _row_layout(row, bodies)
    if layout is None:
        yield f"the bodies are not those of {row.row_count} rows: {in_words(ErrorCode.BAD_DESCRIPTOR)}"
        return
    record_fault = _record_fault(layout, bodies)
    if record_fault is not None:
        yield f"a row is refused: {in_words(record_fault)}"
        return
    fault = row_fault(b"".join(bodies), layout, VOCAB_MAX)
    if fault:
        yield f"a row is not dyadic (REQ-ROW-7): {fault}"


def _record_fault(layout: ReplyLayout, bodies: tuple[memoryview, ...]) -> ErrorCode | None:
    try:
        check_reply(memoryview(b"".join(bodies)), layout, VOCAB_MAX)
    except RemoteProtocolError as error:
        return error.code
    return None


def _describe_status(status: int) -> str:
    is_registered = status in ANCHORS
    return in_words(ErrorCode(status)) if is_registered else f"status {status}, which is not registered"

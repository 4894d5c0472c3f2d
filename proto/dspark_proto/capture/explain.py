"""Explains a wire frame, or a *capture* (a recorded file of frames), in plain English.

The parts come in the order in which a receiver checks them: the *prefix* (header), the *control* (fields), the binary
bodies, and then remarks on their meaning. Nothing after the first fault is decoded. The fault is shown with its error
code, what a receiver would discard, and the requirement of SPEC.md that it breaks. Any bytes can be explained, and the
output is printable ASCII.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from ..buffers import Buffer
from ..limits import SLOT_NONE
from .checks import Examination, FrameCheckVerdict, examine, unchecked_fields
from .contents import body_lines, field_lines, remarks
from .reader import CaptureReader
from .records import Direction, Entry, EntryKind

_ARROWS: Final = {Direction.UP: "V -> D", Direction.DOWN: "D -> V"}
"""The directions between the verifier (V) and the drafter (D)."""
_HEX_DUMP_BYTES: Final = 32
_NS_PER_MS: Final = 1e6


def explain_frame(frame: Buffer, all_checks: bool = False) -> list[str]:
    """Return the lines that explain ``frame``. With ``all_checks``, they also list every check that passed."""
    examination = examine(frame)
    lines = [headline(examination), *_prefix_lines(examination, frame)]
    if examination.message is not None:
        lines += [f"  control  {line}" for line in field_lines(examination.message)]
    if examination.message is not None and examination.fault is None:
        lines += [f"  body     {line}" for line in body_lines(examination.message, examination.bodies)]
        lines += [f"  remark   {line}" for line in remarks(examination.message, examination.bodies)]
    return [*lines, *_check_lines(examination, all_checks)]


def headline(examination: Examination) -> str:
    """Return a summary such as `STEP slot 1 generation 1 round 1, 256 bytes`, with the error code of any fault."""
    if examination.prefix is None:
        assert examination.fault is not None
        return f"unusable frame ({examination.fault.code.name}), {examination.length} bytes"
    prefix = examination.prefix
    key = "no key"
    if prefix.slot != SLOT_NONE:
        key = f"slot {prefix.slot} generation {prefix.generation} round {prefix.round}"
    refused = f", refused: {examination.fault.code.name}" if examination.fault else ""
    return f"{prefix.type.name} {key}, {examination.length} bytes{refused}"


def _prefix_lines(examination: Examination, frame: Buffer) -> list[str]:
    prefix = examination.prefix
    if prefix is not None:
        return [
            f"  prefix   control {prefix.control_bytes} B, bodies {prefix.body_count} in {prefix.body_bytes} B, "
            f"control crc {prefix.control_crc:08x}"
        ]
    fields = ", ".join(f"{name} {value}" for name, value in unchecked_fields(frame).items())
    lines = [f"  untrusted {fields}"] if fields else []
    return [*lines, f"  bytes    {bytes(frame[:_HEX_DUMP_BYTES]).hex(' ')}"]


def _check_lines(examination: Examination, all_checks: bool) -> list[str]:
    passed_count = sum(check.verdict is FrameCheckVerdict.PASSED for check in examination.checks)
    lines = []
    if all_checks:
        lines = [
            f"  check    {check.verdict.value:11} {check.rule.title} ({check.rule.anchor})"
            for check in examination.checks
        ]
    if examination.fault is None:
        return [*lines, f"  checks   {passed_count} of {len(examination.checks)} passed"]
    fault = examination.fault
    return [
        *lines,
        f"  checks   {passed_count} passed, then {fault.code.name} at {fault.where}: breaks {fault.anchor}",
        f"           a receiver stops here and drops the {fault.scope.name.lower()}",
    ]


def explain_capture(reader: CaptureReader, brief: bool = False, all_checks: bool = False) -> Iterator[str]:
    """Yield the lines that explain a capture: its origin, every record, and totals. ``brief`` gives one line each."""
    description = reader.description
    yield f"capture by {description.tool}, clock {description.clock}, roles {description.roles}"
    if description.comment:
        yield f"comment: {description.comment}"
    category_counts: Counter[str] = Counter()
    for number, entry in enumerate(reader, 1):
        first_line, *detail_lines = _entry_lines(entry, all_checks)
        yield f"#{number} {entry.t_ns / _NS_PER_MS:.3f} ms {_describe_link(entry)}  {first_line}"
        if not brief:
            yield from detail_lines
        category_counts[_category(entry)] += 1
    yield "totals: " + (", ".join(f"{count} {name}" for name, count in sorted(category_counts.items())) or "no record")
    if reader.ending:
        yield f"the capture ends early: {reader.ending}"


def _describe_link(entry: Entry) -> str:
    return f"{entry.transport.name.lower()} #{entry.connection} {_ARROWS[entry.direction]}"


def _entry_lines(entry: Entry, all_checks: bool) -> list[str]:
    if entry.kind is EntryKind.NOTE:
        text = entry.content.decode("ascii", "replace")
        return ["note: " + "".join(char if char.isascii() and char.isprintable() else "?" for char in text)]
    return explain_frame(entry.content, all_checks)


def _category(entry: Entry) -> str:
    if entry.kind is EntryKind.NOTE:
        return "notes"
    examination = examine(entry.content)
    if examination.fault is not None:
        return f"refused with {examination.fault.code.name}"
    assert examination.prefix is not None
    return examination.prefix.type.name

"""Finds the records of a JSON or JSON Lines text, each with its line.

A text that is valid throughout may be laid out in any way. In any other, each line stands alone, and so does each
record that is printed with indentation. What is broken then costs only itself, and counts once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any

BAD_BYTE = "\0"
"""What stands in a text for a byte that is no UTF-8. JSON allows this character nowhere."""
_SPACE = re.compile(r"\s*")
_LIST_OVER_LINES = re.compile(r"\s*\[[ \t]*\n")
_INDENTED_RECORD = r"^[{\[][ \t]*(?:\n(?:[ \t].*)?$)*(?:\n[}\]].*)?$"
_INDENTED_OPENING = re.compile(r'^\{[ \t]*\n[ \t]+"', re.MULTILINE)
_PIECE = re.compile(rf"{_INDENTED_RECORD}|^.+", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class BrokenRecord:
    """What stands for a record that is no valid JSON."""

    problem: str


def read_records(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each record, or a BrokenRecord.

    Raises JSONDecodeError if the text is one broken list, since nothing shows where its next record begins.
    """
    if _LIST_OVER_LINES.match(text) or _is_valid(text):
        yield from read_valid_records(text)
        return
    pieces = ((found.start(), found[0]) for found in _PIECE.finditer(text))
    has_indented_records = _INDENTED_OPENING.search(text) is not None
    is_in_broken_record = False
    for first_line, piece in _with_lines(text, pieces):
        # The remaining lines of an indented record may be valid JSON, such as a string of one of its lists.
        if is_in_broken_record and not piece.startswith(("{", "[")):
            continue
        is_in_broken_record = False
        try:
            records = list(read_valid_records(piece.rstrip()))
        except json.JSONDecodeError as error:
            records = [(error.lineno, BrokenRecord(describe_error(error)))]
            is_in_broken_record = has_indented_records
        for line, record in records:
            yield first_line + line - 1, record


def read_valid_records(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each record. Raises JSONDecodeError at the first that is broken.

    The items of a list are records of their own, unless they are messages.
    """
    return _with_lines(text, _find_records(text))


def describe_error(error: json.JSONDecodeError) -> str:
    if error.doc.startswith(BAD_BYTE, error.pos):
        return "it has a byte that is no text in UTF-8"
    return f"no valid JSON: {error.msg}"


def is_message(value: Any) -> bool:
    return isinstance(value, dict) and ("role" in value or "from" in value)


def _is_valid(text: str) -> bool:
    try:
        for _ in _find_records(text):
            pass  # nothing is kept, because a log's objects take many times the memory of its text
    except json.JSONDecodeError:
        return False
    return True


def _with_lines(text: str, found: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
    """Replace the ascending positions in `found` by their lines."""
    line = 1
    counted = 0
    for start, value in found:
        line += text.count("\n", counted, start)
        counted = start
        yield line, value


def _find_records(text: str) -> Iterator[tuple[int, Any]]:
    at = _skip(text, 0)
    while at < len(text):
        if text[at] == "[" and not is_message(_value(text, _skip(text, at + 1), or_end=True)[0]):
            at = yield from _find_items(text, at)
        else:
            record, after = _value(text, at)
            yield at, record
            at = after


def _find_items(text: str, start: int) -> Generator[tuple[int, Any], None, int]:
    """Yield the items of the list at `start` with their positions, which `json` does not tell. Return what follows."""
    at = _skip(text, start + 1)
    while not text.startswith("]", at):
        record, after = _value(text, at)
        yield at, record
        if not text.startswith((",", "]"), after):
            raise json.JSONDecodeError("Expecting ',' or ']'", text, after)
        at = _skip(text, after + 1 if text[after] == "," else after)
    return _skip(text, at + 1)


def _skip(text: str, at: int) -> int:
    space = _SPACE.match(text, at)
    return space.end() if space else at


def _parse_integer(digits: str) -> int | float:
    try:
        return int(digits)
    except ValueError:  # Python converts no integer of thousands of digits
        return float(digits)


_DECODER = json.JSONDecoder(parse_int=_parse_integer)


def _value(text: str, at: int, *, or_end: bool = False) -> tuple[Any, int]:
    """Return the value at `at`, and where the next thing starts."""
    if or_end and text.startswith("]", at):
        return None, at
    try:
        value, end = _DECODER.raw_decode(text, at)
    except RecursionError:
        raise json.JSONDecodeError("Nested too deeply", text, at) from None
    return value, _skip(text, end)

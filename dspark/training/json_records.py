"""Parses a prompt file in JSON or JSON Lines into its *records* (top-level values or list items), with line numbers.

A text that is valid throughout may have any layout. Otherwise each line is parsed alone, so that a broken line does not
affect the others.
"""

import json
import re
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any

BAD_BYTE = "\0"
"""The caller's replacement for a byte that is not UTF-8. JSON allows this character nowhere, so its record fails."""
_SPACE = re.compile(r"\s*")
_INDENTED_JSON = re.compile(r'\A\s*\[[ \t]*\n|^\{[ \t]*\n[ \t]+"', re.MULTILINE)
"""The opening of an indented list or record, whose single lines are no records."""


@dataclass(frozen=True, slots=True)
class BrokenRecord:
    """The placeholder for a record that is not valid JSON."""

    problem: str


def read_records(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each record, or a BrokenRecord.

    Raises JSONDecodeError if indented JSON is broken, since nothing shows where its next record begins.
    """
    if _INDENTED_JSON.search(text) or _is_valid(text):
        yield from read_valid_records(text)
        return
    for number, line in enumerate(text.split("\n"), 1):
        try:
            records = [record for _, record in _find_records(line)]
        except json.JSONDecodeError as error:
            records = [BrokenRecord(describe_error(error))]
        yield from ((number, record) for record in records)


def read_valid_records(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each record. Raises JSONDecodeError at the first that is broken.

    The items of a list are records of their own, unless they are messages.
    """
    return _with_lines(text, _find_records(text))


def describe_error(error: json.JSONDecodeError) -> str:
    """Return the reason for a decoding error, worded for the user."""
    if error.doc.startswith(BAD_BYTE, error.pos):
        return "it has a byte that is no text in UTF-8"
    return f"no valid JSON: {error.msg}"


def is_message(value: Any) -> bool:
    """Return whether a value is a chat message in OpenAI's or ShareGPT's format."""
    return isinstance(value, dict) and ("role" in value or "from" in value)


def _is_valid(text: str) -> bool:
    try:
        for _ in _find_records(text):
            pass  # nothing is kept, because a log's objects take many times the memory of its text
    except json.JSONDecodeError:
        return False
    return True


def _with_lines(text: str, located_records: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
    """Replace the ascending positions in `located_records` by their lines."""
    line = 1
    counted_until = 0
    for start, value in located_records:
        line += text.count("\n", counted_until, start)
        counted_until = start
        yield line, value


def _find_records(text: str) -> Iterator[tuple[int, Any]]:
    position = _skip_space(text, 0)
    while position < len(text):
        if text[position] == "[" and not _starts_with_message(text, position):
            position = yield from _find_items(text, position)
        else:
            record, next_position = _decode_value(text, position)
            yield position, record
            position = next_position


def _starts_with_message(text: str, list_start: int) -> bool:
    first_item = _skip_space(text, list_start + 1)
    return not text.startswith("]", first_item) and is_message(_decode_value(text, first_item)[0])


def _find_items(text: str, start: int) -> Generator[tuple[int, Any], None, int]:
    """Yield the items of the list at `start` with their positions, which `json` does not tell. Return its end."""
    position = _skip_space(text, start + 1)
    while not text.startswith("]", position):
        record, next_position = _decode_value(text, position)
        yield position, record
        if not text.startswith((",", "]"), next_position):
            raise json.JSONDecodeError("Expecting ',' or ']'", text, next_position)
        position = _skip_space(text, next_position + 1 if text[next_position] == "," else next_position)
    return _skip_space(text, position + 1)


def _skip_space(text: str, position: int) -> int:
    space = _SPACE.match(text, position)
    return space.end() if space else position


def _parse_integer(digits: str) -> int | float:
    try:
        return int(digits)
    except ValueError:  # Python converts no integer of thousands of digits
        return float(digits)


_DECODER = json.JSONDecoder(parse_int=_parse_integer)


def _decode_value(text: str, position: int) -> tuple[Any, int]:
    """Return the value at `position`, and the position after it and any whitespace."""
    try:
        value, end = _DECODER.raw_decode(text, position)
    except RecursionError:
        raise json.JSONDecodeError("Nested too deeply", text, position) from None
    return value, _skip_space(text, end)

"""Finds the records of a JSON or JSON Lines text, each with its line.

A broken line of JSON Lines costs only itself. A broken JSON list cannot be read any further.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator, Iterator
from typing import Any

MAX_BROKEN_RECORDS = 1000
"""The number of syntax errors after which a text counts as something other than JSON."""
_SPACE = re.compile(r"\s*")
_RECORD_START = re.compile(r"\n[{\[]")


def read_records(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each record. For one that is no valid JSON, the value is a JSONDecodeError.

    The items of a list are records of their own, unless they are messages. Raises JSONDecodeError where it gives up.
    """
    line = 1
    counted = 0
    for start, record in _find_records(text):
        line += text.count("\n", counted, start)
        counted = start
        yield line, record


def is_message(value: Any) -> bool:
    return isinstance(value, dict) and ("role" in value or "from" in value)


def _find_records(text: str) -> Iterator[tuple[int, Any]]:
    broken_count = 0
    at = _skip(text, 0)
    while at < len(text):
        try:
            is_list = text[at] == "[" and not is_message(_value(text, _skip(text, at + 1), or_end=True)[0])
            record, after = (None, at) if is_list else _value(text, at)
        except json.JSONDecodeError as error:
            broken_count += 1
            if broken_count > MAX_BROKEN_RECORDS:
                raise
            following = _RECORD_START.search(text, at)
            after = following.start() + 1 if following else len(text)
            # A line that was cut short shows only in the next record, or at the end of the text.
            yield (error.pos if error.pos < after else at), error
        else:
            if is_list:
                after = yield from _find_items(text, at)
            else:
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


def _value(text: str, at: int, *, or_end: bool = False) -> tuple[Any, int]:
    """Return the value at `at`, and where the next thing starts."""
    if or_end and text.startswith("]", at):
        return None, at
    try:
        value, end = json.JSONDecoder().raw_decode(text, at)
    except RecursionError:
        raise json.JSONDecodeError("Nested too deeply", text, at) from None
    return value, _skip(text, end)

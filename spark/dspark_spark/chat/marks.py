"""Finds markers such as `<think>` in streamed text, where a chunk may end in the middle of one."""

from __future__ import annotations

from collections.abc import Sequence


def until_mark(text: str, marks: Sequence[str], is_last: bool = False) -> tuple[str, str, str]:
    """Split `text` at the first of `marks`, as `str.partition` does.

    If there is none, the third part is the suffix that may still grow into a marker. With `is_last` it is empty.
    """
    found = [(index, mark) for mark in marks if (index := text.find(mark)) >= 0]
    if found:
        return text.partition(min(found)[1])
    if is_last:
        return text, "", ""
    partial_length = max(size for mark in marks for size in range(len(mark)) if text.endswith(mark[:size]))
    split = len(text) - partial_length
    return text[:split], "", text[split:]


def as_bytes(text: str) -> str:
    """Return one character per UTF-8 byte. The parsers work on this form, since a token may be part of a character."""
    return text.encode().decode("latin-1")


def from_bytes(text: str) -> str:
    return text.encode("latin-1").decode("utf-8", "replace")

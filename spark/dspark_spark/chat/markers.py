"""Finds markers such as `<think>` in streamed text, where a chunk may end in the middle of one."""

from __future__ import annotations

from collections.abc import Sequence


def split_at_marker(text: str, markers: Sequence[str], is_last: bool = False) -> tuple[str, str, str]:
    """Split `text` at the first of `markers`, as `str.partition` does.

    If there is none, the third part is the suffix that may still grow into a marker. With `is_last` it is empty.
    """
    found = [(index, marker) for marker in markers if (index := text.find(marker)) >= 0]
    if found:
        return text.partition(min(found)[1])
    if is_last:
        return text, "", ""
    partial_length = max(size for marker in markers for size in range(len(marker)) if text.endswith(marker[:size]))
    split = len(text) - partial_length
    return text[:split], "", text[split:]


def as_bytes(text: str) -> str:
    """Return one character per UTF-8 byte. The parsers work on this form, since a token may be part of a character."""
    return text.encode().decode("latin-1")


def from_bytes(text: str) -> str:
    return text.encode("latin-1").decode("utf-8", "replace")

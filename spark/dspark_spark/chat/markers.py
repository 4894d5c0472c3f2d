"""Finds markers such as `<think>` in streamed text, where a chunk may end in the middle of a marker."""

import re
from collections.abc import Sequence

TAG = re.compile(r'<[^<>\s"]+>|\[/?[A-Z][A-Z_ ]{2,}\]')
"""The usual shapes of a piece of markup, such as `<|end|>` or `[ARGS]`."""


def split_at_marker(text: str, markers: Sequence[str], is_last: bool = False) -> tuple[str, str, str]:
    """Split `text` into (before, marker, after) at the first of `markers`, as `str.partition` does.

    If there is none, `after` is the suffix that may still grow into a marker. With `is_last`, no more text follows, so
    `after` is then empty.
    """
    found = [(index, marker) for marker in markers if (index := text.find(marker)) >= 0]
    if found:
        return text.partition(min(found)[1])
    if is_last:
        return text, "", ""
    before = strip_partial_marker(text, markers)
    return before, "", text[len(before) :]


def strip_partial_marker(text: str, markers: Sequence[str]) -> str:
    """Return `text` without the suffix that may still grow into one of `markers`."""
    partial_length = max(size for marker in markers for size in range(len(marker)) if text.endswith(marker[:size]))
    return text[: len(text) - partial_length]


def to_byte_chars(text: str) -> str:
    """Return one character per UTF-8 byte. The parsers work on this form, since a token may be part of a character."""
    return text.encode().decode("latin-1")


def from_byte_chars(text: str) -> str:
    return text.encode("latin-1").decode("utf-8", "replace")


def split_at_longest_marker(text: str, markers: Sequence[str], is_last: bool) -> tuple[str, str, str]:
    """Split `text` into (before, marker, after) at the first marker, preferring the longest one that matches there.

    If no marker is certain yet, `after` is the suffix that may be the beginning of a marker, even with `is_last`.
    """
    if not markers:
        return text, "", ""
    first_characters = "".join({marker[0] for marker in markers})
    for found in re.finditer(f"[{re.escape(first_characters)}]", text):
        index = found.start()
        longest_match = max((marker for marker in markers if text.startswith(marker, index)), key=len, default="")
        remaining_length = len(text) - index
        may_grow = any(remaining_length < len(marker) and marker.startswith(text[index:]) for marker in markers)
        if may_grow and not (is_last and longest_match):
            return text[:index], "", text[index:]
        if longest_match:
            return text[:index], longest_match, text[index + len(longest_match) :]
    return text, "", ""


def is_truncated_marker(text: str, marker: str) -> bool:
    """Return whether `text` is a prefix of `marker` with at least one complete tag. It then counts as markup."""
    return marker.startswith(text) and TAG.match(text) is not None

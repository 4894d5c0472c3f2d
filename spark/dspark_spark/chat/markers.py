"""Finds markers such as `<think>` in streamed text, where a chunk may end in the middle of one."""

import re
from collections.abc import Sequence

TAG = re.compile(r'<[^<>\s"]+>|\[/?[A-Z][A-Z_ ]{2,}\]')
"""The usual shapes of a piece of markup, such as `<|end|>` or `[ARGS]`."""


def split_at_marker(text: str, markers: Sequence[str], is_last: bool = False) -> tuple[str, str, str]:
    """Split `text` at the first of `markers`, as `str.partition` does.

    If there is none, the third part is the suffix that may still grow into a marker. With `is_last` it is empty.
    """
    found = [(index, marker) for marker in markers if (index := text.find(marker)) >= 0]
    if found:
        return text.partition(min(found)[1])
    if is_last:
        return text, "", ""
    before = without_cut_marker(text, markers)
    return before, "", text[len(before) :]


def without_cut_marker(text: str, markers: Sequence[str]) -> str:
    """Return `text` without the suffix that may still grow into one of `markers`."""
    partial_length = max(size for marker in markers for size in range(len(marker)) if text.endswith(marker[:size]))
    return text[: len(text) - partial_length]


def as_bytes(text: str) -> str:
    """Return one character per UTF-8 byte. The parsers work on this form, since a token may be part of a character."""
    return text.encode().decode("latin-1")


def from_bytes(text: str) -> str:
    return text.encode("latin-1").decode("utf-8", "replace")


def split_at_longest_marker(text: str, markers: Sequence[str], is_last: bool) -> tuple[str, str, str]:
    """Split `text` at the first of `markers`, of which some may begin with others.

    If there is none for certain, the third part is the suffix that may be the beginning of one, even with `is_last`.
    """
    first_characters = "".join({marker[0] for marker in markers})
    for found in re.finditer(f"[{re.escape(first_characters)}]", text) if markers else ():
        index = found.start()
        whole = max((marker for marker in markers if text.startswith(marker, index)), key=len, default="")
        size = len(text) - index
        may_grow = any(size < len(marker) and marker.startswith(text[index:]) for marker in markers)
        if may_grow and not (is_last and whole):
            return text[:index], "", text[index:]
        if whole:
            return text[:index], whole, text[index + len(whole) :]
    return text, "", ""


def is_cut_marker(text: str, marker: str) -> bool:
    """Return whether `text` is a beginning of `marker` with a whole tag, which is markup even if nothing follows."""
    return marker.startswith(text) and TAG.match(text) is not None

"""How model families write a call. Grammar, parser and the test of a chat template all read this one description."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property

NAME = r"[A-Za-z0-9_.:/-]{1,128}"
"""A function's name; JSON writes these characters as they are."""

Pieces = tuple[str | re.Pattern[str], ...]
"""Literal texts and patterns, one after another. A text that may be a special token is a piece of its own."""


@dataclass(frozen=True)
class CallFormat:
    """`marker opening NAME before_arguments {...} (between NAME before_arguments {...})* closing`.

    markers: any of them ends the message's text. between: None where a turn has one call. first_only: the markers also
    occur in prose, and count only where the answer begins. lead: a special token that may come first. short_ids: the
    template wants ids of nine letters and digits.
    """

    name: str
    markers: tuple[str, ...]
    opening: Pieces
    before_arguments: Pieces
    between: Pieces | None
    closing: Pieces = ()
    first_only: bool = False
    lead: str | None = None
    short_ids: bool = False

    @cached_property
    def first_head(self) -> re.Pattern[str]:
        """From the marker to the first call's arguments; group 1 is the name."""
        marker = re.compile(f"(?:{'|'.join(map(re.escape, self.markers))})")
        return self._head((marker, *self.opening))

    @cached_property
    def next_head(self) -> re.Pattern[str]:
        """From the end of a call's arguments to those of the next."""
        return self._head(self.between or (re.compile("(?!)"),))

    @property
    def literals(self) -> set[str]:
        pieces = (*self.markers, *self.opening, *self.before_arguments, *(self.between or ()), *self.closing)
        return {piece for piece in pieces if isinstance(piece, str)}

    def _head(self, before_name: Pieces) -> re.Pattern[str]:
        pieces = (*before_name, re.compile(f"({NAME})"), *self.before_arguments)
        return re.compile("".join(re.escape(piece) if isinstance(piece, str) else piece.pattern for piece in pieces))


_ARGUMENTS = ('", "arguments": ',)
_ID = re.compile("[A-Za-z0-9]{9}")
_CALLS = ("[TOOL_CALLS]",)

HERMES = CallFormat(
    "hermes",
    markers=("<tool_call>",),
    opening=('\n{"name": "',),
    before_arguments=_ARGUMENTS,
    between=("}\n", "</tool_call>", "\n", "<tool_call>", '\n{"name": "'),
    closing=("}\n", "</tool_call>"),
)
FORMATS = (
    HERMES,
    CallFormat(
        "llama3_json",
        markers=('{"name":', '{"type": "function", "name":'),
        opening=(' "',),
        before_arguments=('", "parameters": ',),
        between=None,
        closing=("}",),
        first_only=True,
        lead="<|python_tag|>",
    ),
    CallFormat(
        "mistral", _CALLS, (re.compile(r' ?\[\{"name": "'),), _ARGUMENTS, ('}, {"name": "',), ("}]",), short_ids=True
    ),
    CallFormat("mistral_v11", _CALLS, (), ("[CALL_ID]", _ID, "[ARGS]"), _CALLS, short_ids=True),
    CallFormat("mistral_v13", _CALLS, (), ("[ARGS]",), _CALLS, short_ids=True),
)

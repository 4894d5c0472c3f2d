"""Builds llguidance terminals for strings without escapes, as XML and Gemma's notation write tool call arguments.

A *terminal* is a lexer rule in Lark's syntax, where `&` intersects and `~` negates. Such a string is any text that does
not contain its delimiter, intersected with each schema keyword that llguidance can enforce. *Markup* is the tags around
the string, given as `Pieces`: a sequence of literal texts and patterns.
"""

import re
from collections.abc import Iterable
from functools import cache
from typing import Any

from msgspec import Struct

from dspark.sampling.schemas import string_ends, terminals
from dspark.sampling.schemas.pieces import Pieces, as_lark
from dspark.sampling.schemas.references import Path
from dspark.sampling.schemas.shapes import ScalarShape
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.tags import Tags

_ANY_TEXT = "/(?s:.*)/"
_OPEN_ENDED_PATTERN = re.compile(r"[^|]*(?<!\\)(\]|\.|\\[dwsDWS])[+*]\$")
"""The patterns that end with a repeated class of characters, so that one more character can follow every match."""


class RawString(Struct, frozen=True):
    """The `terminal` of a string, the (keyword, value) pairs that it enforces, and the paths of unenforced keywords."""

    terminal: str
    enforced: list[tuple[str, Any]]
    unenforced: list[Path]

    @property
    def patterns(self) -> list[str]:
        """The enforced patterns, and the names of the enforced formats."""
        return [value for keyword, value in self.enforced if keyword in ("pattern", "format")]

    @property
    def may_end_by_intersection(self) -> bool:
        """Whether its keywords may together rule out every further character, while each alone allows one.

        An example is the text `ab` under the pattern `^([a-f]{2})+$` and a `maxLength` of 3.
        """
        if len(self.patterns) != 1:
            return len(self.patterns) > 1
        has_max_length = any(keyword == "maxLength" for keyword, _ in self.enforced)
        return has_max_length and not _OPEN_ENDED_PATTERN.fullmatch(self.patterns[0])


def without(*markups: Pieces) -> str:
    """Return the terminal of the texts that contain none of `markups`."""
    return f"~({_ANY_TEXT} ({_any_of(markups)}) {terminals.ANY_BYTES})"


def not_ending_with(markup: Pieces) -> str:
    return f"~({_ANY_TEXT} {as_lark(markup, special={})})"


@cache
def text_between_tags(tags: Tags) -> str:
    """Return the terminal of the texts that can stand between these XML tags, without ending the string early."""
    intersected_terminals = [without(*(end.pieces for end in string_ends.all_ends(tags)))]
    if first_ends := string_ends.ends_at_start(tags):
        intersected_terminals.append(f"~(({_any_of(end.pieces for end in first_ends)}) {terminals.ANY_BYTES})")
    if not tags.has_own_lines:
        # A trailing closing tag would count as the string's end, because markup follows it.
        intersected_terminals.append(not_ending_with((tags.value_end,)))
    return " & ".join(intersected_terminals)


def _any_of(markups: Iterable[Pieces]) -> str:
    return " | ".join(as_lark(markup, special={}) for markup in markups)


def raw_string(schema: Schema, string: ScalarShape, undelimited: str) -> RawString:
    """Return the terminal of a string. `undelimited` is the terminal of the texts that do not contain its delimiter."""
    intersected_terminals = [undelimited, _ANY_TEXT]
    enforced: list[tuple[str, Any]] = []
    unenforced = []
    for path, condition in string.conditions or ():
        body = terminals.raw_condition(condition, enforces_formats=schema.replaces_json)
        # The quote stands for the delimiter. A keyword is enforced only if llguidance can compile the result.
        if body is not None and not terminals.find_problem(f'({" & ".join([*intersected_terminals, body])}) "\\""'):
            intersected_terminals.append(body)
            enforced += condition.items()
        elif condition:
            unenforced.append(path)
    return RawString(" & ".join(intersected_terminals), enforced, unenforced)

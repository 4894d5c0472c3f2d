"""Terminals for strings without quotes and escapes, as XML and Gemma's notation write them."""

from __future__ import annotations

import json
from dataclasses import dataclass

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.parts import Path
from dspark.sampling.schemas.shapes import Scalar
from dspark.sampling.schemas.source import Schema

ANY_TEXT = "/(?s:.*)/"
_KEYWORDS_THAT_END_A_STRING = ("pattern", "format", "maxLength")


@dataclass(frozen=True, slots=True)
class RawString:
    """The `terminal` of a string, the keywords that it enforces, and the paths of those that it does not."""

    terminal: str
    enforced: list[str]
    unenforced: list[Path]

    @property
    def may_end_by_intersection(self) -> bool:
        """Whether its keywords may together rule out every further character, while each alone allows one.

        An example is the text `ab` under the pattern `^([a-f]{2})+$` and a `maxLength` of 3.
        """
        ending = [keyword for keyword in self.enforced if keyword in _KEYWORDS_THAT_END_A_STRING]
        return len(ending) > 1 and set(ending) != {"maxLength"}


def raw_string(schema: Schema, string: Scalar, end: str) -> RawString:
    """Return the terminal of a string that cannot contain its delimiter `end`."""
    kept = [f"~({ANY_TEXT} {json.dumps(end, ensure_ascii=False)} {ANY_TEXT})", ANY_TEXT]
    enforced: list[str] = []
    unenforced = []
    for path, condition in string.conditions or ():
        body = terminals.raw_condition(condition, enforces_formats=schema.replaces_json)
        if body is not None and not terminals.problem(f'({" & ".join([*kept, body])}) "\\""'):
            kept.append(body)
            enforced += condition
        elif condition:
            unenforced.append(path)
    return RawString(" & ".join(kept), enforced, unenforced)

"""What the text of an XML parameter means. A string has no quotes there, so only the schema tells `12` from "12"."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from dspark.sampling.schemas.shapes import Array, Node, Object, Scalar, Shapes, read_shapes
from dspark.sampling.schemas.source import Schema

PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
"""Templates print the values of earlier calls as Python does, and models follow them."""
LOOKS = {
    "null": "null|None",
    "boolean": "true|false|True|False",
    "number": r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?",
    "array": r"\[(?s:.*)",
    "object": r"\{(?s:.*)",
}
"""The pattern of each JSON type. If a parameter allows the type, a matching text is not read as a string."""
ALL_KINDS = frozenset({"string", *LOOKS})
_FIRST_CHARACTERS = {"null": "nN", "boolean": "tfTF", "number": "-0123456789", "array": "[", "object": "{"}
_KINDS = {type(None): "null", bool: "boolean", str: "string"}


@dataclass(frozen=True, slots=True)
class ParameterKinds:
    """The JSON types that each parameter of a function may have. `others` applies to unlisted parameters."""

    listed: Mapping[str, frozenset[str]]
    others: frozenset[str] = ALL_KINDS

    def of(self, name: str) -> frozenset[str]:
        return self.listed.get(name, self.others)


@lru_cache(maxsize=256)
def parameter_kinds(schema: Schema) -> ParameterKinds:
    """Return the types of a tool's parameters. The schema must have been compiled already, which bounds this work."""
    return kinds_in(read_shapes(schema)[0])


def kinds_in(shapes: Shapes) -> ParameterKinds:
    def kinds(nodes: list[Node]) -> frozenset[str]:
        return frozenset(kind for node in nodes for option in shapes.leaves(node) for kind in kinds_of(option))

    forms = [option for option in shapes.leaves(shapes.root) if isinstance(option, Object)]
    names = {name for form in forms for name in form.listed}
    listed = {name: kinds([form.listed[name] for form in forms if name in form.listed]) for name in names}
    return ParameterKinds(listed, kinds([value for form in forms for _, value in form.others]))


def kinds_of(option: Scalar | Array | Object) -> list[str]:
    if not isinstance(option, Scalar):
        return ["array" if isinstance(option, Array) else "object"]
    if option.values is not None:
        return [_KINDS.get(type(value), "number") for value in option.values]
    return ["number" if option.conditions is None else "string"]


def is_string(first: str, kinds: frozenset[str]) -> bool:
    """Whether a value that begins with this character can only be a string."""
    return not any(first in _FIRST_CHARACTERS[kind] for kind in kinds - {"string"})


def as_json(text: str, kinds: frozenset[str]) -> str:
    """The JSON text of a parameter's whole value."""
    kind = next((kind for kind in kinds - {"string"} if re.fullmatch(LOOKS[kind], text)), None)
    if kind is None or (kind in ("array", "object") and not _is_json(text)):
        return json.dumps(text, ensure_ascii=False)
    return PYTHON_WORDS.get(text, text)


def _is_json(text: str) -> bool:
    try:
        json.loads(text, parse_constant=int)  # NaN is no JSON, and no integer
    except (ValueError, RecursionError):
        return False
    return True

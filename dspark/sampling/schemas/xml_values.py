"""What the text of an XML parameter means. A string has no quotes there, so only the schema tells `12` from "12"."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.raw_keys import restrict_keys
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
    """The JSON types that each parameter of a function may have.

    An unlisted parameter has those of the terminal in `by_key` that matches its name, or else `others`.
    """

    listed: Mapping[str, frozenset[str]]
    others: frozenset[str] = ALL_KINDS
    by_key: Mapping[str, frozenset[str]] = field(default_factory=dict)

    def of(self, name: str) -> frozenset[str]:
        if name in self.listed:
            return self.listed[name]
        # llguidance decides, as it does in the grammar. Python's `re` would read some patterns otherwise.
        return next((kinds for key, kinds in self.by_key.items() if terminals.matches(key, name)), self.others)


@lru_cache(maxsize=256)
def parameter_kinds(schema: Schema) -> ParameterKinds:
    """Return the types of a tool's parameters. The schema must have been compiled already, which bounds this work."""
    return kinds_in(schema, read_shapes(schema)[0])


def kinds_in(schema: Schema, shapes: Shapes) -> ParameterKinds:
    forms = _forms(shapes)
    names = {name for form in forms for name in form.listed}
    listed = {
        name: kinds_of_nodes(shapes, [form.listed[name] for form in forms if name in form.listed]) for name in names
    }
    others = kinds_of_nodes(shapes, [value for form in forms for _, value in form.others])
    by_key = {
        terminal: kinds
        for form in forms
        for terminal, value in restricted_parameters(schema, shapes, form) or ()
        if (kinds := kinds_of_nodes(shapes, [value])) != others
    }
    return ParameterKinds(listed, others, by_key)


def restricted_parameters(schema: Schema, shapes: Shapes, form: Object) -> list[tuple[str, Node]] | None:
    """Return the terminal of the names and the node of the values, for each class of a form's unlisted parameters.

    Return None if the form's rules on keys are not enforced. The grammar and the parser both follow this decision.
    """
    if isinstance(schema.notation, str) or not (schema.replaces_json and form.key_rules):
        return None
    pairs = shapes.unlisted(form)
    if not pairs:
        return []
    if _forms_disagree_on_kinds(shapes, form):
        return None
    keys = restrict_keys(schema.notation.key_pattern, form, shapes)
    return [(keys[key], value) for key, value in pairs] if keys else None


def _forms_disagree_on_kinds(shapes: Shapes, form: Object) -> bool:
    """Return whether another form of a union may give other types to a parameter that `form` does not list.

    The parser sees only a parameter's name, and cannot tell to which form it belongs.
    """
    forms = _forms(shapes)
    if len(forms) == 1:
        return False
    values = [value for one in forms for _, value in one.others]
    values += [value for one in forms for name, value in one.listed.items() if name not in form.listed]
    return len({kinds_of_nodes(shapes, [value]) for value in values if value in shapes.possible}) > 1


def _forms(shapes: Shapes) -> list[Object]:
    """Return the objects that a tool's arguments may be. There are several if its schema is a union."""
    return [option for option in shapes.leaves(shapes.root) if isinstance(option, Object)]


def kinds_of_nodes(shapes: Shapes, nodes: list[Node]) -> frozenset[str]:
    """Return the JSON types that any of the nodes allows."""
    return frozenset(kind for node in nodes for option in shapes.leaves(node) for kind in kinds_of(option))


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

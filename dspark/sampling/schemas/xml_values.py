"""Decides which JSON value the text of an XML tool call parameter stands for.

A string has no quotes there, so only the tool's schema tells `12` from "12". A parameter's *kinds* are the JSON types
that its schema allows. The decoding grammar and the output parser both use these functions, so they agree. The schema
comes as a graph of allowed values, from `shapes`.
"""

import json
import re
from collections.abc import Iterator, Mapping

from msgspec import Struct

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.shapes import ArrayShape, ObjectShape, ScalarShape, ShapeGraph, ShapeUnion

PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
"""Python's spellings, with JSON's. Chat templates print earlier calls as Python does, and models follow them."""
PATTERNS_BY_KIND = {
    "null": "null|None",
    "boolean": "true|false|True|False",
    "number": r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?",
    "array": r"\[(?s:.*)",
    "object": r"\{(?s:.*)",
}
"""The pattern of each JSON type. If a parameter allows the type, a matching text is not read as a string."""
ALL_KINDS = frozenset({"string", *PATTERNS_BY_KIND})
_FIRST_CHARACTERS = {"null": "nN", "boolean": "tfTF", "number": "-0123456789", "array": "[", "object": "{"}
_KIND_BY_PYTHON_TYPE = {type(None): "null", bool: "boolean", str: "string"}


class ElementType(Struct, frozen=True):
    """The type of a value in a notation of nested elements (see `elements`): whatever any of `nodes` allows."""

    shapes: ShapeGraph
    nodes: frozenset[ShapeUnion]

    @property
    def kinds(self) -> frozenset[str]:
        """The JSON types that the element may have."""
        return kinds_of_nodes(self.shapes, list(self.nodes))

    def of_item(self, index: int) -> ElementType:
        """Return the type of the item at `index`, if this element is an array."""
        arrays = (leaf for leaf in self._leaves() if isinstance(leaf, ArrayShape))
        items = (
            array.prefix_items[index] if index < len(array.prefix_items) else array.other_items for array in arrays
        )
        return ElementType(self.shapes, frozenset(items))

    def of_key(self, key: str) -> ElementType:
        """Return the type of a member. In a union, the branches that list the key decide."""
        objects = [leaf for leaf in self._leaves() if isinstance(leaf, ObjectShape)]
        listed = frozenset(shape.listed[key] for shape in objects if key in shape.listed)
        return ElementType(self.shapes, listed or frozenset(value for shape in objects for _, value in shape.others))

    def _leaves(self) -> Iterator[ScalarShape | ArrayShape | ObjectShape]:
        return (leaf for node in self.nodes for leaf in self.shapes.leaves(node))


class ParameterKinds(Struct, frozen=True):
    """The JSON types that each parameter of a function may have. `others` applies to unlisted parameters.

    `is_wrapped` says that the only parameter is an object that holds all arguments, as `xml_wrapping` describes.
    `elements` has the types at every depth, for a notation of nested elements.
    """

    listed: Mapping[str, frozenset[str]]
    others: frozenset[str] = ALL_KINDS
    is_wrapped: bool = False
    elements: ElementType | None = None

    def of(self, name: str) -> frozenset[str]:
        """Return the JSON types that the parameter `name` may have."""
        return self.listed.get(name, self.others)


WRAPPER_NAME = "arguments"
WRAPPED = ParameterKinds({WRAPPER_NAME: frozenset({"object"})}, is_wrapped=True)


def kinds_of_parameters(shapes: ShapeGraph) -> ParameterKinds:
    """Return the types of each parameter that a schema names. A name has the types of all branches that list it."""
    branches = branches_of(shapes)
    names = {name for branch in branches for name in branch.listed}
    listed = {
        name: kinds_of_nodes(shapes, [branch.listed[name] for branch in branches if name in branch.listed])
        for name in names
    }
    return ParameterKinds(listed, kinds_of_nodes(shapes, [value for branch in branches for _, value in branch.others]))


def branches_of(shapes: ShapeGraph) -> list[ObjectShape]:
    """Return the objects that a tool's arguments may be. There are several if its schema is a union."""
    return [option for option in shapes.leaves(shapes.root) if isinstance(option, ObjectShape)]


def kinds_of_nodes(shapes: ShapeGraph, nodes: list[ShapeUnion]) -> frozenset[str]:
    return frozenset(kind for node in nodes for option in shapes.leaves(node) for kind in kinds_of(option))


def kinds_of(option: ScalarShape | ArrayShape | ObjectShape) -> list[str]:
    """Return the JSON types of the values that one option of a union allows."""
    if not isinstance(option, ScalarShape):
        return ["array" if isinstance(option, ArrayShape) else "object"]
    if option.values is not None:
        return [_KIND_BY_PYTHON_TYPE.get(type(value), "number") for value in option.values]
    return ["number" if option.conditions is None else "string"]  # only strings have `conditions`


def has_multiple_of(scalar: ScalarShape) -> bool:
    """Return whether this is a number with `multipleOf`. That is an inline schema, and cannot be part of a terminal."""
    return scalar.conditions is None and scalar.terminal.startswith("%json")


def is_string(first_character: str, kinds: frozenset[str]) -> bool:
    """Return whether a value that begins with this character can only be a string."""
    return not any(first_character in _FIRST_CHARACTERS[kind] for kind in kinds - {"string"})


def terminal_of_kind(kind: str) -> str:
    """Return the terminal of the texts that look like the JSON type `kind`."""
    if kind in ("array", "object"):
        return f'("{_FIRST_CHARACTERS[kind]}" {terminals.ANY_BYTES})'
    return f"/{PATTERNS_BY_KIND[kind]}/"


def stays_string(text: str, kinds: frozenset[str]) -> bool:
    """Return whether the parser reads `text` as a string, in a parameter that may have the types `kinds`."""
    if kinds == ALL_KINDS:
        return bool(json.loads(as_json(text, kinds)) == text)
    return "string" in kinds and not any(re.fullmatch(PATTERNS_BY_KIND[kind], text) for kind in kinds - {"string"})


def as_json(text: str, kinds: frozenset[str]) -> str:
    """Convert a parameter's whole text to JSON: as one of `kinds` that it looks like, or else as a string."""
    kind = next((kind for kind in kinds - {"string"} if re.fullmatch(PATTERNS_BY_KIND[kind], text)), None)
    if kind is None or (kind in ("array", "object") and not _is_json(text)):
        return json.dumps(text, ensure_ascii=False)
    return PYTHON_WORDS.get(text, text)


def _is_json(text: str) -> bool:
    try:
        json.loads(text, parse_constant=int)  # NaN is no JSON, and no integer
    except ValueError, RecursionError:
        return False
    return True

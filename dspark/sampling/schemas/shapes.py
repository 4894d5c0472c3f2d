"""Turns a JSON schema into a graph of the values that it allows: unions, objects, arrays and scalars.

The graph is independent of the output syntax, and the writers turn it into grammar rules for JSON, XML or Python. Each
*node* is a `ShapeUnion`. It is made from *parts*, the constraints that a value must all satisfy (see `parts`).

A *terminal* is a lexer rule in llguidance's Lark syntax, and an *inline schema* is a `%json` rule, which llguidance
compiles itself. A `Path` locates a keyword in the schema.
"""

import json
import operator
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.parts import (
    TYPES,
    PartReader,
    Parts,
    SchemaConstraint,
    is_number,
    listed_values,
    types_of,
    values_of,
)
from dspark.sampling.schemas.references import Path
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.terminals import IMPOSSIBLE, find_problem

_BOUNDS = {
    "minimum": operator.ge,
    "maximum": operator.le,
    "exclusiveMinimum": operator.gt,
    "exclusiveMaximum": operator.lt,
}
_KEYWORDS_BY_TYPE = {
    "number": (*_BOUNDS, "multipleOf"),
    "string": ("minLength", "maxLength", "format", "pattern"),
    "array": ("items", "prefixItems", "minItems", "maxItems", "uniqueItems"),
    "object": ("properties", "required", "additionalProperties", "patternProperties", "propertyNames"),
}
_PYTHON_TYPES = {type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string", list: "array"}
_LARGEST_MULTIPLE = 10**15
"""The bound on numbers with `multipleOf`, within which a double holds every integer exactly."""
_STRING = SchemaConstraint((), {"type": ["string"]})


@dataclass(slots=True, eq=False)
class ShapeUnion:
    """A union of `options`.

    `values` lists all allowed values if the node is an enum of scalars. `unenforced` lists the paths of its keywords
    that the grammar ignores.
    """

    options: list[Option] = field(default_factory=list)
    values: list[Any] | None = None
    unenforced: list[Path] = field(default_factory=list)


@dataclass(frozen=True, slots=True, eq=False)
class ScalarShape:
    """A string, number, boolean or null. `terminal` matches its JSON text, and may be an inline schema.

    Other notations need what the terminal was made from. An enum, a boolean and null have `values`. A string has
    `conditions`: its keywords with their paths, so [] means any string. A number has neither, and `has_bounds` says
    whether it has a minimum or a maximum.
    """

    terminal: str
    values: list[Any] | None = None
    conditions: list[tuple[Path, dict[str, Any]]] | None = None
    has_bounds: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class ArrayShape:
    """An array. `other_items` applies after the `prefix_items`, and `unique` is the path of any `uniqueItems`."""

    prefix_items: list[ShapeUnion]
    other_items: ShapeUnion
    min_count: int
    max_count: int | None
    unique: Path | None


@dataclass(frozen=True, slots=True, eq=False)
class ObjectShape:
    """An object whose schema names the `listed` properties.

    `others` has the nodes of the key and the value for each class of further properties, such as those of one pattern.
    So that a writer can report them as unenforced, `counts` holds the paths of `minProperties` and `maxProperties`, and
    `key_rules` the paths of `patternProperties` and `propertyNames`.
    """

    listed: dict[str, ShapeUnion]
    required: set[str]
    others: list[tuple[ShapeUnion, ShapeUnion]]
    min_count: int
    max_count: int | None
    counts: list[Path]
    key_rules: list[Path]


Option = ScalarShape | ShapeUnion | ArrayShape | ObjectShape


def read_shapes(schema: Schema) -> tuple[ShapeGraph, list[Path]]:
    """Return a schema's graph and the paths that are unenforced so far. Raises ValueError.

    If the schema of a non-strict tool is unsatisfiable, it allows any object instead. The empty path reports that.
    """
    document = json.loads(schema.source)
    forgiving = schema.tolerates_mistakes
    if not isinstance(document, dict) and document is not True:
        raise ValueError("a schema must be a JSON object")
    shapes = ShapeGraph(document, forgiving)
    if shapes.root in shapes.possible:
        return shapes, []
    if not forgiving:
        raise ValueError("Unsatisfiable: no text matches it; its keywords contradict each other or never end")
    return ShapeGraph({"type": "object"}, forgiving), [()]


class ShapeGraph:
    """The graph of one schema. With `forgiving`, a malformed keyword is ignored instead of refused.

    `possible` holds the nodes that some finite text satisfies. A recursive schema may have others.
    """

    def __init__(self, schema: object, forgiving: bool) -> None:
        self._reader = PartReader(schema, forgiving)
        self._nodes: dict[Parts, ShapeUnion] = {}
        self._unfilled_nodes: list[tuple[Parts, ShapeUnion]] = []
        self._key_nodes: list[ShapeUnion] = []
        self.root = self._node(self._reader.at((), schema))
        while self._unfilled_nodes:
            self._fill(*self._unfilled_nodes.pop())
        # Mark nodes as possible until a pass finds no further node.
        self.possible = set(self._key_nodes)
        unproven_nodes = list(reversed(self._nodes.values()))  # children first, so that few passes are needed
        previous_count = None
        while previous_count != len(unproven_nodes):
            previous_count = len(unproven_nodes)
            unproven_nodes = [node for node in unproven_nodes if not self._mark_if_possible(node)]

    def is_possible(self, option: Option) -> bool:
        """Return whether some finite text satisfies an option, given the nodes in `possible`."""
        possible = self.possible
        if isinstance(option, ArrayShape):
            min_items = [*option.prefix_items, option.other_items][: option.min_count]
            return (option.max_count is None or option.min_count <= option.max_count) and possible.issuperset(min_items)
        if isinstance(option, ObjectShape):
            min_count = max(option.min_count, len(option.required))
            if option.max_count is not None and min_count > option.max_count:
                return False
            is_open = any(possible.issuperset(pair) for pair in option.others)
            has_enough_properties = is_open or sum(node in possible for node in option.listed.values()) >= min_count
            return has_enough_properties and all(option.listed[name] in possible for name in option.required)
        return isinstance(option, ScalarShape) or option in possible

    def includes(self, path: Path) -> bool:
        """Return whether the subschema at `path` is part of the graph. A subschema under a `not` never is."""
        return self._reader.has_read(path)

    def counts_unlisted_keys(self) -> bool:
        """Return whether an object may reach its `minProperties` by repeating an unlisted key, which counts once."""
        options = (option for node in self._nodes.values() for option in node.options)
        return any(isinstance(option, ObjectShape) and option.others and option.min_count > 1 for option in options)

    def leaves(self, node: ShapeUnion) -> Iterator[ScalarShape | ArrayShape | ObjectShape]:
        """Yield a node's satisfiable options, with nested unions flattened."""
        for union in self.unions(node):
            for option in union.options:
                if not isinstance(option, ShapeUnion) and self.is_possible(option):
                    yield option

    def unlisted(self, shape: ObjectShape) -> list[tuple[ShapeUnion, ShapeUnion]]:
        """Return the key and the value of each satisfiable class of an object's unlisted properties."""
        return [pair for pair in shape.others if self.possible.issuperset(pair)]

    def unions(
        self, node: ShapeUnion, options: Callable[[ShapeUnion], list[Option]] = lambda node: node.options
    ) -> list[ShapeUnion]:
        """Return the node, and the unions that its `options` lead to without an array or object between them."""
        reachable = [node]
        seen = {node}
        for union in reachable:
            new_unions = dict.fromkeys(
                option for option in options(union) if isinstance(option, ShapeUnion) and option not in seen
            )
            reachable += new_unions
            seen.update(new_unions)
        return reachable

    def _mark_if_possible(self, node: ShapeUnion) -> bool:
        if is_satisfiable := any(map(self.is_possible, node.options)):
            self.possible.add(node)
        return is_satisfiable

    def _node(self, parts: Parts) -> ShapeUnion:
        parts = tuple(dict.fromkeys(parts))
        if parts not in self._nodes:
            self._nodes[parts] = ShapeUnion()
            self._unfilled_nodes.append((parts, self._nodes[parts]))
        return self._nodes[parts]

    def _fill(self, parts: Parts, node: ShapeUnion) -> None:
        """Give a node its options. The first union among its parts becomes one option per branch."""
        for index, part in enumerate(parts):
            if part.branches is not None:
                node.unenforced += part.unenforced
                node.options += [self._node((*parts[:index], *branch, *parts[index + 1 :])) for branch in part.branches]
                return
        node.unenforced += [path for part in parts for path in part.unenforced]
        types = types_of(parts)
        if (values := listed_values(part.keywords for part in parts)) is not None:
            self._fill_enum(parts, [value for value in values.values() if _fits(value, types, parts)], node)
            return
        if not values_of(parts, "type"):  # a schema with properties means an object
            implied_types = {
                kind for kind, names in _KEYWORDS_BY_TYPE.items() if any(values_of(parts, name) for name in names)
            }
            types = implied_types or types
        for kind in filter(types.__contains__, TYPES):
            if kind == "object":
                node.options.append(self._object(parts, node.unenforced))
            elif kind == "array":
                node.options.append(self._array(parts))
            elif kind != "integer" or "number" not in types:
                node.options += _scalar(kind, parts, node.unenforced)

    def _fill_enum(self, parts: Parts, values: list[Any], node: ShapeUnion) -> None:
        scalars = [item for item in values if not isinstance(item, list | dict)]
        node.options += [ScalarShape(terminals.one_of(scalars), scalars)] if scalars else []
        node.values = scalars if len(scalars) == len(values) else None
        enum_path = next(part.path for part in parts if part.keywords.keys() & {"enum", "const"})
        for value in values:
            # Each becomes a schema, since a single terminal would swallow the bracket that other options begin with.
            if isinstance(value, list | dict):
                constant_parts = self._reader.at((*enum_path, "const", repr(value)), _schema_of_constant(value))
                node.options.append(self._node((*constant_parts, *map(_without_enum, parts))))

    def _array(self, parts: Parts) -> ArrayShape:
        def item(index: int) -> ShapeUnion:
            item_parts: list[SchemaConstraint] = []
            for part in parts:
                if index < len(part.keywords.get("prefixItems", ())):
                    item_parts += self._reader.below(part, "prefixItems", index)
                elif "items" in part.keywords:
                    item_parts += self._reader.below(part, "items")
            return self._node(tuple(item_parts))

        prefix_length = max(map(len, values_of(parts, "prefixItems")), default=0)
        unique = next(((*part.path, "uniqueItems") for part in parts if part.keywords.get("uniqueItems")), None)
        return ArrayShape(
            list(map(item, range(prefix_length))), item(prefix_length), *_count_range(parts, "Items"), unique
        )

    def _object(self, parts: Parts, unenforced: list[Path]) -> ObjectShape:
        required = [name for names in values_of(parts, "required") for name in names]
        names = [*(name for properties in values_of(parts, "properties") for name in properties), *required]
        min_count, max_count = _count_range(parts, "Properties")
        # A schema that lists properties allows no others, unless it mentions them.
        expects_others = values_of(parts, "additionalProperties") or min_count > len(set(names))
        lists_properties = any(values_of(parts, "properties") + values_of(parts, "patternProperties"))
        is_open = bool(expects_others) or not lists_properties
        property_name_parts = [part for part in parts if "propertyNames" in part.keywords]
        keys = tuple(key for part in property_name_parts for key in self._reader.below(part, "propertyNames"))
        if (allowed_names := listed_values(key.keywords for key in keys)) is not None:
            names += [name for name in allowed_names.values() if isinstance(name, str)]
        patterns = self._patterns(parts, unenforced)
        listed = {
            name: self._value(parts, name, {pattern for pattern in patterns if _matches(pattern, name)})
            for name in names
            if name in required
            or (_fits(name, types_of(keys), keys) and (allowed_names is None or json.dumps(name) in allowed_names))
        }
        if allowed_names is not None or "string" not in types_of(keys):
            others = []
        elif not listed and not patterns:
            others = [(self._node((_STRING, *keys)), self._value(parts, None, set()))] if is_open else []
        else:
            others = list(self._others(parts, list(listed), patterns, is_open))
            if others and any(key.keywords.keys() - {"type"} for key in keys):
                unenforced += [(*part.path, "propertyNames") for part in property_name_parts]
        if (listed or patterns) and any(key.branches is not None or key.unenforced for key in keys):
            unenforced += [(*part.path, "propertyNames") for part in property_name_parts]
        counts = _keyword_paths(parts, "minProperties", "maxProperties")
        key_rules = _keyword_paths(parts, "patternProperties", "propertyNames")
        return ObjectShape(listed, set(required), others, min_count, max_count, counts, key_rules)

    def _patterns(self, parts: Parts, unenforced: list[Path]) -> dict[str, str | None]:
        """Return the terminal of each pattern in `patternProperties`, or None where llguidance cannot compile it."""
        patterns: dict[str, str | None] = {}
        for part in parts:
            for pattern in part.keywords.get("patternProperties", ()):
                key = terminals.key_matching(pattern)
                patterns[pattern] = key if find_problem(key) in ("", IMPOSSIBLE) else None
                if patterns[pattern] is None:
                    unenforced.append((*part.path, "patternProperties"))
        return patterns

    def _others(
        self, parts: Parts, listed: list[str], patterns: dict[str, str | None], is_open: bool
    ) -> Iterator[tuple[ShapeUnion, ShapeUnion]]:
        """Yield the key and the value of each class of unlisted properties.

        A class is the keys that match exactly one pattern or, if the object `is_open`, no pattern. An empty class is
        left out.
        """
        for pattern in (*patterns, *([None] if is_open else [])):
            pattern_key = None if pattern is None else patterns[pattern]
            excluded_keys = [key for key in patterns.values() if key and key != pattern_key]
            excluded_keys += map(terminals.literal, listed)
            conditions = [terminals.PLAIN_KEY if patterns else terminals.ANY_KEY]
            if pattern_key:
                conditions.append(pattern_key)
            if excluded_keys:
                conditions.append(f"~({' | '.join(excluded_keys)})")
            key = " & ".join(conditions)
            if not patterns or not find_problem(key):
                self._key_nodes.append(ShapeUnion([ScalarShape(key)]))
                yield self._key_nodes[-1], self._value(parts, None, set() if pattern is None else {pattern})

    def _value(self, parts: Parts, name: str | None, matched: set[str]) -> ShapeUnion:
        """Return the node for the property `name`, or for an unlisted one, whose key matches the patterns `matched`."""
        value_parts: list[SchemaConstraint] = []
        for part in parts:
            keywords = part.keywords
            subschema_paths: list[Path] = [
                ("patternProperties", pattern)
                for pattern in keywords.get("patternProperties", ())
                if pattern in matched
            ]
            if name is not None and name in keywords.get("properties", ()):
                subschema_paths.append(("properties", name))
            if not subschema_paths and "additionalProperties" in keywords:
                subschema_paths.append(("additionalProperties",))
            for steps in subschema_paths:
                value_parts += self._reader.below(part, *steps)
        return self._node(tuple(value_parts))


def _keyword_paths(parts: Parts, *keywords: str) -> list[Path]:
    return [(*part.path, name) for part in parts for name in keywords if name in part.keywords]


def _count_range(parts: Parts, suffix: str) -> tuple[int, int | None]:
    return max(values_of(parts, f"min{suffix}"), default=0), min(values_of(parts, f"max{suffix}"), default=None)


def _without_enum(part: SchemaConstraint) -> SchemaConstraint:
    return SchemaConstraint(
        part.path, {name: value for name, value in part.keywords.items() if name not in ("enum", "const")}
    )


def _schema_of_constant(value: list[Any] | dict[str, Any]) -> dict[str, Any]:
    if isinstance(value, list):
        items = [{"const": item} for item in value]
        return {"type": "array", "prefixItems": items, "minItems": len(items), "maxItems": len(items)}
    properties = {name: {"const": item} for name, item in value.items()}
    return {"type": "object", "properties": properties, "required": list(value), "additionalProperties": False}


def _matches(pattern: str, text: str) -> bool:
    try:
        return re.search(pattern, text) is not None
    except re.error:  # such as \p{L}, which llguidance knows
        return not find_problem(f"{terminals.key_matching(pattern)} & {terminals.literal(text)}")


def _fits(value: Any, types: set[str], parts: Parts) -> bool:
    """Return whether a value of an enum satisfies the other keywords of `parts`."""
    if _PYTHON_TYPES.get(type(value), "object") not in types:
        return False
    if isinstance(value, str):
        min_count, max_count = _count_range(parts, "Length")
        length_fits = min_count <= len(value) and (max_count is None or len(value) <= max_count)
        return length_fits and all(_matches(pattern, value) for pattern in values_of(parts, "pattern"))
    if is_number(value):
        is_in_bounds = all(holds(value, bound) for name, holds in _BOUNDS.items() for bound in values_of(parts, name))
        return is_in_bounds and all(round(value / step, 9) % 1 == 0 for step in values_of(parts, "multipleOf"))
    return True


def _scalar(kind: str, parts: Parts, unenforced: list[Path]) -> list[ScalarShape]:
    """Return a list with the scalar of this type, or an empty list if no value satisfies the parts."""
    if kind in ("null", "boolean"):
        values: list[Any] = [None] if kind == "null" else [True, False]
        return [ScalarShape(terminals.one_of(values), values)]
    conditions = None
    bounds = []
    if kind == "string":
        string_keywords = [(part, name) for name in _KEYWORDS_BY_TYPE[kind] for part in parts if name in part.keywords]
        conditions = [
            ((*part.path, name), terminals.string_keyword(name, part.keywords[name])) for part, name in string_keywords
        ]
        body = _enforceable_schema(kind, [], conditions, unenforced)
    else:
        bounds = [(name, bound) for name in _BOUNDS for bound in values_of(parts, name)]
        body = terminals.number(kind == "integer", bounds)
        steps = [
            ((*part.path, "multipleOf"), {"multipleOf": step})
            for part in parts
            for step in values_of([part], "multipleOf")
        ]
        if any(abs(limit) > _LARGEST_MULTIPLE and not _BOUNDS[name](0, limit) for name, limit in bounds):
            unenforced += [path for path, _ in steps]
        elif steps:
            # llguidance knows multiples, and only bounds that a double holds exactly.
            clamped_bounds = [{name: max(-_LARGEST_MULTIPLE, min(bound, _LARGEST_MULTIPLE))} for name, bound in bounds]
            exact_range = {"minimum": -_LARGEST_MULTIPLE, "maximum": _LARGEST_MULTIPLE}
            multiples = _enforceable_schema(kind, [exact_range, *clamped_bounds], steps, unenforced)
            body = multiples if "multipleOf" in multiples else body
    return (
        [] if find_problem(body) == IMPOSSIBLE else [ScalarShape(body, conditions=conditions, has_bounds=bool(bounds))]
    )


def _enforceable_schema(
    kind: str, enforced: list[dict[str, Any]], conditions: list[tuple[Path, dict[str, Any]]], unenforced: list[Path]
) -> str:
    """Return an inline schema with each condition that llguidance can enforce together with the earlier ones."""
    for path, condition in conditions:
        if find_problem(terminals.inline_schema(kind, [*enforced, condition])) in ("", IMPOSSIBLE):
            enforced = [*enforced, condition]
        else:
            unenforced.append(path)
    return terminals.inline_schema(kind, enforced)

"""Flattens a JSON schema into *parts*: a tuple of constraints that a value must all satisfy.

This is the first step in compiling a schema to a grammar, and `shapes` takes the next. It resolves references and
`allOf`, turns `anyOf` and `oneOf` into unions, and checks that each keyword's value is well-formed.
"""

import json
import math
from collections.abc import Callable, Iterable
from itertools import combinations
from typing import Any

from msgspec import Struct

from dspark.sampling.schemas.references import REFERENCE_KEYWORDS, Path, References, dotted

TYPES = ("null", "boolean", "integer", "number", "string", "array", "object")


class SchemaConstraint(Struct, frozen=True, eq=False):
    """One constraint: either well-formed `keywords` or a union of `branches`.

    `path` is its place in the document, and `unenforced` lists the keywords there that the grammar will ignore.
    """

    path: Path
    keywords: dict[str, Any] = {}
    branches: tuple[Parts, ...] | None = None
    unenforced: tuple[Path, ...] = ()


Parts = tuple[SchemaConstraint, ...]
NOTHING = SchemaConstraint((), branches=())
"""The constraint that no value satisfies: a union without branches."""
_NULL = SchemaConstraint((), {"type": ["null"]})


def is_number(value: object) -> bool:
    """Return whether a value is an int or a finite float. A bool is neither."""
    return type(value) is int or (type(value) is float and math.isfinite(value))


def _is_count(value: Any) -> bool:
    return is_number(value) and value >= 0 and value == int(value)


def _is_schema(value: object) -> bool:
    return isinstance(value, dict | bool)


def _list_of(is_item: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, list) and all(map(is_item, value))


_COUNT_KEYWORDS = ("minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties")
_NO_LIMIT = 2**24
"""A maximum of at least this size is ignored, because no answer is that long. Schema generators write huge maxima for
"no limit", and llguidance would count up to them."""
_KEYWORD_CHECKS: dict[str, Callable[[Any], bool]] = {
    "type": _list_of(lambda name: name in TYPES),
    "const": lambda _: True,
    "required": _list_of(lambda name: isinstance(name, str)),
    "uniqueItems": lambda value: isinstance(value, bool),
    "multipleOf": lambda value: is_number(value) and value > 0,
    **dict.fromkeys(("enum", "allOf", "anyOf", "oneOf", "prefixItems"), lambda value: isinstance(value, list)),
    **dict.fromkeys((*REFERENCE_KEYWORDS, "pattern", "format"), lambda value: isinstance(value, str)),
    **dict.fromkeys(("properties", "patternProperties"), lambda value: isinstance(value, dict)),
    **dict.fromkeys(("items", "additionalProperties", "propertyNames"), _is_schema),
    **dict.fromkeys(("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"), is_number),
    **dict.fromkeys(_COUNT_KEYWORDS, _is_count),
}
"""The keywords that are translated into the grammar, each with the test for a well-formed value."""
_UNTRANSLATED_CHECKS: dict[str, Callable[[Any], bool]] = {
    **dict.fromkeys(("not", "if", "then", "else", "contains", "unevaluatedItems", "unevaluatedProperties"), _is_schema),
    **dict.fromkeys(("minContains", "maxContains"), _is_count),
    "dependentRequired": lambda value: (
        isinstance(value, dict) and all(map(_KEYWORD_CHECKS["required"], value.values()))
    ),
    **dict.fromkeys(("dependentSchemas", "dependencies"), lambda value: isinstance(value, dict)),
}
"""The keywords that restrict values, but that only a validator can check. Any other keyword is an annotation."""
_MODIFIERS = ("then", "else", "minContains", "maxContains")
"""The keywords that mean nothing without an `if` or a `contains` beside them."""


def read_keywords(schema: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return a schema's well-formed keywords in the spelling of draft 2020-12, and the malformed keywords' names."""
    keywords = {}
    malformed = []
    for name, value in _modernize(schema).items():
        if is_well_formed := _KEYWORD_CHECKS.get(name) or _UNTRANSLATED_CHECKS.get(name):
            if not is_well_formed(value):
                malformed.append(name)
            elif name not in _COUNT_KEYWORDS:
                keywords[name] = value
            elif value < _NO_LIMIT or not name.startswith("max"):
                keywords[name] = int(value)
    return keywords, malformed


class PartReader:
    """Reads one schema document. A malformed keyword is unenforced if `forgiving`, and otherwise raises ValueError."""

    def __init__(self, root: object, forgiving: bool) -> None:
        self._references = References(root)
        self._forgiving = forgiving
        self._parts_by_path: dict[Path, Parts] = {}

    def at(self, path: Path, schema: object) -> Parts:
        """Return the parts of the subschema at `path`. They are memoized, so that a recursive schema terminates."""
        if path not in self._parts_by_path:
            self._parts_by_path[path] = (NOTHING,)  # what a reference cycle finds if no array or object lies within it
            self._parts_by_path[path] = self._read(path, schema)
        return self._parts_by_path[path]

    def has_read(self, path: Path) -> bool:
        return path in self._parts_by_path

    def below(self, part: SchemaConstraint, *steps: str | int) -> Parts:
        """Return the parts of the subschema that the keys and indices `steps` lead to from `part`."""
        schema: Any = part.keywords
        for step in steps:
            schema = schema[step]
        return self.at((*part.path, *steps), schema)

    def _read(self, path: Path, schema: object) -> Parts:
        if isinstance(schema, bool):
            return () if schema else (NOTHING,)
        if not isinstance(schema, dict):
            return (self._malformed(path),)
        if schema.get("not") in ({}, True):
            return (NOTHING,)
        well_formed, malformed = read_keywords(schema)
        keywords = {name: value for name, value in well_formed.items() if name in _KEYWORD_CHECKS}
        unenforced = tuple((*path, name) for name in _UNTRANSLATED_CHECKS if name in schema and name not in _MODIFIERS)
        parent = SchemaConstraint(path, keywords, unenforced=unenforced)
        parts = [parent, *(self._malformed((*path, name)) for name in malformed if name in _KEYWORD_CHECKS)]
        for name in REFERENCE_KEYWORDS:
            if name in keywords:
                target = self._references.resolve((*path, name), keywords[name])
                parts += self.at(*target) if target else (self._malformed((*path, name), "leads nowhere"),)
        for index in range(len(keywords.get("allOf", ()))):
            parts += self.below(parent, "allOf", index)
        parts += [self._union(parent, name, schema) for name in ("anyOf", "oneOf") if name in keywords]
        if keywords.keys() <= {*REFERENCE_KEYWORDS, "allOf", "anyOf", "oneOf"} and not unenforced:
            parts.remove(parent)  # it adds nothing, and without it all references to a definition share their rules
        unique_parts = tuple(dict.fromkeys(parts))
        if schema.get("nullable") is True:
            return (SchemaConstraint(path, branches=(unique_parts, (_NULL,))),)
        return unique_parts

    def _union(self, parent: SchemaConstraint, keyword: str, schema: dict[str, Any]) -> SchemaConstraint:
        branches = [self.below(parent, keyword, index) for index in range(len(parent.keywords[keyword]))]
        # A client needs the tag of a tagged union, even if the tag's schema gives it a default.
        tag = schema["discriminator"].get("propertyName") if isinstance(schema.get("discriminator"), dict) else None
        if isinstance(tag, str):
            tag_requirement = SchemaConstraint(parent.path, {"required": [tag]})
            branches = [(*branch, tag_requirement) for branch in branches]
        # The grammar treats `oneOf` like `anyOf`, which is exact only if no value can match two branches.
        is_enforceable = keyword == "anyOf" or all(
            _are_mutually_exclusive(*pair) for pair in combinations(map(_discriminators, branches), 2)
        )
        unenforced = () if is_enforceable else ((*parent.path, keyword),)
        return SchemaConstraint(parent.path, branches=tuple(branches), unenforced=unenforced)

    def _malformed(self, path: Path, why: str = "has a value that JSON Schema does not allow") -> SchemaConstraint:
        if not self._forgiving:
            raise ValueError(f"{dotted(path).removeprefix('.')} {why}")
        return SchemaConstraint(path, unenforced=(path,))


def _modernize(schema: dict[str, Any]) -> dict[str, Any]:
    """Rewrite older keywords in the spelling of draft 2020-12, and make `type` a list."""
    modern = dict(schema)
    if isinstance(schema.get("type"), str):
        modern["type"] = [schema["type"]]
    if isinstance(schema.get("items"), list):
        modern["prefixItems"] = modern.pop("items")
        if "additionalItems" in schema:  # even `items: true` would leave nothing for `unevaluatedItems`
            modern["items"] = schema["additionalItems"]
    for bound, exclusive in (("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum")):
        if isinstance(schema.get(exclusive), bool) and modern.pop(exclusive) and bound in schema:
            modern[exclusive] = modern.pop(bound)
    if isinstance(schema.get("dependencies"), dict):
        dependencies = modern.pop("dependencies").items()
        schemas = {
            name: {"required": dependency} if isinstance(dependency, list) else dependency
            for name, dependency in dependencies
        }
        if isinstance(dependent_schemas := modern.get("dependentSchemas", {}), dict):
            modern["dependentSchemas"] = schemas | dependent_schemas
    return modern


def values_of(parts: Iterable[SchemaConstraint], keyword: str) -> list[Any]:
    return [part.keywords[keyword] for part in parts if keyword in part.keywords]


def types_of(parts: Parts) -> set[str]:
    """Return the types that all parts allow. Allowing "number" also allows "integer"."""
    allowed = ({*names, *(["integer"] if "number" in names else [])} for names in values_of(parts, "type"))
    return set(TYPES).intersection(*allowed)


def listed_values(schemas: Iterable[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the values that every `enum` and `const` allows, keyed by their JSON, or None if there is neither."""
    common_values: dict[str, Any] | None = None
    for schema in schemas:
        for values in (schema.get("enum"), [schema["const"]] if "const" in schema else None):
            if not isinstance(values, list):
                continue
            normalized = (int(value) if type(value) is float and value.is_integer() else value for value in values)
            values_by_json = {json.dumps(value, sort_keys=True): value for value in normalized}
            if common_values is None:
                common_values = values_by_json
            else:
                common_values = {text: value for text, value in common_values.items() if text in values_by_json}
    return common_values


def _discriminators(parts: Parts) -> dict[object, set[str]]:
    """Return the sets that tell a branch from others.

    These are its types (under the key 0), its values (under 1), and the values of each required property.
    """
    discriminators: dict[object, set[str]] = {0: types_of(parts)}
    if (values := listed_values(part.keywords for part in parts)) is not None:
        discriminators[1] = set(values)
    for name in (name for names in values_of(parts, "required") for name in names):
        schemas = [
            properties[name] for properties in values_of(parts, "properties") if isinstance(properties.get(name), dict)
        ]
        if (values := listed_values(schemas)) is not None:
            discriminators[name] = set(values)
    return discriminators


def _are_mutually_exclusive(first: dict[object, set[str]], second: dict[object, set[str]]) -> bool:
    return any(first[key].isdisjoint(second[key]) for key in first.keys() & second.keys())

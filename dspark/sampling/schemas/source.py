"""Defines `Schema`, the input of the schema compiler: a request's JSON schema, with the options for enforcing it.

A *notation* is the syntax in which a model writes a tool call's arguments. `Tags` describes the XML-like notations.
"""

import json
from copy import replace
from dataclasses import dataclass
from typing import Any, Literal

from dspark.sampling.schemas.tags import Tags

Notation = Literal["json", "gemma", "python"] | Tags

_ANNOTATIONS = {"title", "description", "markdownDescription", "default", "examples", "example", "$comment"}
SCHEMAS_BY_NAME = {"properties", "patternProperties", "$defs", "definitions", "dependentSchemas"}
"""The keywords whose values map names to schemas."""
SUBSCHEMA_KEYWORDS = {
    *("allOf", "anyOf", "oneOf", "not", "if", "then", "else"),
    *("items", "prefixItems", "additionalItems", "contains", "additionalProperties", "propertyNames"),
    *("unevaluatedItems", "unevaluatedProperties"),
}


class SchemaError(ValueError):
    """One of a grammar's schemas cannot be enforced."""

    def __init__(self, reason: str, schema_name: str) -> None:
        super().__init__(f"{schema_name}: {reason}" if schema_name else reason)
        self.reason = reason
        self.schema_name = schema_name
        self.constructor_arguments = [reason, schema_name]
        """What the process that compiles grammars sends to its parent."""


@dataclass(frozen=True, slots=True)
class Schema:
    """A JSON schema, and how it is to be enforced."""

    name: str
    source: str
    """The schema as JSON text."""
    strict: bool = False
    """Whether a keyword that cannot be enforced is an error."""
    arguments: bool = False
    """Whether it describes a tool call's arguments. Properties may then come in any order."""
    whitespace: str | None = None
    """A regular expression for the white space in an answer, or None for the style of `json.dumps`."""
    notation: Notation = "json"
    special: tuple[tuple[str, int], ...] = ()
    """The text and the id of each special token of that notation."""
    replaces_json: bool = False
    """Whether the notation stands in for calls in JSON, so that it must enforce every keyword that JSON can."""

    @property
    def tolerates_mistakes(self) -> bool:
        """Whether a malformed keyword is dropped instead of refused, since an agent's user cannot correct its tools."""
        return self.arguments and not self.strict

    @classmethod
    def from_fields(cls, fields: list[Any]) -> Schema:
        """Rebuild a schema from its `astuple`, which has passed through JSON."""
        schema = cls(*fields)
        notation: Any = schema.notation
        return schema if isinstance(notation, str) else replace(schema, notation=Tags(*_as_tuples(notation)))


def _as_tuples(value: Any) -> Any:
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value


def schema_text(schema: object) -> str:
    """Serialize a schema without its annotations, which are most of a tool's schema and do not change the grammar."""
    return json.dumps(_strip_annotations(schema), ensure_ascii=False, separators=(",", ":"))


def _strip_annotations(schema: object) -> object:
    if isinstance(schema, list):
        return [_strip_annotations(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    stripped: dict[str, object] = {}
    for keyword, value in schema.items():
        if keyword in SCHEMAS_BY_NAME and isinstance(value, dict):
            stripped[keyword] = {name: _strip_annotations(subschema) for name, subschema in value.items()}
        elif keyword not in _ANNOTATIONS:
            stripped[keyword] = _strip_annotations(value) if keyword in SUBSCHEMA_KEYWORDS else value
    return stripped

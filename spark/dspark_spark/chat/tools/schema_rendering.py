"""Rewrites a tool's schema for templates that do not print it as JSON, but render only the keywords that they know.

References are inlined and optional values simplified. Whatever the template would still omit is appended to the
function's description as JSON. The grammar keeps using the client's original schema.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import replace
from typing import Any
from urllib.parse import unquote

from dspark_spark.chat.tools.selection import ToolDefinition

_PROBE_WORD = "sought_word_" * 5
"""The word to look for in a rendered sample. It is long, because gpt-oss's template omits only long array items."""
_STRING_SCHEMA = {"type": "string"}
_PROBE_OBJECT_SCHEMA = {"type": "object", "properties": {_PROBE_WORD: _STRING_SCHEMA}}
_SAMPLES: dict[str, dict[str, Any]] = {
    "reference": {"x": {"$ref": "#/$defs/y"}},
    "optional": {"x": {"anyOf": [_PROBE_OBJECT_SCHEMA, {"type": "null"}]}},
    "union": {"x": {"oneOf": [_PROBE_OBJECT_SCHEMA, _STRING_SCHEMA]}},
    "object": {"x": _PROBE_OBJECT_SCHEMA},
    "items": {"x": {"type": "array", "items": _PROBE_OBJECT_SCHEMA}},
    "inner words": {"x": {"type": "object", "properties": {"y": _STRING_SCHEMA | {"description": _PROBE_WORD}}}},
    "default": {"x": _STRING_SCHEMA | {"default": _PROBE_WORD}},
    "keyword as name": {"description": _STRING_SCHEMA | {"description": _PROBE_WORD}},
    "other": {"x": _STRING_SCHEMA | {"pattern": _PROBE_WORD}},
}
"""Sample parameters for each schema feature that a template may omit."""
_KEYWORDS_AS_NAMES = ("description", "type", "properties", "required", "nullable")
_DEFINITIONS = ("$defs", "definitions")
_METADATA = ("title", "$schema", "$id", "$comment", *_DEFINITIONS)
_ALWAYS_RENDERED = ("type", "description", "nullable", "required", *_METADATA)
_JSON_TYPE_NAMES = {str: "string", bool: "boolean", int: "integer", float: "number"}
_MAX_GROWTH_FACTOR = 8
_MAX_REFERENCE_DEPTH = 16
_ROOT_WITHOUT_PROPERTIES = -1
"""The `depth` for a keyword of the root schema whose properties are examined separately."""
_DETAILS_PREFIX = "The parameters in detail, as JSON Schema: "


def probe_hidden_features(listing: Callable[[ToolDefinition], str]) -> frozenset[str]:
    """Return the schema features that a template omits. `listing` renders a prompt that offers the given tool."""

    def hides(feature: str) -> bool:
        definitions = {"$defs": {"y": _PROBE_OBJECT_SCHEMA}} if feature == "reference" else {}
        parameters = {"type": "object", "properties": _SAMPLES[feature], **definitions}
        return _PROBE_WORD not in listing(ToolDefinition("f", "", parameters))

    return frozenset(filter(hides, _SAMPLES))


def rewrite_schema(tool: ToolDefinition, hidden: frozenset[str]) -> ToolDefinition:
    """Rewrite `tool` so that the model sees its whole schema, although the template omits the `hidden` features."""
    if not hidden or not tool.parameters:
        return tool
    inliner = _ReferenceInliner(tool.parameters)
    schema = inliner.inline(tool.parameters, ("#",))
    if not inliner.has_references:
        schema = {key: value for key, value in schema.items() if key not in _DEFINITIONS}
    properties = schema.get("properties")
    details = {
        key: value
        for key, value in schema.items()
        if hidden & set(_used_features({key: value}, _ROOT_WITHOUT_PROPERTIES))
    }
    if isinstance(properties, dict):
        details["properties"] = {
            name: _without_description(parameter) if name not in _KEYWORDS_AS_NAMES else parameter
            for name, parameter in properties.items()
            if hidden & set(_used_features({"properties": {name: parameter}}, 0))
        }
    details = {key: value for key, value in details.items() if value != {}}
    if details and inliner.has_references:
        details |= {key: schema[key] for key in _DEFINITIONS if key in schema}
    return _with_details(replace(tool, parameters=schema), details)


def simplify_tool(tool: ToolDefinition, is_rendered: Callable[[ToolDefinition], bool]) -> ToolDefinition:
    """Return the first form of a tool that a template renders without an error, or the tool itself if there is none.

    Some templates expect `properties`, or a certain type of a keyword's value. The last form therefore moves the whole
    schema into the tool's description.
    """
    if not tool.parameters:
        return tool
    with_properties = replace(tool, parameters={"properties": {}} | tool.parameters)
    without_schema = _with_details(replace(tool, parameters=None), tool.parameters)
    return next(filter(is_rendered, (tool, with_properties, without_schema)), tool)


def _with_details(tool: ToolDefinition, details: Mapping[str, Any]) -> ToolDefinition:
    """Append a schema, or a part of one, to the tool's description."""
    text = _DETAILS_PREFIX + json.dumps(details, ensure_ascii=False, separators=(",", ":")) if details else ""
    return replace(tool, description=" ".join(filter(None, (tool.description, text))))


def _without_description(schema: Any) -> Any:
    """Drop a parameter's metadata and its description, which every template renders."""
    return {key: value for key, value in schema.items() if key not in ("description", *_METADATA)}


def _used_features(schema: Any, depth: int) -> Iterator[str]:
    """Yield the features of `_SAMPLES` that `schema` uses. `depth` is 0 for the root, and 1 for a parameter."""
    if not isinstance(schema, dict):
        return
    for key, value in schema.items():
        if key == "properties" and isinstance(value, dict):
            if depth >= 0:
                yield from _property_features(value, depth)
        elif key == "items" and isinstance(value, dict):
            if value.keys() - set(_METADATA) != {"type"}:
                yield "items"
            yield from _used_features(value, depth + 1)
        elif key == "oneOf" and isinstance(value, list) and depth >= 0:
            yield "union"
            for inner in value:
                yield from _used_features(inner, depth + 1)
        elif feature := _keyword_feature(schema, key, depth):
            yield feature


def _property_features(properties: dict[str, Any], depth: int) -> Iterator[str]:
    for name, inner in properties.items():
        if depth > 0:
            yield "object"
        if name in _KEYWORDS_AS_NAMES:
            yield "keyword as name"
        yield from _used_features(inner, depth + 1)


def _keyword_feature(schema: dict[str, Any], key: str, depth: int) -> str | None:
    """Return the feature of a keyword that is not searched for subschemas, or None if nothing can be lost."""
    value = schema[key]
    if key == "description":
        return "inner words" if depth > 1 else None
    if key == "default":
        if value is None:
            return None
        return "inner words" if depth > 1 else "default"
    if key == "enum":
        return None if schema.get("type") == "string" else "other"
    is_harmless = key in _ALWAYS_RENDERED or (key == "additionalProperties" and isinstance(value, bool))
    return None if is_harmless else "other"


class _ReferenceInliner:
    """Inlines `$ref`s. `has_references` says that some remain, because they are recursive or would grow too large."""

    def __init__(self, root: dict[str, Any]) -> None:
        self._root = root
        self._budget_chars = _MAX_GROWTH_FACTOR * len(json.dumps(root))
        self.has_references = False

    def inline(self, schema: Any, expanding: tuple[str, ...]) -> Any:
        """Return `schema` with its references inlined. `expanding` holds the references that are being expanded."""
        if not isinstance(schema, dict):
            return schema
        node = {key: self._inline_subschemas(key, value, expanding) for key, value in schema.items()}
        if isinstance(reference := node.get("$ref"), str):
            target = (
                self._target(reference)
                if reference not in expanding and len(expanding) < _MAX_REFERENCE_DEPTH
                else None
            )
            self.has_references |= target is None
            if target is not None:
                del node["$ref"]
                node = _merge_schemas(self.inline(target, (*expanding, reference)), node)
        if _are_schemas(node.get("allOf")):
            for part in node.pop("allOf"):
                node = _merge_schemas(part, node)
        return _simplify(node)

    def _inline_subschemas(self, key: str, value: Any, expanding: tuple[str, ...]) -> Any:
        if key == "properties" and isinstance(value, dict):
            return {name: self.inline(subschema, expanding) for name, subschema in value.items()}
        if key in ("anyOf", "oneOf", "allOf", "prefixItems") and isinstance(value, list):
            return [self.inline(subschema, expanding) for subschema in value]
        return self.inline(value, expanding) if key in ("items", "additionalProperties") else value

    def _target(self, reference: str) -> dict[str, Any] | None:
        referenced_node: Any = self._root
        with suppress(LookupError, TypeError, ValueError):
            for step in unquote(reference).split("/")[1:]:
                is_index = isinstance(referenced_node, list)
                referenced_node = referenced_node[int(step) if is_index else step.replace("~1", "/").replace("~0", "~")]
            if reference.startswith("#/") and isinstance(referenced_node, dict) and self._budget_chars > 0:
                self._budget_chars -= len(json.dumps(referenced_node))
                return referenced_node
        return None


def _are_schemas(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def _merge_schemas(part: dict[str, Any], node: dict[str, Any]) -> dict[str, Any]:
    merged_schema = part | node
    if isinstance(part.get("properties"), dict) and isinstance(node.get("properties"), dict):
        merged_schema["properties"] = part["properties"] | node["properties"]
    if isinstance(part.get("required"), list) and isinstance(node.get("required"), list):
        merged_schema["required"] = part["required"] + node["required"]
    return merged_schema


def _simplify(schema: dict[str, Any]) -> dict[str, Any]:
    """Express `schema` in the keywords that such templates know: `nullable`, `oneOf`, `enum` and a single `type`."""
    for key in ("anyOf", "oneOf"):
        if _are_schemas(schema.get(key)) and (key == "oneOf" or "oneOf" not in schema):
            options = schema.pop(key)
            non_null_options = [item for item in options if item.get("type") != "null"] or options
            schema |= {"nullable": True} if len(non_null_options) < len(options) else {}
            if len(non_null_options) == 1:
                schema = _merge_schemas(non_null_options[0], schema)
            else:
                schema = schema | {"oneOf": non_null_options}
    types = schema.get("type")
    if isinstance(types, list) and len(non_null_types := [item for item in types if item != "null"]) == 1:
        schema |= {"type": non_null_types[0]} | ({"nullable": True} if len(types) > 1 else {})
    if "const" in schema:
        schema["enum"] = [schema.pop("const")]
    values = schema.get("enum")
    enum_types = {_JSON_TYPE_NAMES.get(type(item)) for item in values} if isinstance(values, list) else set()
    implied_type = "object" if "properties" in schema else enum_types.pop() if len(enum_types) == 1 else None
    return schema if implied_type is None else {"type": implied_type} | schema

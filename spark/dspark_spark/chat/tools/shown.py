"""A tool's schema for a template that does not print it as JSON, and shows only the keywords that it knows.

References and optional values are written out. What the template would still leave out follows the function's
description, as JSON. The grammar keeps the client's own schema.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

from dspark_spark.chat.tools.offer import Offered

_SOUGHT = "sought_word_" * 5
"""Long, because gpt-oss's template gives up on the items of an array only if they are."""
_TEXT = {"type": "string"}
_FIELD = {"type": "object", "properties": {_SOUGHT: _TEXT}}
_SAMPLES: dict[str, dict[str, Any]] = {
    "reference": {"x": {"$ref": "#/$defs/y"}},
    "optional": {"x": {"anyOf": [_FIELD, {"type": "null"}]}},
    "union": {"x": {"oneOf": [_FIELD, _TEXT]}},
    "object": {"x": _FIELD},
    "items": {"x": {"type": "array", "items": _FIELD}},
    "inner words": {"x": {"type": "object", "properties": {"y": _TEXT | {"description": _SOUGHT}}}},
    "default": {"x": _TEXT | {"default": _SOUGHT}},
    "keyword as name": {"description": _TEXT | {"description": _SOUGHT}},
    "other": {"x": _TEXT | {"pattern": _SOUGHT}},
}
"""Parameters by what they have that a template may hide."""
_KEYWORDS_AS_NAMES = ("description", "type", "properties", "required", "nullable")
_DEFINITIONS = ("$defs", "definitions")
_IDLE = ("title", "$schema", "$id", "$comment", *_DEFINITIONS)
_SHOWN = ("type", "description", "nullable", "required", *_IDLE)
_TYPES = {str: "string", bool: "boolean", int: "integer", float: "number"}
_MOST_GROWTH = 8
_DEEPEST = 16
_DETAILS = "The parameters in detail, as JSON Schema: "


def find_hidden(listing: Callable[[Offered], str]) -> frozenset[str]:
    """listing: the prompt that offers this function."""

    def hides(kind: str) -> bool:
        more = {"$defs": {"y": _FIELD}} if kind == "reference" else {}
        return _SOUGHT not in listing(Offered("f", "", {"type": "object", "properties": _SAMPLES[kind], **more}))

    return frozenset(filter(hides, _SAMPLES))


def as_shown(tool: Offered, hidden: frozenset[str]) -> Offered:
    """hidden: as `find_hidden` gives it."""
    if not hidden or not tool.parameters:
        return tool
    writer = _Writer(tool.parameters)
    schema = writer.written_out(tool.parameters, ("#",))
    if not writer.has_references:
        schema = {key: value for key, value in schema.items() if key not in _DEFINITIONS}
    listed = schema.get("properties")
    details = {key: value for key, value in schema.items() if hidden & set(_kinds({key: value}, -1))}
    if isinstance(listed, dict):
        details["properties"] = {
            name: _without_words(one) if name not in _KEYWORDS_AS_NAMES else one
            for name, one in listed.items()
            if hidden & set(_kinds({"properties": {name: one}}, 0))
        }
    details = {key: value for key, value in details.items() if value != {}}
    if details and writer.has_references:
        details |= {key: schema[key] for key in _DEFINITIONS if key in schema}
    text = _DETAILS + json.dumps(details, ensure_ascii=False, separators=(",", ":")) if details else ""
    return replace(tool, parameters=schema, description=" ".join(filter(None, (tool.description, text))))


def _without_words(schema: Any) -> Any:
    """Every template shows a parameter's own description."""
    return {key: value for key, value in schema.items() if key not in ("description", *_IDLE)}


def _kinds(schema: Any, depth: int) -> Iterator[str]:
    """Those of `_SAMPLES` that it has. depth: 1 for a parameter; -1 to look at no properties."""
    for key, value in schema.items() if isinstance(schema, dict) else ():
        if key == "properties" and isinstance(value, dict):
            for name, inner in value.items() if depth >= 0 else ():
                yield from ["object"] * (depth > 0) + ["keyword as name"] * (name in _KEYWORDS_AS_NAMES)
                yield from _kinds(inner, depth + 1)
        elif key == "items" and isinstance(value, dict):
            yield from ["items"] * (value.keys() - set(_IDLE) != {"type"})
            yield from _kinds(value, depth + 1)
        elif key == "oneOf" and isinstance(value, list) and depth >= 0:
            yield "union"
            for inner in value:
                yield from _kinds(inner, depth + 1)
        elif key == "description":
            yield from ["inner words"] * (depth > 1)
        elif key == "default":
            yield from [] if value is None else ["inner words" if depth > 1 else "default"]
        elif key == "enum":
            yield from ["other"] * (schema.get("type") != "string")
        elif key not in _SHOWN and not (key == "additionalProperties" and isinstance(value, bool)):
            yield "other"


class _Writer:
    """has_references: some were left, because they lead back or would make the text grow beyond all bounds."""

    def __init__(self, root: dict[str, Any]) -> None:
        self._root = root
        self._room = _MOST_GROWTH * len(json.dumps(root))
        self.has_references = False

    def written_out(self, schema: Any, within: tuple[str, ...]) -> Any:
        """within: the references that have led here."""
        if not isinstance(schema, dict):
            return schema
        own = {key: self._inner(key, value, within) for key, value in schema.items()}
        if isinstance(reference := own.get("$ref"), str):
            target = self._target(reference) if reference not in within and len(within) < _DEEPEST else None
            self.has_references |= target is None
            if target is not None:
                del own["$ref"]
                own = _merged(self.written_out(target, (*within, reference)), own)
        if _are_schemas(own.get("allOf")):
            for part in own.pop("allOf"):
                own = _merged(part, own)
        return _plain(own)

    def _inner(self, key: str, value: Any, within: tuple[str, ...]) -> Any:
        if key == "properties" and isinstance(value, dict):
            return {name: self.written_out(one, within) for name, one in value.items()}
        if key in ("anyOf", "oneOf", "allOf", "prefixItems") and isinstance(value, list):
            return [self.written_out(one, within) for one in value]
        return self.written_out(value, within) if key in ("items", "additionalProperties") else value

    def _target(self, reference: str) -> dict[str, Any] | None:
        found: Any = self._root
        with suppress(LookupError, TypeError, ValueError):
            for step in unquote(reference).split("/")[1:]:
                found = found[int(step) if isinstance(found, list) else step.replace("~1", "/").replace("~0", "~")]
            if reference.startswith("#/") and isinstance(found, dict) and self._room > 0:
                self._room -= len(json.dumps(found))
                return found
        return None


def _are_schemas(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(one, dict) for one in value)


def _merged(part: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
    both = part | own
    if isinstance(part.get("properties"), dict) and isinstance(own.get("properties"), dict):
        both["properties"] = part["properties"] | own["properties"]
    if isinstance(part.get("required"), list) and isinstance(own.get("required"), list):
        both["required"] = part["required"] + own["required"]
    return both


def _plain(schema: dict[str, Any]) -> dict[str, Any]:
    """In the words that such templates know: `nullable`, `oneOf`, `enum`, and one `type`."""
    for key in ("anyOf", "oneOf"):
        if _are_schemas(schema.get(key)) and (key == "oneOf" or "oneOf" not in schema):
            options = schema.pop(key)
            others = [one for one in options if one.get("type") != "null"] or options
            schema |= {"nullable": True} if len(others) < len(options) else {}
            schema = _merged(others[0], schema) if len(others) == 1 else schema | {"oneOf": others}
    types = schema.get("type")
    if isinstance(types, list) and len(named := [one for one in types if one != "null"]) == 1:
        schema |= {"type": named[0]} | ({"nullable": True} if len(types) > 1 else {})
    if "const" in schema:
        schema["enum"] = [schema.pop("const")]
    values = schema.get("enum")
    kinds = {_TYPES.get(type(one)) for one in values} if isinstance(values, list) else set()
    implied = "object" if "properties" in schema else kinds.pop() if len(kinds) == 1 else None
    return schema if implied is None else {"type": implied} | schema

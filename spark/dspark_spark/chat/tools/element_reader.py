"""Converts streamed tool call arguments from nested XML elements, as MiniMax-M3 writes them, to JSON.

    §<tags>§<item>a§</item>§</tags>§<limit>5§</limit>§</invoke>    becomes    {"tags": ["a"], "limit": 5}

`§` stands for the prefix of every tag, which is `Tags.value_end`. An element's *kinds* are the JSON types that the
tool's schema allows there.
"""

import json
import re

from msgspec import Struct

from dspark.sampling.schemas.tags import Tags
from dspark_spark.chat.markers import split_at_marker
from dspark_spark.chat.tools.arguments import ArgumentDelta
from dspark_spark.engine.api import xml_values

_EMPTY_VALUES = {"string": '""', "array": "[]", "object": "{}"}
"""The JSON of an empty element for each type that it can have, in the order of preference."""


class _Element(Struct):
    """An open element. `allowed` comes from the schema. `kind` is its JSON type, once its text has shown that."""

    allowed: xml_values.ElementType
    kind: str | None = None
    child_count: int = 0


class ElementReader:
    """Converts nested elements. Only the schema tells `12` from "12", and an empty array from an empty string."""

    def __init__(self, tags: Tags, arguments: xml_values.ElementType) -> None:
        self.complete = False
        self._tags = tags
        self._tag_pattern = re.compile(f"{re.escape(tags.value_end)}<(/?)([^>]*)>")
        self._open_elements = [_Element(arguments)]

    def read(self, text: str) -> ArgumentDelta | None:
        element = self._open_elements[-1]
        value, tag_prefix, _ = split_at_marker(text, (self._tags.value_end,))
        if value:
            return self._read_scalar(element, value, is_complete=bool(tag_prefix))
        if (tag := self._tag_pattern.match(text)) is None:
            return None
        is_closing_tag, key = tag.groups()
        converted = self._close(element) if is_closing_tag else self._open_child(element, key)
        return ArgumentDelta(tag.end(), converted, is_markup=True)

    def _read_scalar(self, element: _Element, value: str, is_complete: bool) -> ArgumentDelta | None:
        if element.kind == "string":
            return ArgumentDelta(len(value), json.dumps(value, ensure_ascii=False)[1:-1])
        if element.kind is not None:  # the rest of a key that contains `>`
            return ArgumentDelta(len(value), "", is_markup=True)
        kinds = element.allowed.kinds - {"array", "object"}
        if xml_values.is_string(value[0], kinds):
            element.kind = "string"
            return ArgumentDelta(0, '"')
        if not is_complete:
            return None
        element.kind = "scalar"
        return ArgumentDelta(len(value), xml_values.as_json(value, kinds))

    def _open_child(self, element: _Element, key: str) -> str:
        if element.kind is None:
            is_array = key == self._tags.item_key and "array" in element.allowed.kinds
            element.kind = "array" if is_array else "object"
        separator = ", " if element.child_count else _EMPTY_VALUES[element.kind][0]
        is_item = element.kind == "array"
        self._open_elements.append(
            _Element(element.allowed.of_item(element.child_count) if is_item else element.allowed.of_key(key))
        )
        element.child_count += 1
        return separator if is_item else f"{separator}{json.dumps(key, ensure_ascii=False)}: "

    def _close(self, element: _Element) -> str:
        self._open_elements.pop()
        self.complete = not self._open_elements
        if element.kind is None:
            return next((empty for kind, empty in _EMPTY_VALUES.items() if kind in element.allowed.kinds), '""')
        return _EMPTY_VALUES.get(element.kind, "")[1:]  # the closing quote or bracket, if any

"""Writes llguidance grammar rules for tool call arguments in Python's syntax, by overriding parts of `JsonWriter`.

Chat templates mix Python's spellings with JSON's, and models follow them, so both are allowed. A string with a pattern,
a format or a length must be spelled as in JSON, because llguidance checks those conditions.
"""

import re

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.pieces import GAP, as_lark, lark_string
from dspark.sampling.schemas.references import Path
from dspark.sampling.schemas.shapes import ObjectShape, ScalarShape, ShapeGraph, ShapeUnion
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.writer import GrammarBuilder, JsonWriter

PYTHON_WORD = r"""[^ \t\r\n=,:()\[\]{}'"]+"""
"""The pattern of a keyword argument's name, a number, a boolean or None."""
_ESCAPE = r"""\\(['"\\bfnrt]|x[0-9a-fA-F]{2}|u([0-9a-cA-CefEF][0-9a-fA-F]|[dD][0-7])[0-9a-fA-F]{2})"""
_CONTROL = r"\x00-\x08\x0B-\x1F\x7F"
"""The characters that need an escape. Some templates write tabs and line breaks without one."""
_SINGLE_QUOTED = rf"'([^'\\{_CONTROL}]|{_ESCAPE})*'"
_DOUBLE_QUOTED = rf'"([^"\\{_CONTROL}]|{_ESCAPE})*"'
_ANY_STRING = f"/{_SINGLE_QUOTED}/ | /{_DOUBLE_QUOTED}/"
_PLAIN_KEY = r"/'[^'\\\x00-\x1F\x7F]*'/"
"""A single-quoted key without escapes."""


class PythonWriter(JsonWriter):
    """Writes values as Python prints them, or as JSON."""

    def _scalar(self, scalar: ScalarShape) -> list[str]:
        # An empty list of conditions means any string.
        if scalar.conditions == []:
            return [self._grammar.terminal(f"{terminals.ANY_STRING} | {_ANY_STRING}")]
        if scalar.values is not None:
            return [self._grammar.terminal(" | ".join(map(self._literal, scalar.values)))]
        return super()._scalar(scalar)

    def _literal(self, value: object) -> str:
        printed = repr(value)
        if isinstance(value, str) and not re.fullmatch(f"{_SINGLE_QUOTED}|{_DOUBLE_QUOTED}", printed):
            return terminals.literal(value)
        return f"({terminals.literal(value)} | {lark_string(printed)})"

    def _unlisted_members(self, shape: ObjectShape) -> list[str]:
        """Return the rules of the properties that the schema does not list, with keys in either kind of quotes."""
        json_rules = super()._unlisted_members(shape)
        if shape.key_rules or not json_rules:
            return json_rules
        key = self._grammar.terminal(_PLAIN_KEY + _excluding([f"'{name}'" for name in shape.listed]))
        return json_rules + [f"{key} {self._punctuation[':']} {self._refer_to(value)}" for _, value in shape.others]


class PythonCallWriter(JsonWriter):
    """Writes the arguments of a Python call: `(key='text', other=[1, True])`."""

    def __init__(self, grammar: GrammarBuilder, schema: Schema, shapes: ShapeGraph, unenforced: list[Path]) -> None:
        super().__init__(grammar, schema, shapes, unenforced)
        self._punctuation["{"] = grammar.terminal(as_lark(("(", GAP), {}))
        self._punctuation["}"] = grammar.terminal(as_lark((GAP, ")"), {}))
        self._values = PythonWriter(grammar, schema, shapes, unenforced)

    def _empty_object(self) -> str:
        return f'{self._punctuation["{"]} ")"'

    def _listed_members(self, listed: dict[str, ShapeUnion]) -> dict[str, str]:
        keys = {name: name if re.fullmatch(PYTHON_WORD, name) else lark_string(name) for name in listed}
        return {name: f"{lark_string(keys[name] + '=')} {self._values.rule(node)}" for name, node in listed.items()}

    def _unlisted_members(self, shape: ObjectShape) -> list[str]:
        pairs = self._shapes.unlisted(shape)
        if shape.key_rules:
            # The terminals that enforce the rules on keys match JSON strings, so such a key is quoted.
            return [f'{self._refer_to(key)} "=" {self._values.rule(value)}' for key, value in pairs]
        word = f'(/{PYTHON_WORD}/{_excluding(list(shape.listed))}) "="'
        return [f"{self._grammar.terminal(word)} {self._values.rule(value)}" for _, value in pairs]


def _excluding(texts: list[str]) -> str:
    """Return the suffix that keeps a terminal from matching any of these texts."""
    return f" & ~({' | '.join(map(lark_string, texts))})" if texts else ""

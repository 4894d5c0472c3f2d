"""Grammar rules for tool call arguments as nested elements, as MiniMax-M3 writes them:

    §<tags>§<item>a§</item>§<item>b§</item>§</tags>§<limit>5§</limit>§</invoke>

`§` stands for the prefix of every tag, which is `Tags.value_end`. No string can contain it. The terminal of each value
includes the prefix after it, because the lexer takes the longest match, and would otherwise stay in the string.

The rules are in llguidance's Lark syntax. `ElementWriter` overrides the methods of `JsonWriter` that spell values.
"""

import json

from dspark.sampling.schemas import xml_values
from dspark.sampling.schemas.markup_writer import MarkupWriter
from dspark.sampling.schemas.notations import RawWriter, spellings
from dspark.sampling.schemas.raw_strings import without
from dspark.sampling.schemas.references import Path
from dspark.sampling.schemas.shapes import ObjectShape, ScalarShape, ShapeGraph, ShapeUnion
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.writer import GrammarBuilder

_CLOSING_START = '"</"'
"""The end of every value's rule. The element around the value adds the key that its closing tag repeats."""
_ANY_KEY = r"[^\/>\n][^>\n]*"


class ElementWriter(RawWriter):
    """Writes an object as one element for each key, and an array as one element for each item."""

    def __init__(self, grammar: GrammarBuilder, schema: Schema, shapes: ShapeGraph, unenforced: list[Path]) -> None:
        super().__init__(grammar, schema, shapes, unenforced)
        assert not isinstance(schema.notation, str)
        self._tags = schema.notation
        self._markup = MarkupWriter(grammar, dict(schema.special))
        prefix = self._markup.literal(self._tags.value_end)
        # The rules that take the place of JSON's signs.
        self._punctuation = {"{": prefix, "[": prefix, ",": "", "}": _CLOSING_START, "]": _CLOSING_START}

    def rule(self, root: ShapeUnion) -> str:
        end = self._tags.end.removeprefix(f"{self._tags.value_end}</")
        return self._grammar.rule([f"{super().rule(root)} {self._markup.literal(end)}"])

    def _element(self, key: str, value: str) -> str:
        literal = self._markup.literal
        return f"{literal(f'<{key}>')} {value} {literal(f'{key}>')} {literal(self._tags.value_end)}"

    def _item(self, value: str) -> str:
        return self._element(self._tags.item_key, value)

    def _empty_object(self) -> str:
        return f"{self._punctuation['{']} {_CLOSING_START}"

    def _empty_array(self) -> str:
        return self._empty_object()

    def _listed_members(self, listed: dict[str, ShapeUnion]) -> dict[str, str]:
        return {name: self._element(name, self._refer_to(node)) for name, node in listed.items()}

    def _unlisted_members(self, shape: ObjectShape) -> list[str]:
        """Return the rules of unlisted properties. No grammar can make their closing tags repeat their keys."""

        def member(value: ShapeUnion) -> str:
            opening_tag = self._grammar.terminal(f'"<" {self._other_key(shape, _ANY_KEY)} ">"')
            closing_tag_end = self._grammar.terminal(f'/{_ANY_KEY}/ ">"')
            return f"{opening_tag} {self._refer_to(value)} {closing_tag_end} {self._punctuation['{']}"

        return list(map(member, self._other_values(shape)))

    def _scalar(self, scalar: ScalarShape) -> list[str]:
        prefix = self._tags.value_end
        if xml_values.has_multiple_of(scalar):  # a number with `multipleOf` cannot share a terminal with the prefix
            return [f"{self._grammar.terminal(scalar.terminal)} {self._empty_object()}"]
        if scalar.values is not None:  # an enum
            return [self._with_end(" | ".join(map(_spellings_terminal, scalar.values)))]
        if scalar.conditions is None:  # a number
            if scalar.has_bounds:
                self._markup.avoid_forcing(prefix)
            return [self._with_end(scalar.terminal)]
        string = self._raw_string(scalar, without((prefix,)))
        if string.may_end_by_intersection:
            self._markup.avoid_forcing(prefix)
        return [self._with_end(string.terminal)]

    def _literal(self, value: object) -> str:
        return self._with_end(_spellings_terminal(value))

    def _with_end(self, body: str) -> str:
        """Return the rule for the terminal `body`, followed by the start of its closing tag."""
        return f"{self._markup.with_end(body, self._tags.value_end)} {_CLOSING_START}"


def _spellings_terminal(value: object) -> str:
    texts = [value] if isinstance(value, str) else spellings(value)
    return " | ".join(json.dumps(text, ensure_ascii=False) for text in texts)

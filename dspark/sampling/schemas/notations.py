"""Rules for the arguments of models that do not write them as JSON. Their strings have no escapes."""

from __future__ import annotations

import json
import re
from typing import Any

from dspark.sampling.schemas import terminals, xml_values
from dspark.sampling.schemas.parts import Path
from dspark.sampling.schemas.shapes import Node, Object, Scalar, Shapes
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.writer import Book, JsonWriter
from dspark.sampling.schemas.xml_values import ALL_KINDS, ARGUMENTS_END, KEY_END, KEY_START, LOOKS, VALUE_END

GEMMA_QUOTE = '<|"|>'
GEMMA_WORD = r"[^{}\[\],:<]+"
"""A key without quotes, or a number and the like."""
_ANY = "/(?s:.*)/"


class _RawWriter(JsonWriter):
    """What both notations share."""

    def _raw_string(self, conditions: list[tuple[Path, dict[str, Any]]], end: str) -> list[str]:
        """The terminals that a string must all match. end: what it cannot contain."""
        kept = [f"~({_ANY} {_text(end)} {_ANY})", _ANY]
        for path, condition in conditions:
            body = terminals.raw_condition(condition)
            if body is not None and not terminals.problem(f'({" & ".join([*kept, body])}) "\\""'):
                kept.append(body)
            elif condition:
                self.lost.append(path)
        return kept

    def _other_key(self, shape: Object, pattern: str, end: str) -> str:
        """Any key that is not listed. The rules for keys are made for JSON's quotes and escapes."""
        self.lost += shape.key_rules
        taken = f" & ~({' | '.join(map(_text, shape.listed))})" if shape.listed else ""
        return f"(/{pattern}/{taken}) {_text(end)}"

    def _other_values(self, shape: Object) -> list[Node]:
        return [value for key, value in shape.others if self._shapes.possible >= {key, value}]


class GemmaWriter(_RawWriter):
    """`{key:<|"|>text<|"|>,other:[1,true]}`, where the quote is a special token."""

    def _sign_bodies(self) -> dict[str, str]:
        return {sign: _text(sign) for sign in "{}[],:"}

    def _scalar(self, scalar: Scalar) -> list[str]:
        if scalar.conditions is not None:
            return [self._quoted(" & ".join(self._raw_string(scalar.conditions, GEMMA_QUOTE)))]
        if scalar.values is None:
            return super()._scalar(scalar)
        strings = [_text(value) for value in scalar.values if isinstance(value, str)]
        words = [_text(word) for value in scalar.values if not isinstance(value, str) for word in _spellings(value)]
        texts = [self._quoted(" | ".join(strings))] if strings else []
        return texts + ([self._book.terminal(" | ".join(words))] if words else [])

    def _literal(self, value: object) -> str:
        return self._quoted(_text(value)) if isinstance(value, str) else super()._literal(value)

    def _quoted(self, body: str) -> str:
        quote = f"<[{self._schema.quote}]>"
        return f"{quote} {self._book.terminal(body)} {quote}"

    def _members(self, listed: dict[str, Node]) -> dict[str, str]:
        """In the order in which the template shows them, which decides what may come first."""
        keys = {
            name: _text(f"{name}:") if re.fullmatch(GEMMA_WORD, name) else f'{self._literal(name)} ":"'
            for name in sorted(listed, key=str.lower)
        }
        return {name: f"{key} {self._name(listed[name])}" for name, key in keys.items()}

    def _others(self, shape: Object) -> list[str]:
        return [
            f"{self._book.terminal(self._other_key(shape, GEMMA_WORD, ':'))} {self._name(value)}"
            for value in self._other_values(shape)
        ]


class XmlWriter(_RawWriter):
    """`<parameter=key>`, the value and `</parameter>` on lines of their own, and last `</function>`.

    An array or object as a value is JSON. The end of any other value is part of its terminal: the lexer never goes back
    from a longer match, and a string would always offer one.
    """

    def __init__(self, book: Book, schema: Schema, shapes: Shapes, lost: list[Path]) -> None:
        super().__init__(book, schema, shapes, lost)
        self._json, self._kinds = JsonWriter(book, schema, shapes, lost), xml_values.kinds_in(shapes)

    def _sign_bodies(self) -> dict[str, str]:
        return {"{": "", ",": "", "}": _text(ARGUMENTS_END)}

    def _empty_object(self) -> str:
        return self._signs["}"]

    def _members(self, listed: dict[str, Node]) -> dict[str, str]:
        return {
            name: f"{_text(KEY_START + name + KEY_END)} {self._value(node, self._kinds.of(name))}"
            for name, node in listed.items()
        }

    def _others(self, shape: Object) -> list[str]:
        def key() -> str:
            return self._book.terminal(f"{_text(KEY_START)} " + self._other_key(shape, r"[^>\n]+", KEY_END))

        return [f"{key()} {self._value(value, self._kinds.others)}" for value in self._other_values(shape)]

    def _value(self, node: Node, kinds: frozenset[str]) -> str:
        texts, end = [], _text(VALUE_END)
        for one in self._shapes.unions(node, self._options):
            self.lost += one.lost
            for option in self._options(one):
                if isinstance(option, Scalar) and not _is_multiple(option):
                    body = self._bare(option, kinds)
                    texts += [self._book.terminal(f"({body}) {end}")] if body else []
                elif not isinstance(option, Node):
                    texts.append(f"{self._json.rule(Node([option]))} {end}")
        name = self._book.new_name()
        self._book.add(name, texts)
        return name

    def _bare(self, scalar: Scalar, kinds: frozenset[str]) -> str:
        """Without the strings that would be read as another kind. A parameter of any kind takes any text."""
        if scalar.conditions is not None:
            others = [] if kinds == ALL_KINDS else [f"~/{LOOKS[kind]}/" for kind in sorted(kinds - {"string"})]
            return " & ".join([*self._raw_string(scalar.conditions, VALUE_END.rstrip()), *others])
        if scalar.values is None:
            return scalar.terminal
        return " | ".join(
            _text(text)
            for value in scalar.values
            for text in ([value] if isinstance(value, str) else _spellings(value))
            if json.loads(xml_values.as_json(text, kinds)) == value
        )


def _is_multiple(scalar: Scalar) -> bool:
    """Such a number is an inline schema, which cannot be part of a terminal."""
    return scalar.conditions is None and scalar.terminal.startswith("%json")


def _text(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _spellings(value: object) -> list[str]:
    """Of a value that is no string: JSON's, and Python's."""
    text = json.dumps(value)
    return [text, *(word for word, meaning in xml_values.PYTHON_WORDS.items() if meaning == text)]

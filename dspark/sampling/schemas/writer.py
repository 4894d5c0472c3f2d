"""Writes the shapes of a schema as Lark rules for JSON. `notations` overrides how scalars and members are spelled.

An object remembers the properties that it has in the 64 bits of a rule's parameter, so they come in any order and none
twice. One with more has a rule for each run of 64, and cannot go back to an earlier run.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import reduce
from itertools import takewhile

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.parts import Path
from dspark.sampling.schemas.pieces import COLON, GAP, as_lark
from dspark.sampling.schemas.shapes import Array, Node, Object, Option, Scalar, Shapes
from dspark.sampling.schemas.source import Schema

MOST_PROPERTIES = 4096
"""Of one object: the parser's limits for schemas, in `grammar_trial`, hold so many."""

_BITS = 64
_CALL_SIGNS = {
    **{sign: as_lark((sign, GAP), {}) for sign in "{[,"},
    **{sign: as_lark((GAP, sign), {}) for sign in "}]"},
    ":": as_lark((COLON,), {}),
}
"""Each model has learned to lay out its calls in its own way, and a mask that forbade it would change what it says."""
_TOLERATED = ("uniqueItems", "oneOf")
"""Also in a strict schema: generators write them for sets and unions, whose readers take repeats and overlaps."""


class Book:
    """The lines of the grammar. Equal terminals are written once, whichever schema needs them: llguidance has 16 bits
    for the symbols of a grammar."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._count = 0
        self._shared: dict[str, str] = {}

    def new_name(self) -> str:
        self._count += 1
        return f"json_{self._count}"

    def add(self, head: str, options: Sequence[str]) -> None:
        self.lines.append(f"{head}: " + "\n  | ".join(options))

    def rule(self, options: Sequence[str]) -> str:
        if (body := "\n".join(("", *options))) not in self._shared:
            self._shared[body] = self.new_name()
            self.add(self._shared[body], options)
        return self._shared[body]

    def terminal(self, body: str) -> str:
        if body not in self._shared:
            self._shared[body] = self.new_name() if body.startswith("%json") else self.new_name().upper()
            self.add(self._shared[body], [body])
        return self._shared[body]


class JsonWriter:
    """Adds one schema to the book. lost: gets its keywords that are not enforced."""

    def __init__(self, book: Book, schema: Schema, shapes: Shapes, lost: list[Path]) -> None:
        self._book = book
        self._schema = schema
        self._shapes = shapes
        self.lost = lost
        self._signs = {sign: body and book.terminal(body) for sign, body in self._sign_bodies().items()}
        self._names: dict[Node, str] = {}
        self._open: list[Node] = []

    def rule(self, root: Node) -> str:
        """Writes all that the node needs, and returns what stands for it in another rule."""
        start = self._name(root)
        while self._open:
            node = self._open.pop()
            self._book.add(self._names[node], [text for option in self._options(node) for text in self._texts(option)])
        return start

    def _sign_bodies(self) -> dict[str, str]:
        return _CALL_SIGNS if self._schema.arguments else _signs(self._schema.whitespace)

    def _scalar(self, scalar: Scalar) -> list[str]:
        is_free = self._schema.arguments and scalar.conditions == []
        return [self._book.terminal(terminals.ANY_STRING if is_free else scalar.terminal)]

    def _literal(self, value: object) -> str:
        return terminals.literal(value)

    def _members(self, listed: dict[str, Node]) -> dict[str, str]:
        return {name: f"{self._literal(name)} {self._signs[':']} {self._name(node)}" for name, node in listed.items()}

    def _others(self, shape: Object) -> list[str]:
        pairs = (pair for pair in shape.others if self._shapes.possible.issuperset(pair))
        return [f"{self._name(key)} {self._signs[':']} {self._name(value)}" for key, value in pairs]

    def _empty_object(self) -> str:
        return f'{self._signs["{"]} "}}"'

    def _name(self, node: Node) -> str:
        if node not in self._names:
            self.lost += node.lost
            only = node.options[0] if len(node.options) == 1 else None
            if isinstance(only, Scalar) and len(texts := self._scalar(only)) == 1:
                self._names[node] = texts[0]
            elif (
                isinstance(only, Array) and not only.first and all(isinstance(one, Scalar) for one in only.rest.options)
            ):
                self._names[node] = self._book.rule(self._array(only))
            else:
                self._names[node] = self._book.new_name()
                self._open.append(node)
        return self._names[node]

    def _options(self, node: Node) -> list[Option]:
        options = list(filter(self._shapes.is_possible, node.options))
        if not self._schema.strict:
            return options
        # A decimal is a number, or a string with a look-ahead: the number alone keeps the promise.
        exact = [one for one in options if not (isinstance(one, Node) and refused(one.lost))]
        is_enough = any(isinstance(one, Node) and _has_terminal(one) for one in exact)
        return exact if is_enough else options

    def _texts(self, option: Option) -> list[str]:
        if isinstance(option, Array):
            return self._array(option)
        if isinstance(option, Object):
            return self._object(option)
        return [self._name(option)] if isinstance(option, Node) else self._scalar(option)

    def _array(self, array: Array) -> list[str]:
        possible = self._shapes.possible
        signs = self._signs
        first = list(takewhile(possible.__contains__, array.first))[: array.most]
        most = array.most if len(first) == len(array.first) and array.rest in possible else len(first)
        empty = [f'{signs["["]} "]"'] if not array.least else []
        if most == 0:
            return empty
        if array.unique is not None and most != 1:
            values = array.rest.values
            if not first and values is not None and array.least <= len(values) <= _BITS:
                items: list[tuple[str, list[str]]] = [(self._literal(value), []) for value in values]
                return [*empty, f"{signs['[']} {self._selection(items, 0, [], array.least, most, ']')}"]
            self.lost.append(array.unique)
        names = [self._name(node) for node in first or [array.rest]]
        tail = ""
        if most is None or most > len(names):
            tail = self._repeated(self._name(array.rest), array.least - len(names), most and most - len(names))
        for index in range(len(names) - 1, 0, -1):
            rule = self._book.rule([f"{signs[',']} {names[index]} {tail}"])
            tail = rule if index < array.least else f"{rule}?"
        return [*empty, f"{signs['[']} {names[0]} {tail} {signs[']']}"]

    def _repeated(self, item: str, least: int, most: int | None) -> str:
        """Further items, each behind a comma."""
        return "" if most == 0 else self._book.rule([f"({self._signs[',']} {item}){{{max(least, 0)},{most or ''}}}"])

    def _object(self, shape: Object) -> list[str]:
        possible = self._shapes.possible
        signs = self._signs
        listed = {name: node for name, node in shape.listed.items() if node in possible}
        if len(listed) > MOST_PROPERTIES:
            raise ValueError(f"an object has {len(listed)} properties: at most {MOST_PROPERTIES} can be enforced")
        empty = [self._empty_object()] if not shape.least and not shape.required else []
        others = self._others(shape)
        if shape.most == 0 or not (listed or others):
            return empty
        members = self._members(listed)
        in_order = len(shape.required) == len(listed) and (not self._schema.arguments or len(listed) < 2)
        if in_order or shape.least > len(listed):
            other = f"({' | '.join(others)})"
            fixed = list(members.values()) or [other]
            tail = self._repeated(other, shape.least - len(fixed), shape.most and shape.most - len(fixed))
            inner = f" {signs[',']} ".join(fixed)
            return [*empty, f"{signs['{']} {inner} {tail if others else ''} {signs['}']}"]
        return [*empty, f"{signs['{']} {self._any_order(shape, members, [] if shape.most else others)}"]

    def _any_order(self, shape: Object, members: dict[str, str], others: list[str]) -> str:
        """None is lost by the order. In an answer a property waits for the required ones before it, since a schema may
        put reasons before a result. An optional argument waits for one of them, so that a call begins with one.
        """
        names = list(members)
        least = shape.least
        most = shape.most
        if self._schema.arguments and len(names) > _BITS:
            names.sort(key=lambda name: name not in shape.required)
        if len(names) > _BITS:
            counted = least > max(1, len(shape.required)) or (most is not None and most < len(names))
            self.lost += shape.counts if counted else []
            least = 0
            most = None
        later = None
        may_end = True
        for start in reversed(range(0, len(names), _BITS)):
            required: list[tuple[str, list[str]]] = []
            optional: list[tuple[str, list[str]]] = []
            for name in names[start : start + _BITS]:
                waits = _has(len(required))
                if self._schema.arguments and waits:
                    count = sum(one in shape.required for one in names[start : start + _BITS])
                    waits = [] if name in shape.required else [f"ne([0:{count}], 0)"]
                (required if name in shape.required else optional).append((members[name], waits))
            items = required + optional
            later = self._selection(items, len(required), others, least, most, "}" if may_end else None, later)
            may_end = may_end and not required
        assert later is not None
        return later

    def _selection(
        self,
        items: list[tuple[str, list[str]]],
        required: int,
        others: list[str],
        least: int,
        most: int | None,
        end: str | None,
        later: str | None = None,
    ) -> str:
        """A rule for one or more of the items, each once at most, with the closing bracket.

        items: each with the conditions that it waits for; the first `required` must all come. others:
        may come any number of times. end: None where it cannot end before `later`, the rule of the next run.
        """
        pick = self._book.new_name()
        more = self._book.new_name()
        size = len(items)
        most = size if most is None else min(most, size)
        options = []
        for bit, (item, waits) in enumerate(items):
            room = [f"bit_count_lt([{required}:{size}], {most - required})"] if required <= bit and most < size else []
            options.append(f"{item} {more}::set_bit({bit}){_when([f'bit_clear({bit})', *waits, *room])}")
        options += [f"{other} {more}::_" for other in others]
        options += [f"{later}{_when(_has(required))}"] if later else []
        self._book.add(f"{pick}::_", options)
        # A count in a condition is below 64.
        has_room = f"bit_count_lt(_, {most})" if most < size else f"not(is_ones([0:{size}]))"
        goes_on = f"{self._signs[',']} {pick}::_{_when([] if others or later else [has_room])}"
        enough = [*_has(required), *([f"bit_count_gt(_, {least - 1})"] if least > max(1, required) else [])]
        self._book.add(f"{more}::_", [goes_on, *([f"{self._signs[end]}{_when(enough)}"] if end else [])])
        return f"{pick}::0"


def _has(count: int) -> list[str]:
    return [f"is_ones([0:{count}])"] if count else []


def _when(conditions: list[str]) -> str:
    return f" %if {reduce(lambda one, other: f'and({one}, {other})', conditions)}" if conditions else ""


def refused(lost: list[Path]) -> list[Path]:
    return [path for path in lost if not path or path[-1] not in _TOLERATED]


def _has_terminal(node: Node) -> bool:
    return any(isinstance(option, Scalar) and option.values != [None] for option in node.options)


def _signs(whitespace: str | None) -> dict[str, str]:
    """JSON's punctuation. By default as ``json.dumps`` writes it: a model that is free to write spaces may not stop."""
    if whitespace is None:
        return {sign: json.dumps(f"{sign} " if sign in ",:" else sign) for sign in "{}[],:"}
    gap = f"{terminals.regex(whitespace)}?"
    return {sign: f'{"" if sign in "{[" else gap} "{sign}" {"" if sign in "}]" else gap}' for sign in "{}[],:"}

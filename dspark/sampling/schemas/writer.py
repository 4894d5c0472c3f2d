"""Writes llguidance (Lark) grammar rules for the JSON texts that a schema allows.

The input is the schema's graph of allowed values, from `shapes`. Subclasses in `notations` write XML and other
syntaxes. A *terminal* is a lexer rule, and a *member* is a key with its value. An object's *listed* properties are
those that the schema names.

To let properties come in any order, and none twice, an object's rule has one of llguidance's 64-bit rule parameters,
with a bit for each property written so far. A larger object has a rule for each *run* of 64 properties, and cannot go
back to an earlier run.
"""

import json
from collections.abc import Sequence
from functools import cache, reduce
from itertools import takewhile
from typing import NamedTuple

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.pieces import COLON, GAP, as_lark
from dspark.sampling.schemas.references import Path
from dspark.sampling.schemas.shapes import ArrayShape, ObjectShape, Option, ScalarShape, ShapeGraph, ShapeUnion
from dspark.sampling.schemas.source import Schema

MAX_PROPERTIES = 4096
"""The maximum number of properties in one object, which the parser's limits in `grammar_trial` are sized for."""

_PARAMETER_BITS = 64
_CALL_PUNCTUATION = {
    **{sign: as_lark((sign, GAP), special={}) for sign in "{[,"},
    **{sign: as_lark((GAP, sign), special={}) for sign in "}]"},
    ":": as_lark((COLON,), special={}),
}
"""The punctuation of tool calls. It allows various white space, since forbidding a model's habits changes its text."""
_TOLERATED_KEYWORDS = ("uniqueItems", "oneOf")
"""The keywords that a strict schema may leave to validation, since generators write them for every set and union."""


class FusedForms(NamedTuple):
    """A member's `key`, and the rules for its value fused with the following comma, or with the closing bracket.

    XML needs these for strings with a misspelled closing tag. `before_end` is empty if there is no such form.
    """

    key: str
    before_comma: str
    before_end: str


class GrammarBuilder:
    """Collects the lines of a grammar.

    Equal terminals are written once for all schemas, because llguidance has only 16 bits for a grammar's symbols.
    """

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._count = 0
        self._forces_bytes = True
        self._names_by_body: dict[str, str] = {}

    def new_name(self) -> str:
        self._count += 1
        return f"json_{self._count}"

    def add(self, head: str, options: Sequence[str]) -> None:
        """Define the rule or terminal `head` as the alternatives `options`."""
        self.lines.append(f"{head}: " + "\n  | ".join(options))

    def disable_forcing(self) -> None:
        """Keep llguidance from looking ahead for bytes that are the only possible ones.

        Call this for a terminal before a special token, if a negation or an intersection in it may rule out every
        further character. llguidance does not see that such a terminal has ended, and fails an assertion when it tries
        to force the token. The grammar still allows the same texts, but the model may then tokenize them in any way.
        """
        if self._forces_bytes:
            self._forces_bytes = False
            self.lines.append('%llguidance {"no_forcing": true}')

    def rule(self, options: Sequence[str]) -> str:
        """Return the name of a rule with these alternatives, and define it if it is new."""
        key = "\n".join(("", *options))  # the leading line break keeps it apart from the bodies of terminals
        if key not in self._names_by_body:
            self._names_by_body[key] = self.new_name()
            self.add(self._names_by_body[key], options)
        return self._names_by_body[key]

    def terminal(self, body: str) -> str:
        """Return the name of a terminal or inline schema with this body, and define it if it is new."""
        if body not in self._names_by_body:
            # In Lark, the names of terminals are in capitals.
            self._names_by_body[body] = self.new_name() if body.startswith("%json") else self.new_name().upper()
            self.add(self._names_by_body[body], [body])
        return self._names_by_body[body]


class JsonWriter:
    """Adds the rules of one schema to a grammar, and appends the keywords that it cannot enforce to `unenforced`.

    Methods that are named after a part of JSON, such as `_scalar`, return its Lark expression, or its alternatives.
    """

    def __init__(self, grammar: GrammarBuilder, schema: Schema, shapes: ShapeGraph, unenforced: list[Path]) -> None:
        self._grammar = grammar
        self._schema = schema
        self._shapes = shapes
        self.unenforced = unenforced
        self._punctuation = {sign: body and grammar.terminal(body) for sign, body in self._punctuation_bodies().items()}
        self._names: dict[ShapeUnion, str] = {}
        self._pending: list[ShapeUnion] = []

    def rule(self, root: ShapeUnion) -> str:
        """Write all rules that `root` needs, and return the expression that refers to it."""
        start = self._refer_to(root)
        while self._pending:
            node = self._pending.pop()
            alternatives = [text for option in self._options(node) for text in self._alternatives(option)]
            self._grammar.add(self._names[node], alternatives)
        return start

    def _punctuation_bodies(self) -> dict[str, str]:
        return _CALL_PUNCTUATION if self._schema.arguments else _answer_punctuation(self._schema.whitespace)

    def _scalar(self, scalar: ScalarShape) -> list[str]:
        is_any_string = self._schema.arguments and scalar.conditions == []
        return [self._grammar.terminal(terminals.ANY_STRING if is_any_string else scalar.terminal)]

    def _literal(self, value: object) -> str:
        return terminals.literal(value)

    def _listed_members(self, listed: dict[str, ShapeUnion]) -> dict[str, str]:
        return {
            name: f"{self._literal(name)} {self._punctuation[':']} {self._refer_to(node)}"
            for name, node in listed.items()
        }

    def _unlisted_members(self, shape: ObjectShape) -> list[str]:
        pairs = self._shapes.unlisted(shape)
        return [f"{self._refer_to(key)} {self._punctuation[':']} {self._refer_to(value)}" for key, value in pairs]

    def _empty_object(self) -> str:
        return f'{self._punctuation["{"]} "}}"'

    def _empty_array(self) -> str:
        return f'{self._punctuation["["]} "]"'

    def _item(self, value: str) -> str:
        return value

    def _refer_to(self, node: ShapeUnion) -> str:
        """Return the expression that refers to a node's rule. A complex node is queued, and written by `rule`."""
        if node not in self._names:
            self.unenforced += node.unenforced
            sole_option = node.options[0] if len(node.options) == 1 else None
            if isinstance(sole_option, ScalarShape) and len(texts := self._scalar(sole_option)) == 1:
                self._names[node] = texts[0]
            elif (
                isinstance(sole_option, ArrayShape)
                and not sole_option.prefix_items
                and all(isinstance(option, ScalarShape) for option in sole_option.other_items.options)
            ):
                self._names[node] = self._grammar.rule(self._array(sole_option))
            else:
                self._names[node] = self._grammar.new_name()
                self._pending.append(node)
        return self._names[node]

    def _options(self, node: ShapeUnion) -> list[Option]:
        options = list(filter(self._shapes.is_possible, node.options))
        if not self._schema.strict:
            return options
        # A strict union drops the branches that cannot be enforced, if a scalar branch remains. For example, a
        # generated schema for a decimal allows a number, or a string whose pattern has a look-ahead.
        enforceable = [
            option for option in options if not (isinstance(option, ShapeUnion) and refused(option.unenforced))
        ]
        has_scalar_branch = any(isinstance(option, ShapeUnion) and _has_terminal(option) for option in enforceable)
        return enforceable if has_scalar_branch else options

    def _alternatives(self, option: Option) -> list[str]:
        if isinstance(option, ArrayShape):
            return self._array(option)
        if isinstance(option, ObjectShape):
            return self._object(option)
        return [self._refer_to(option)] if isinstance(option, ShapeUnion) else self._scalar(option)

    def _array(self, array: ArrayShape) -> list[str]:
        possible = self._shapes.possible
        punctuation = self._punctuation
        first = list(takewhile(possible.__contains__, array.prefix_items))[: array.max_count]
        max_count = (
            array.max_count if len(first) == len(array.prefix_items) and array.other_items in possible else len(first)
        )
        empty = [self._empty_array()] if not array.min_count else []
        if max_count == 0:
            return empty
        if array.unique is not None and max_count != 1:
            values = array.other_items.values
            if not first and values is not None and array.min_count <= len(values) <= _PARAMETER_BITS:
                items: list[tuple[str, list[str]]] = [(self._item(self._literal(value)), []) for value in values]
                selection = self._selection(items, 0, [], array.min_count, max_count, end="]")
                return [*empty, f"{punctuation['[']} {selection}"]
            self.unenforced.append(array.unique)
        names = [self._item(self._refer_to(node)) for node in first or [array.other_items]]
        tail = ""
        if max_count is None or max_count > len(names):
            tail = self._repeated(
                self._item(self._refer_to(array.other_items)),
                array.min_count - len(names),
                max_count and max_count - len(names),
            )
        for index in range(len(names) - 1, 0, -1):
            rule = self._grammar.rule([f"{punctuation[',']} {names[index]} {tail}"])
            tail = rule if index < array.min_count else f"{rule}?"
        return [*empty, f"{punctuation['[']} {names[0]} {tail} {punctuation[']']}"]

    def _repeated(self, item: str, min_count: int, max_count: int | None) -> str:
        """Return a rule for further items, each after a comma."""
        if max_count == 0:
            return ""
        return self._grammar.rule([f"({self._punctuation[',']} {item}){{{max(min_count, 0)},{max_count or ''}}}"])

    def _object(self, shape: ObjectShape) -> list[str]:
        possible = self._shapes.possible
        punctuation = self._punctuation
        listed = {name: node for name, node in shape.listed.items() if node in possible}
        if len(listed) > MAX_PROPERTIES:
            raise ValueError(f"an object has {len(listed)} properties: at most {MAX_PROPERTIES} can be enforced")
        empty = [self._empty_object()] if not shape.min_count and not shape.required else []
        others = self._unlisted_members(shape)
        if shape.max_count == 0 or not (listed or others):
            return empty
        members = self._listed_members(listed)
        if self._has_fixed_order(shape, members, others):
            other = f"({' | '.join(others)})"
            fixed = list(members.values()) or [other]
            tail = self._repeated(other, shape.min_count - len(fixed), shape.max_count and shape.max_count - len(fixed))
            inner = f" {punctuation[',']} ".join(fixed)
            return [*empty, f"{punctuation['{']} {inner} {tail if others else ''} {punctuation['}']}"]
        return [*empty, f"{punctuation['{']} {self._any_order(shape, members, [] if shape.max_count else others)}"]

    def _has_fixed_order(self, shape: ObjectShape, members: dict[str, str], others: list[str]) -> bool:
        in_order = len(shape.required) == len(members) and (not self._schema.arguments or len(members) < 2)
        return in_order or shape.min_count > len(members)

    def _fused_forms(self, item: str) -> FusedForms | None:
        """Return the forms of a member whose value includes the punctuation after it, if it has any."""
        return None

    def _any_order(self, shape: ObjectShape, members: dict[str, str], others: list[str]) -> str:
        """Return a rule for an object's members in a free order, so that a skipped member can still follow.

        In an answer, a property must follow the required properties that the schema lists before it, since a schema may
        put reasons before a result. In a tool call, an optional argument must follow at least one required argument.
        """
        names = list(members)
        min_count = shape.min_count
        max_count = shape.max_count
        if self._schema.arguments and len(names) > _PARAMETER_BITS:
            names.sort(key=lambda name: name not in shape.required)
        if len(names) > _PARAMETER_BITS:
            max_count_matters = max_count is not None and max_count < len(names)
            if min_count > max(1, len(shape.required)) or max_count_matters:
                self.unenforced += shape.counts
            min_count = 0
            max_count = None
        next_run_rule = None
        may_end = True
        for start in reversed(range(0, len(names) or 1, _PARAMETER_BITS)):
            required: list[tuple[str, list[str]]] = []
            optional: list[tuple[str, list[str]]] = []
            run_names = names[start : start + _PARAMETER_BITS]
            for name in run_names:
                conditions = _first_bits_set(len(required))
                if self._schema.arguments and conditions:
                    required_count = sum(run_name in shape.required for run_name in run_names)
                    conditions = [] if name in shape.required else [f"ne([0:{required_count}], 0)"]
                (required if name in shape.required else optional).append((members[name], conditions))
            items = required + optional
            next_run_rule = self._selection(
                items, len(required), others, min_count, max_count, "}" if may_end else None, next_run_rule
            )
            may_end = may_end and not required
        assert next_run_rule is not None
        return next_run_rule

    def _selection(
        self,
        items: list[tuple[str, list[str]]],
        required: int,
        others: list[str],
        min_count: int,
        max_count: int | None,
        end: str | None,
        later: str | None = None,
    ) -> str:
        """Return a rule for one or more of `items`, each at most once, followed by the closing bracket `end`.

        Each item comes with the conditions under which it may appear, and the first `required` items must all appear.
        `others` may appear any number of times. `later` is the rule of the next run of 64 properties, and `end` is None
        if the object cannot end before that run.
        """
        pick_rule = self._grammar.new_name()
        item_count = len(items)
        max_count = item_count if max_count is None else min(max_count, item_count)
        # A count in a condition is below 64.
        may_add = f"bit_count_lt(_, {max_count})" if max_count < item_count else f"not(is_ones([0:{item_count}]))"
        if_more = _if_clause([] if others or later else [may_add])
        end_conditions = _first_bits_set(required)
        if min_count > max(1, required):
            end_conditions.append(f"bit_count_gt(_, {min_count - 1})")
        if_enough = _if_clause(end_conditions)

        @cache
        def rest(before_comma: str, before_end: str) -> str:
            name = self._grammar.new_name()
            endings = [f"{before_end}{if_enough}"] if end and before_end else []
            self._grammar.add(f"{name}::_", [f"{before_comma} {pick_rule}::_{if_more}", *endings])
            return name

        def forms(item: str) -> list[str]:
            plain = f"{item} {rest(self._punctuation[','], self._punctuation[end] if end else '')}"
            joined = self._fused_forms(item)
            return [plain, f"{joined.key} {rest(joined.before_comma, joined.before_end)}"] if joined else [plain]

        options = []
        for bit, (item, conditions) in enumerate(items):
            allowed_conditions = [f"bit_clear({bit})", *conditions]
            if required <= bit and max_count < item_count:
                allowed_conditions.append(f"bit_count_lt([{required}:{item_count}], {max_count - required})")
            if_allowed = _if_clause(allowed_conditions)
            options += [f"{form}::set_bit({bit}){if_allowed}" for form in forms(item)]
        options += [f"{form}::_" for other in others for form in forms(other)]
        options += [f"{later}{_if_clause(_first_bits_set(required))}"] if later else []
        self._grammar.add(f"{pick_rule}::_", options)
        return f"{pick_rule}::0"


def _first_bits_set(count: int) -> list[str]:
    return [f"is_ones([0:{count}])"] if count else []


def _if_clause(conditions: list[str]) -> str:
    return f" %if {reduce(lambda left, right: f'and({left}, {right})', conditions)}" if conditions else ""


def refused(unenforced: list[Path]) -> list[Path]:
    """Return the unenforced keywords that make a strict schema an error."""
    return [path for path in unenforced if not path or path[-1] not in _TOLERATED_KEYWORDS]


def _has_terminal(node: ShapeUnion) -> bool:
    return any(isinstance(option, ScalarShape) and option.values != [None] for option in node.options)


def _answer_punctuation(whitespace: str | None) -> dict[str, str]:
    """Return JSON's punctuation. The default is that of ``json.dumps``, since a model may never stop writing spaces."""
    if whitespace is None:
        return {sign: json.dumps(f"{sign} " if sign in ",:" else sign) for sign in "{}[],:"}
    gap = f"{terminals.regex(whitespace)}?"
    return {sign: f'{"" if sign in "{[" else gap} "{sign}" {"" if sign in "}]" else gap}' for sign in "{}[],:"}

"""Writes llguidance grammar rules for tool call arguments in Gemma's notation and in XML, instead of in JSON.

Each writer overrides the methods of `JsonWriter` that spell values and properties. The input is a schema's graph of
allowed values, from `shapes`. Strings in these notations are *raw*: they have no escapes, and end at a delimiter.

A *terminal* is a lexer rule in Lark's syntax. *Kinds* are JSON types. A *slip* is a closing tag that the model
misspells, misplaces or omits, and that the grammar tolerates. A `ScalarShape` is a string if it has `conditions`, an
enum if it has `values`, and otherwise a number.
"""

import json
import re
from itertools import product

from dspark.sampling.schemas import string_ends, terminals, xml_values
from dspark.sampling.schemas.markup_writer import MarkupWriter
from dspark.sampling.schemas.pieces import BREAKS, Pieces, as_lark, lark_string
from dspark.sampling.schemas.python_values import PythonWriter
from dspark.sampling.schemas.raw_strings import RawString, not_ending_with, raw_string, text_between_tags, without
from dspark.sampling.schemas.references import Path
from dspark.sampling.schemas.shapes import ArrayShape, ObjectShape, ScalarShape, ShapeGraph, ShapeUnion
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.tags import CDATA_END, CDATA_START
from dspark.sampling.schemas.writer import FusedForms, GrammarBuilder, JsonWriter
from dspark.sampling.schemas.xml_values import ALL_KINDS, WRAPPER_NAME
from dspark.sampling.schemas.xml_wrapping import choose_parameters

GEMMA_QUOTE = '<|"|>'
GEMMA_WORD = r"[^{}\[\],:<]+"
"""The pattern of an unquoted key, a number, a boolean or null."""
_LINE_BREAK = ("\n",)


class RawWriter(JsonWriter):
    """The base of the writers whose strings have no escapes."""

    def _raw_string(self, string: ScalarShape, undelimited: str) -> RawString:
        """Return the result of `raw_string`, and report the keywords that its terminal does not enforce."""
        raw = raw_string(self._schema, string, undelimited)
        self.unenforced += raw.unenforced
        return raw

    def _other_key(self, shape: ObjectShape, pattern: str) -> str:
        """Return a terminal for any key that the schema does not list, and report its rules on keys as unenforced."""
        self.unenforced += shape.key_rules
        listed_key_exclusion = f" & ~({' | '.join(map(lark_string, shape.listed))})" if shape.listed else ""
        return f"(/{pattern}/{listed_key_exclusion})"

    def _other_values(self, shape: ObjectShape) -> list[ShapeUnion]:
        return [value for _, value in self._shapes.unlisted(shape)]


class GemmaWriter(RawWriter):
    """Writes Gemma's notation, `{key:<|"|>text<|"|>,other:[1,true]}`, where the quote is a special token."""

    def _punctuation_bodies(self) -> dict[str, str]:
        return {sign: lark_string(sign) for sign in "{}[],:"}

    def _scalar(self, scalar: ScalarShape) -> list[str]:
        if scalar.conditions is not None:
            string = self._raw_string(scalar, without((GEMMA_QUOTE,)))
            if string.may_end_by_intersection:
                self._grammar.disable_forcing()
            return [self._quoted(string.terminal)]
        if scalar.values is None:
            return super()._scalar(scalar)
        strings = [lark_string(value) for value in scalar.values if isinstance(value, str)]
        words = [
            lark_string(word) for value in scalar.values if not isinstance(value, str) for word in spellings(value)
        ]
        alternatives = [self._quoted(" | ".join(strings))] if strings else []
        if words:
            alternatives.append(self._grammar.terminal(" | ".join(words)))
        return alternatives

    def _literal(self, value: object) -> str:
        return self._quoted(lark_string(value)) if isinstance(value, str) else super()._literal(value)

    def _quoted(self, body: str) -> str:
        quote = as_lark((GEMMA_QUOTE,), dict(self._schema.special))
        return f"{quote} {self._grammar.terminal(body)} {quote}"

    def _listed_members(self, listed: dict[str, ShapeUnion]) -> dict[str, str]:
        """Return each property's rule, in the chat template's alphabetical order, which decides what may come first."""
        keys = {
            name: lark_string(f"{name}:") if re.fullmatch(GEMMA_WORD, name) else f'{self._literal(name)} ":"'
            for name in sorted(listed, key=str.lower)
        }
        return {name: f"{key} {self._refer_to(listed[name])}" for name, key in keys.items()}

    def _unlisted_members(self, shape: ObjectShape) -> list[str]:
        def key() -> str:
            return self._grammar.terminal(f'{self._other_key(shape, GEMMA_WORD)} ":"')

        return [f"{key()} {self._refer_to(value)}" for value in self._other_values(shape)]


class XmlWriter(RawWriter):
    """Writes each key and its value between the `Tags` of the notation.

    An array or object as a value is written in JSON or Python. The closing tag of any other value is part of that
    value's terminal, because the lexer takes the longest match, and would otherwise stay in the string. For the same
    reason, a string that ends by a slip includes the following markup that reveals the slip (see `string_ends`).
    """

    def __init__(self, grammar: GrammarBuilder, schema: Schema, shapes: ShapeGraph, unenforced: list[Path]) -> None:
        super().__init__(grammar, schema, shapes, unenforced)
        assert not isinstance(schema.notation, str)
        self._tags = schema.notation
        self._markup = MarkupWriter(grammar, dict(schema.special))
        key_start = self._markup.rule_for((BREAKS, self._tags.key_start))
        # The rules that take the place of JSON's signs.
        self._punctuation = {"{": key_start, ",": key_start, "}": self._markup.rule_for((BREAKS, *self._tags.closing))}
        self._scalars = _XmlScalars(grammar, schema, self._markup, unenforced)
        self._slipped_members: dict[str, FusedForms] = {}
        container_writer = PythonWriter if self._tags.has_python_values else JsonWriter
        self._container_writer = container_writer(grammar, schema, shapes, unenforced)
        self._kinds = choose_parameters(schema, shapes)

    def rule(self, root: ShapeUnion) -> str:
        if not self._kinds.is_wrapped:  # otherwise all arguments form one JSON object (see `xml_wrapping`)
            return super().rule(root)
        [wrapper] = self._listed_members({WRAPPER_NAME: root}).values()
        return self._grammar.rule([f"{self._punctuation['{']} {wrapper} {self._punctuation['}']}"])

    def _empty_object(self) -> str:
        return self._punctuation["}"]

    def _has_fixed_order(self, shape: ObjectShape, members: dict[str, str], others: list[str]) -> bool:
        """Prefer the rules for a free order, which alone allow slips, wherever they can count the members."""
        if shape.min_count > len(members):
            return True
        return bool(others and shape.max_count and super()._has_fixed_order(shape, members, others))

    def _fused_forms(self, item: str) -> FusedForms | None:
        return self._slipped_members.get(item)

    def _listed_members(self, listed: dict[str, ShapeUnion]) -> dict[str, str]:
        return {
            name: self._member(self._markup.literal(name + self._tags.key_end), node, self._kinds.of(name))
            for name, node in listed.items()
        }

    def _unlisted_members(self, shape: ObjectShape) -> list[str]:
        def key() -> str:
            return self._markup.with_end(self._other_key(shape, self._tags.key_pattern), self._tags.key_end)

        return [self._member(key(), value, self._kinds.others) for value in self._other_values(shape)]

    def _member(self, key: str, node: ShapeUnion, kinds: frozenset[str]) -> str:
        """Return the rule for a parameter whose value the parser reads as one of `kinds`. Record its slipped forms."""
        alternatives = []
        scalars = []
        for union in self._shapes.unions(node, self._options):
            self.unenforced += union.unenforced
            for option, (start, parsed_kinds) in product(self._options(union), self._tags.starts(kinds)):
                if not isinstance(option, ShapeUnion) and (text := self._option_rule(option, parsed_kinds)):
                    frame = self._markup.rule_for(start)
                    alternatives.append(f"{frame} {text}")
                    if isinstance(option, ScalarShape) and not xml_values.has_multiple_of(option):
                        scalars.append((frame, option, parsed_kinds))
        member = f"{key} {self._grammar.rule(alternatives)}"

        def list_slipped_forms(markup: Pieces) -> list[str]:
            """Return the rules for the scalars that end by a slip before `markup`."""
            slipped = self._scalars.slipped
            return [f"{frame} {text}" for frame, scalar, kinds in scalars for text in slipped(scalar, kinds, markup)]

        # Only a parameter that may be a string gets slips. Elsewhere, the mask leads the model to the correct tag.
        if any(scalar.conditions is not None for _, scalar, _ in scalars):
            before_key = list_slipped_forms((self._tags.key_start,))
            before_end = list_slipped_forms(self._tags.closing)
            if before_key:
                before_key_rule = self._grammar.rule(before_key)
                before_end_rule = self._grammar.rule(before_end) if before_end else ""
                self._slipped_members[member] = FusedForms(key, before_key_rule, before_end_rule)
        return member

    def _option_rule(self, option: ScalarShape | ArrayShape | ObjectShape, kinds: frozenset[str]) -> str:
        """Return the rule for a value with its end tag, or "" if all its texts would be parsed as another type."""
        end = self._tags.value_end
        if kinds.isdisjoint(xml_values.kinds_of(option)):
            return ""
        if isinstance(option, ScalarShape) and not xml_values.has_multiple_of(option):
            body = self._scalars.unquoted(option, kinds)
            if body and self._tags.has_cdata:
                body = self._scalars.with_cdata(body, option)
            if self._scalars.may_end_unnoticed(option, kinds):
                self._markup.avoid_forcing(end)
            return body and self._markup.with_end(body, end)
        return f"{self._container_writer.rule(ShapeUnion([option]))} {self._markup.literal(end)}"


class _XmlScalars:
    """Writes the terminals of scalars between XML tags, and appends what they do not enforce to `unenforced`."""

    def __init__(self, grammar: GrammarBuilder, schema: Schema, markup: MarkupWriter, unenforced: list[Path]) -> None:
        assert not isinstance(schema.notation, str)
        self._grammar = grammar
        self._schema = schema
        self._tags = schema.notation
        self._markup = markup
        self._unenforced = unenforced

    def _raw_string(self, string: ScalarShape, undelimited: str) -> RawString:
        raw = raw_string(self._schema, string, undelimited)
        self._unenforced += raw.unenforced
        return raw

    def slipped(self, scalar: ScalarShape, kinds: frozenset[str], following: Pieces) -> list[str]:
        """Return a list with the rule for a scalar that ends by a slip and then the markup `following`, or []."""
        tags = self._tags
        following_text, following_tokens = self._markup.split(following)
        body = self.unquoted(scalar, kinds)
        # Before a special token, llguidance fails on a terminal that cannot continue. An unrestricted string can.
        if not body or (following_tokens and scalar.conditions != []):
            return []
        body = self._grammar.terminal(self._outside_cdata(body) if tags.has_cdata else body)
        # In each form, the value ends exactly where the parser ends it, so that the schema's keywords hold.
        forms = []
        for closing in string_ends.slipped_tags(tags):
            closing_text, closing_tokens = self._markup.split(closing)
            lacks_break = tags.has_own_lines and closing[0] != "\n"
            value = f"({body} & {not_ending_with(_LINE_BREAK)})" if lacks_break else body
            if not closing_tokens:
                forms.append(f"{value} {closing_text}")
        if following in string_ends.unmistakable_markup(tags):  # the closing tag may be missing altogether
            forms.append(f'({body} & {not_ending_with(string_ends.any_tag(tags))}) "\\n"')
            if tags.has_own_lines:
                forms.append(f'({body} & "")')
        if not forms:
            return []
        terminal = self._grammar.terminal(" | ".join(f"{form} {following_text}" for form in forms))
        return [f"{terminal} {following_tokens}"]

    def may_end_unnoticed(self, scalar: ScalarShape, kinds: frozenset[str]) -> bool:
        """Return whether a scalar's terminal has a negation or an intersection that may rule out all further text."""
        if scalar.conditions is None:
            return scalar.has_bounds
        string = raw_string(self._schema, scalar, text_between_tags(self._tags))
        has_further_negations = kinds != {"string"} or self._tags.has_cdata
        return string.may_end_by_intersection or (bool(string.enforced) and has_further_negations)

    def with_cdata(self, body: str, scalar: ScalarShape) -> str:
        """Extend a scalar's terminal by its strings in a CDATA section."""
        plain = self._outside_cdata(body)
        if scalar.conditions is not None:
            section_body = self._raw_string(scalar, without(string_ends.cdata_end(self._tags).pieces)).terminal
        else:
            section_body = " | ".join(lark_string(value) for value in scalar.values or () if isinstance(value, str))
        section_end = as_lark((CDATA_END, string_ends.WHITE_SPACE), special={})
        return f"{plain} | {lark_string(CDATA_START)} ({section_body}) {section_end}" if section_body else plain

    def _outside_cdata(self, body: str) -> str:
        return f"(({body}) & ~({lark_string(CDATA_START)} {terminals.ANY_BYTES}))"

    def unquoted(self, scalar: ScalarShape, kinds: frozenset[str]) -> str:
        """Return a scalar's terminal, without the strings that would be parsed as another type.

        A parameter that allows all types takes any text.
        """
        if scalar.conditions is not None:
            other_kinds = [] if kinds == ALL_KINDS else sorted(kinds - {"string"})
            exclusions = [f"~{xml_values.terminal_of_kind(kind)}" for kind in other_kinds]
            return " & ".join([self._raw_string(scalar, text_between_tags(self._tags)).terminal, *exclusions])
        if scalar.values is None:
            return scalar.terminal
        texts = []
        for value in scalar.values:
            if not isinstance(value, str):
                texts += [word for word in spellings(value) if json.loads(xml_values.as_json(word, kinds)) == value]
            elif xml_values.stays_string(value, kinds):
                texts.append(value)
        return " | ".join(map(lark_string, texts))


def spellings(value: object) -> list[str]:
    """Return the JSON and Python spellings of a value that is not a string."""
    text = json.dumps(value)
    return [text, *(word for word, meaning in xml_values.PYTHON_WORDS.items() if meaning == text)]

"""Grammars made from JSON schemas: each text fits, each beginning has an end, and what is left out is named."""

import datetime
import decimal
import enum
import ipaddress
import itertools
import json
import pathlib
import random
import uuid
from typing import Annotated, Any, Literal, NamedTuple

import jsonschema
import numpy as np
import pydantic
import pytest
from pydantic import BaseModel, Field, create_model

from dspark.sampling.grammar import GrammarError
from dspark.sampling.schemas.source import schema_text
from dspark.sampling.schemas.writer import MAX_PROPERTIES
from tests.dspark.sampling.byte_grammars import END, allows, grammar_of


def written(grammar, draw, liked=b'"]}', longest=4000):
    """A text of a model that draws at random, and likes some bytes. A dead end raises."""
    text = bytearray()
    while len(text) < longest:
        allowed = np.flatnonzero(grammar.allowed()).tolist()
        wanted = [token for token in allowed if token < END and token in liked]
        token = draw.choice(wanted if wanted and draw.random() < 0.6 else [t for t in allowed if t < 128] or allowed)
        if token == END:
            return text.decode()
        text.append(token)
        grammar = grammar.after(token)
    raise AssertionError(f"no end: {text[:200]}")


def stubborn(grammar, liked):
    """The text of a model that takes the first of these bytes that it may."""
    text = bytearray()
    while len(text) < 200:
        allowed = grammar.allowed()
        token = next(token for token in (*liked, END, *range(END)) if allowed[token])
        if token == END:
            return json.loads(text, object_pairs_hook=list)
        text.append(token)
        grammar = grammar.after(token)
    raise AssertionError(f"no end: {text}")


def obj(properties, required=None, **more):
    return {
        "type": "object",
        "properties": properties,
        "required": list(properties if required is None else required),
    } | more


FLAG, WHOLE, TEXT = {"type": "boolean"}, {"type": "integer"}, {"type": "string"}
ABC = dict.fromkeys("abc", FLAG)
WHOLLY_ENFORCED = [
    True,
    obj(ABC, "b", minProperties=2, maxProperties=2),
    obj(ABC, "", minProperties=1, additionalProperties=WHOLE),
    obj({"a": FLAG}, minProperties=3, maxProperties=4, additionalProperties=FLAG),
    obj({"a": FLAG}, additionalProperties=False, patternProperties={"^a$": FLAG}),
    obj({"a": {}}, "", patternProperties={"^a": WHOLE, "b$|^c": FLAG, "^ab": TEXT}, additionalProperties={"const": 1}),
    obj({"never": False, "nor": {"not": {}}, "empty": {"type": "string", "pattern": "^a$", "minLength": 2}}, ""),
    obj({"self": {"$ref": "#"}, 'é"\\\n😀': {"enum": [[1, {"a": None}], {"a": [1]}, 1, 1.5, "/"]}}, ""),
    {"type": "object", "propertyNames": {"pattern": "^[a-z]{9}$"}, "additionalProperties": FLAG, "minProperties": 1},
    {"type": "object", "propertyNames": {"enum": ["x", "y"]}, "additionalProperties": WHOLE},
    {"type": "array", "prefixItems": [FLAG, WHOLE, TEXT], "items": False, "minItems": 2},
    {"type": "array", "prefixItems": [FLAG], "items": WHOLE, "minItems": 3, "maxItems": 4},
    {"type": "array", "items": {"enum": [1, 10, "a"]}, "uniqueItems": True, "minItems": 2},
    {"allOf": [obj({"a": {"minimum": 3}}), obj({"a": {"type": "integer", "maximum": 5}, "b": FLAG})]},
    obj(ABC, "", anyOf=[{"required": ["a"]}, {"required": ["b", "c"]}]),
    {"oneOf": [obj({"k": {"const": 1}, "v": TEXT}), obj({"k": {"const": 2}, "v": FLAG}), WHOLE]},
    {"type": ["string", "integer"], "enum": ["a", "abc", 1, 7, True], "minLength": 2, "maximum": 5},
    {
        "$defs": {"a b": {"$anchor": "n", **FLAG}},
        "prefixItems": [{"$ref": "#/$defs/a%20b"}, {"$ref": "#n"}],
        "maxItems": 2,
    },
    {"type": "integer", "multipleOf": 7, "minimum": 0, "maximum": 2**63},
    {"type": "number", "exclusiveMinimum": 0, "maximum": 1.7976931348623157e308},
    {"type": "number", "exclusiveMinimum": 1e-30, "exclusiveMaximum": 1e-29},
    {"type": "integer", "minimum": 10**30},
    {"enum": [{"a": 1}, {"a": 1, "b": 2}, [], [1]], "minProperties": 2, "maxItems": 0},
    obj(ABC, "", propertyNames={"type": "integer"}, additionalProperties=True),
    {"type": "array", "items": TEXT | {"maxLength": 2**31 - 1}, "maxItems": 2**63 - 1},
]


@pytest.mark.parametrize("options", [{}, {"arguments": True}, {"whitespace": r"[ \n]{1,2}"}], ids=str)
@pytest.mark.parametrize("schema", WHOLLY_ENFORCED, ids=range(len(WHOLLY_ENFORCED)))
def test_every_text_fits_and_ends(schema, options):
    grammar, draw = grammar_of(schema, strict=True, **options), random.Random(0)
    assert grammar.gaps.unenforced == ()
    for _ in range(8):
        value = json.loads(written(grammar, draw))
        # Keys that no schema lists can come twice, and then count once.
        problems = jsonschema.Draft202012Validator(schema).iter_errors(value)
        assert [
            one for one in problems if one.validator != "minProperties" or "additionalProperties" not in schema
        ] == []


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Disc(BaseModel):
    kind: Literal["disc"] = "disc"
    radius: int


class Square(BaseModel):
    kind: Literal["square"] = "square"
    side: int


class Tree(BaseModel):
    title: str
    children: list[Tree] = []


class Pair(NamedTuple):
    left: int
    right: str


TYPES = {
    **{one.__name__: one for one in (int, float, bool, str, bytes, pathlib.Path, uuid.UUID, Colour, Tree, Pair)},
    **{one.__name__: one for one in (datetime.date, ipaddress.IPv4Address, pydantic.SecretStr)},
    **{name: getattr(pydantic, name) for name in ("UUID1", "UUID4", "PositiveInt", "NegativeFloat", "JsonValue")},
    "any": Any,
    "optional": int | None,
    "int64": Annotated[int, Field(ge=-(2**63), le=2**63 - 1)],
    "share": Annotated[float, Field(gt=0, lt=1)],
    "word": Annotated[str, Field(pattern=r"^\w+-\d$", max_length=9)],
    "set": set[int],
    "set of colours": frozenset[Colour],
    "tuple": tuple[int, str],
    "record": dict[str, float],
    "record by colour": dict[Colour, int],
    "record by id": dict[uuid.UUID, bool],
    "record by pattern": dict[Annotated[str, Field(pattern="^x[0-9]$")], bool],
    "union": Disc | Square,
    "tagged union": Annotated[Disc | Square, Field(discriminator="kind")],
}


@pytest.mark.parametrize("name", TYPES)
def test_pydantic_reads_what_is_written_for_its_schema(name):
    model = create_model("Answer", value=(TYPES[name], ...))
    grammar, draw = grammar_of(model.model_json_schema(), strict=True), random.Random(0)
    assert grammar.gaps.unenforced == (("s.properties.value.uniqueItems",) if name == "set" else ())
    for _ in range(5):
        model.model_validate_json(written(grammar, draw))


@pytest.mark.parametrize(
    "kind",
    [datetime.datetime, datetime.time, datetime.timedelta, pydantic.HttpUrl, pydantic.FilePath, pydantic.IPvAnyNetwork],
)
def test_formats_are_enforced_where_they_are_known_and_else_annotations(kind):
    grammar = grammar_of(schema := pydantic.TypeAdapter(kind).json_schema(), strict=True)
    assert allows(grammar, "a b") == (schema["format"] in ("file-path", "ipvanynetwork"))


@pytest.mark.parametrize(("required", "openings"), [("", "abc"), ("c", "abc"), ("ac", "ac"), ("a", "a")])
def test_arguments_come_in_any_order_and_none_twice(required, openings):
    grammar = grammar_of(obj({"outer": obj(ABC, required)}), arguments=True)
    for keys in ("".join(keys) for size in range(5) for keys in itertools.product("abcd", repeat=size)):
        text = '{"outer": {' + ", ".join(f'"{key}": true' for key in keys) + "}}"
        fits = set(required) <= set(keys) <= set(ABC) and len(set(keys)) == len(keys)
        assert allows(grammar, text.encode()) == (fits and keys[:1] in openings), keys


def test_in_an_answer_a_property_waits_only_for_required_ones():
    grammar = grammar_of(obj(dict.fromkeys("abcd", FLAG), "bd"))
    orders = ["".join(keys) for keys in itertools.permutations("abcd") if allows(grammar, dict.fromkeys(keys, True))]
    assert orders == ["abcd", "abdc", "bacd", "badc", "bcad", "bcda", "bdac", "bdca"]


def test_a_model_that_never_wants_to_stop_is_led_to_the_end():
    assert stubborn(grammar_of(obj({"x": obj({"on": FLAG})})), b",t") == [("x", [("on", True)])]
    assert stubborn(grammar_of(obj({"a": FLAG}, patternProperties={"^a$": FLAG})), b",t") == [("a", True)]
    assert stubborn(grammar_of(WHOLE), b"9") == stubborn(grammar_of(WHOLE | {"minimum": 0}), b"9") == 10**20 - 1
    for more in ({}, {"minimum": 0, "maximum": 10}, {"multipleOf": 0.25}):
        assert stubborn(grammar_of({"type": "number"} | more), b".e0") == 0
    assert stubborn(grammar_of({"type": "number"}), b"e9") < float("inf")


@pytest.mark.parametrize("keyword", ["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"])
@pytest.mark.parametrize("bound", [-(2**63), -19.05, -1, 0, 0.5, 99, 2**64 - 1])
def test_bounds_are_exact(keyword, bound):
    at = decimal.Decimal(repr(bound))
    near = [at + decimal.Decimal(step) for step in ("0", "0.0", "1", "-1", "0.001", "-0.001", "100", "-100")]
    for kind in ("number", "integer"):
        grammar = grammar_of({"type": kind, keyword: bound})
        for value in (*near, -at + 0, 0):
            beyond = value - at if keyword.endswith("inimum") else at - value
            fits = (beyond > 0 if keyword.startswith("ex") else beyond >= 0) and (
                kind == "number" or "." not in str(value)
            )
            assert allows(grammar, str(value).encode()) == fits, value


@pytest.mark.parametrize(
    ("odd", "keyword"),
    [
        ({"pattern": "^(?!-)[a-z]+$"}, "pattern"),
        ({"pattern": r"(a)\1"}, "pattern"),
        ({"not": {"const": "b"}}, "not"),
        ({"if": {"minLength": 2}, "then": {"pattern": "a"}}, "if"),
        ({"$ref": "#/nowhere"}, "$ref"),
        ({"required": True}, "required"),
    ],
)
def test_a_keyword_that_cannot_be_enforced_costs_only_itself(odd, keyword):
    schema = obj({"x": {"type": "string", "maxLength": 2} | odd, "y": FLAG})
    grammar = grammar_of(schema, arguments=True)
    assert grammar.gaps.unenforced == (f"s.properties.x.{keyword}",)
    values = [{"x": "aa", "y": True}, {"x": "aaa", "y": True}, {"x": 1, "y": True}, {"x": "aa"}]
    assert [allows(grammar, value) for value in values] == [True, False, False, False]
    with pytest.raises(GrammarError, match=r"^s: .*properties\.x\."):
        grammar_of(schema, arguments=True, strict=True)


def test_the_spellings_of_openapi_and_draft_4():
    for inner in (WHOLE, {"enum": [1]}, {"allOf": [WHOLE]}, WHOLE | {"minimum": 0, "exclusiveMinimum": True}):
        assert [allows(grammar_of(inner | {"nullable": True}), value) for value in (1, None, "")] == [True, True, False]
        assert not allows(grammar_of(inner), None)
    assert not allows(grammar_of(WHOLE | {"minimum": 0, "exclusiveMinimum": True}), 0)
    pair = grammar_of({"type": "array", "items": [WHOLE, TEXT], "additionalItems": False})
    assert [allows(pair, value) for value in ([1, ""], [1, 1], [1, "", 1])] == [True, False, False]


def test_a_strict_union_keeps_to_the_branches_that_can_be_enforced():
    odd = TEXT | {"pattern": r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$"}
    grammar = grammar_of({"anyOf": [{"type": "number"}, odd]}, strict=True)
    assert (grammar.gaps.unenforced, allows(grammar, 1.5), allows(grammar, "x")) == ((), True, False)
    with pytest.raises(GrammarError, match="pattern"):
        grammar_of({"anyOf": [{"type": "null"}, odd]}, strict=True)


def test_bounds_beyond_those_of_multiples_win():
    grammar = grammar_of(WHOLE | {"multipleOf": 2, "minimum": 2**63})
    assert (grammar.gaps.unenforced, allows(grammar, 2**63), allows(grammar, 10**15)) == (
        ("s.multipleOf",),
        True,
        False,
    )


def test_branches_that_may_overlap_are_named():
    assert grammar_of({"oneOf": [WHOLE, {"type": "number"}]}, strict=True).gaps.unenforced == ("s.oneOf",)


@pytest.mark.parametrize("count", [64, 65, 500, pytest.param(MAX_PROPERTIES, marks=pytest.mark.system)])
def test_a_wide_object_can_be_written_also_deep_in_a_text(count):
    names = [f"field_{index}" for index in range(count)]
    grammar = grammar_of(obj({"first": TEXT, "wide": obj(dict.fromkeys(names, FLAG), [])}))
    assert allows(grammar, {"first": "", "wide": dict.fromkeys([names[9], names[1], names[-1]], True)})
    assert not allows(grammar, b'{"first": "", "wide": {"field_1": true, "field_1": true}}')
    full = {"first": "", "wide": dict.fromkeys(names[-65:], True)}
    assert allows(grammar, full)


def test_required_properties_of_a_wide_object_are_not_skipped():
    names = [f"p{index}" for index in range(130)]
    for arguments in (False, True):
        grammar = grammar_of(obj(dict.fromkeys(names, FLAG), ["p3", "p70"]), arguments=arguments)
        lists = (["p3", "p70"], ["p3", "p70", "p129"], ["p3"], ["p70"], ["p3", "p129"])
        assert [allows(grammar, dict.fromkeys(one, True)) for one in lists] == [True, True, False, False, False]


@pytest.mark.parametrize(
    ("schema", "reason"),
    [
        (obj(dict.fromkeys(map(str, range(MAX_PROPERTIES + 1)), True), []), "4097 properties: at most 4096"),
        (obj({"next": {"$ref": "#"}}), "never end"),
        (obj({"a": FLAG}, minProperties=2, additionalProperties=False), "contradict"),
        (obj({"a": {"type": "integer", "exclusiveMinimum": 1, "exclusiveMaximum": 2}}), "contradict"),
        (obj({"a": {"$ref": "#/$defs/b"}}), r"properties\.a\.\$ref leads nowhere"),
    ],
    ids=range(5),
)
def test_what_could_not_be_finished_is_refused_at_once(schema, reason):
    with pytest.raises(GrammarError, match=reason):
        grammar_of(schema)


def test_words_for_readers_are_no_part_of_the_source():
    described = obj({"description": TEXT | {"description": "é"}, "x": {"const": {"title": "é"}}}, title="t")
    assert json.loads(schema_text(described)) == obj({"description": TEXT, "x": {"const": {"title": "é"}}})
    assert schema_text(described).count("é") == 1

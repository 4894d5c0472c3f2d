"""Arguments in notations other than JSON: each text of a grammar is read as JSON that fits the schema."""

import json
import random

import jsonschema
import numpy as np
import pytest

from dspark.sampling.grammar import GrammarError
from dspark.sampling.schemas.xml_wrapping import parameter_kinds
from dspark_spark.chat.tools.arguments import XmlReader
from tests.dspark.sampling.notation_calls import accepts, compiled, read, written
from tests.dspark.sampling.notation_vocabulary import PIECES, TAGS, TAGS_WITH_TOKENS

TEXT, WHOLE = {"type": "string"}, {"type": "integer"}
VALUES = [
    True,
    TEXT,
    TEXT | {"minLength": 2, "maxLength": 3},
    TEXT | {"pattern": "^a[0-9]{2}$|12"},
    {"anyOf": [TEXT, WHOLE | {"minimum": 20}, {"type": "null"}, {"const": False}]},
    {"anyOf": [TEXT, {"type": "array", "items": WHOLE, "minItems": 1}]},
    {"enum": ["a", "1", 2, "", None, True, [1], {"k": "v"}]},
    {"enum": ["[a", [1]]},
    WHOLE | {"multipleOf": 7},
    {"type": "array", "items": {"enum": ["a", "b", 1]}, "uniqueItems": True, "minItems": 2},
    {"properties": {"a:b": TEXT, "é": {"$ref": "#/properties/x"}}, "required": ["a:b"]},
    {"type": "object", "additionalProperties": {"type": "boolean"}},
]
SCHEMAS = [
    *({"properties": {"x": value, "xy": {"type": "number"}}, "required": ["x"]} for value in VALUES),
    {"properties": {"a": TEXT}, "additionalProperties": WHOLE},
    {
        "anyOf": [
            {"properties": {"a": one, name: TEXT}, "required": ["a", name]} for name, one in (("b", TEXT), ("c", WHOLE))
        ]
    },
]
every_notation = pytest.mark.parametrize("notation", ["gemma", "python", *TAGS])


@pytest.mark.expensive_except("0-*", "1-*")
@every_notation
@pytest.mark.parametrize("document", SCHEMAS, ids=range(len(SCHEMAS)))
def test_every_text_is_read_as_json_that_fits_however_it_is_cut(document, notation):
    (schema, grammar), draw = compiled(document, notation), random.Random(0)
    assert grammar.gaps.unenforced == ()
    for _ in range(10):
        text = written(grammar, draw)
        [arguments] = {read(schema, text, width) for width in (1, 5, 9999)}
        assert list(jsonschema.Draft202012Validator(document).iter_errors(json.loads(arguments))) == [], text


@pytest.mark.parametrize("notation", ["gemma", *TAGS])
def test_what_holds_only_for_json_is_named(notation):
    document = {"properties": {"x": TEXT | {"format": "date"}}, "patternProperties": {"^y": WHOLE}}
    assert set(compiled(document, notation, False)[1].gaps.unenforced) == {
        "s.properties.x.format",
        "s.patternProperties",
    }
    with pytest.raises(GrammarError, match="strict: false"):
        compiled(document, notation)


@pytest.mark.parametrize("notation", ["gemma", TAGS_WITH_TOKENS], ids=["gemma", "xml"])
@pytest.mark.parametrize(
    "value",
    [
        WHOLE | {"minimum": 0, "maximum": 9},
        {"anyOf": [TEXT | {"pattern": "^-1?$"}, {"const": 5}]},
        TEXT | {"pattern": "^([0-9a-f]{2})+$", "maxLength": 3},
        TEXT | {"pattern": "^[a-z][a-z-]*$", "maxLength": 3},
        TEXT | {"allOf": [{"pattern": "^ab?$"}, {"pattern": "^ac?$"}]},
    ],
    ids=["a bounded integer", "a string beside a number", "a pattern and a length", "an open end", "two patterns"],
)
def test_a_special_token_may_follow_a_text_that_cannot_go_on(value, notation):
    document = {"properties": {"x": value}, "required": ["x"]}
    schema, grammar = compiled(document, notation)
    validator = jsonschema.Draft202012Validator(document)
    draw = random.Random(0)
    for _ in range(20):
        text = written(grammar, draw)
        assert list(validator.iter_errors(json.loads(read(schema, text, 5)))) == [], text


@pytest.mark.parametrize(
    "keywords",
    [
        {},
        {"pattern": "^[a-z][a-z-]*$", "maxLength": 9},
        {"allOf": [{"maxLength": 8}, {"maxLength": 9}]},
        {"format": "date-time"},
    ],
    ids=str,
)
def test_gemmas_keys_are_still_forced_before_a_string_that_ends_plainly(keywords):
    _, grammar = compiled({"properties": {"null": TEXT | keywords}, "required": ["null"]}, "gemma", strict=False)
    after_brace = grammar.after(ord("{"))
    assert [PIECES[token] for token in np.flatnonzero(after_brace.allowed())] == [b"n"]


@pytest.mark.parametrize(
    ("notation", "call"),
    [
        ("xml", "<parameter=x>\n{}\n</parameter>\n</function>"),
        ("cdata", "<k=x>{}</k></f>"),
        ("cdata", "<k=x><![CDATA[{}]]></k></f>"),
    ],
    ids=["xml", "beside CDATA", "in CDATA"],
)
@pytest.mark.parametrize(
    "value",
    [
        TEXT | {"maxLength": 65536},
        TEXT | {"pattern": "^.{1,65536}$"},
        {"anyOf": [TEXT | {"maxLength": 65536}, {"type": "array"}, {"type": "object"}]},
    ],
    ids=["maxLength", "pattern", "beside containers"],
)
def test_a_string_can_end_far_below_its_greatest_length(value, notation, call):
    _, grammar = compiled({"properties": {"x": value}, "required": ["x"]}, notation)
    assert accepts(grammar, call.format("Hello world"))


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (TEXT, "if a[b[0]]>1: c[d[0]]"),
        (TEXT | {"pattern": "^]]>$"}, "]]>"),
        ({"const": "<![CDATA[a]]>"}, "<![CDATA[a]]>"),
    ],
    ids=["free", "pattern", "listed"],
)
def test_a_cdata_section_ends_only_before_the_end_tag(value, text):
    schema, grammar = compiled({"properties": {"x": value}, "required": ["x"]}, "cdata")
    call = f"<k=x><![CDATA[{text}]]></k></f>"
    assert accepts(grammar, call)
    assert json.loads(read(schema, call, 1)) == {"x": text}


def test_tags_of_plain_text_are_still_forced_after_a_bounded_number():
    _, grammar = compiled({"properties": {"x": WHOLE | {"minimum": 0, "maximum": 9}}}, "xml")
    for token in b"<parameter=x>\n5":
        grammar = grammar.after(token)
    # The test's tokenizer cuts a text into bytes, so forcing rules out the longer tokens that also spell the tag.
    assert [PIECES[token] for token in np.flatnonzero(grammar.allowed())] == [b"\n"]


def test_a_string_of_xml_cannot_pass_for_a_value_that_the_schema_forbids():
    either = {"anyOf": [TEXT, WHOLE | {"minimum": 20}, {"type": "array", "minItems": 1}]}
    _, start = compiled({"properties": {"x": either}}, "xml")

    def allows(value):
        return accepts(start, f"<parameter=x>\n{value}\n</parameter>\n</function>")

    assert [value for value in ("12", "12a", "21", "[]", "[1]") if allows(value)] == ["12a", "21", "[1]"]


def test_a_long_string_of_xml_is_passed_on_as_it_comes():
    reader = XmlReader(
        TAGS["xml"], parameter_kinds(compiled({"properties": {"x": {"type": ["string", "null"]}}}, "xml")[0])
    )
    assert [reader.read(text).json for text in ("<parameter=x>\n", "ab", "ab\n</")] == ['{"x": ', '"', "ab"]

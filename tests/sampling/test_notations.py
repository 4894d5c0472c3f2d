"""Arguments in notations other than JSON: each text of a grammar is read as JSON that fits the schema."""

import json
import random

import jsonschema
import numpy as np
import pytest

from dspark.sampling.grammar import GrammarError, GrammarSpec
from dspark.sampling.schemas.source import Schema, schema_text
from dspark.sampling.schemas.tags import Tags
from dspark.sampling.schemas.xml_values import parameter_kinds
from dspark_spark.chat.tools.arguments import GemmaReader, PythonReader, XmlReader
from tests.sampling.notation_vocabulary import COMPILER, END, PIECES, QUOTE, TAGS

LIKED = {*b"\"']}):/=", QUOTE, *range(QUOTE + 1, len(PIECES))}
TEXT, WHOLE = {"type": "string"}, {"type": "integer"}
VALUES = [
    True,
    TEXT,
    TEXT | {"minLength": 2, "maxLength": 3},
    TEXT | {"pattern": "^a[0-9]{2}$|12"},
    {"anyOf": [TEXT, WHOLE | {"minimum": 20}, {"type": "null"}, {"const": False}]},
    {"anyOf": [TEXT, {"type": "array", "items": WHOLE, "minItems": 1}]},
    {"enum": ["a", "1", 2, "", None, True, [1], {"k": "v"}]},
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


def compiled(document, notation, strict=True, replaces_json=False):
    schema = Schema(
        "s",
        schema_text({"type": "object"} | document),
        strict,
        arguments=True,
        notation=TAGS.get(notation, notation),
        special=(('<|"|>', QUOTE),),
        replaces_json=replaces_json,
    )
    return schema, COMPILER.compile(GrammarSpec("lark", "start: schema_0", schemas=(schema,)))


def written(grammar, draw):
    text = ""
    for _ in range(3000):
        allowed = np.flatnonzero(grammar.allowed()).tolist()
        liked = [one for one in allowed if one in LIKED] if draw.random() < 0.6 else []
        token = draw.choice(liked or [one for one in allowed if not 127 < one < END] or allowed)
        if token == END:
            return text.encode("latin-1").decode()
        text += '<|"|>' if token == QUOTE else PIECES[token].decode("latin-1")
        grammar = grammar.after(token)
    raise AssertionError(f"no end: {text[:200]}")


def read(schema, text, width):
    readers = {"gemma": GemmaReader, "python": PythonReader}
    notation = schema.notation
    reader = readers[notation]() if notation in readers else XmlReader(notation, parameter_kinds(schema))
    held, result = "", ""
    for start in range(0, len(text), width):
        held += text[start : start + width]
        while held and (step := reader.read(held)):
            held, result = held[step.size :], result + step.json
    assert (reader.complete, held) == (True, ""), text
    return result


def accepts(grammar, text):
    for token in text.encode():
        if not grammar.allowed()[token]:
            return False
        grammar = grammar.after(token)
    return bool(grammar.allowed()[END])


@pytest.mark.expensive_except("0-*", "1-*")
@every_notation
@pytest.mark.parametrize("document", SCHEMAS, ids=range(len(SCHEMAS)))
def test_every_text_is_read_as_json_that_fits_however_it_is_cut(document, notation):
    (schema, grammar), draw = compiled(document, notation), random.Random(0)
    assert grammar.unenforced == ()
    for _ in range(10):
        text = written(grammar, draw)
        [arguments] = {read(schema, text, width) for width in (1, 5, 9999)}
        assert list(jsonschema.Draft202012Validator(document).iter_errors(json.loads(arguments))) == [], text


@pytest.mark.parametrize("notation", ["gemma", *TAGS])
def test_what_holds_only_for_json_is_named(notation):
    document = {"properties": {"x": TEXT | {"format": "date"}}, "patternProperties": {"^y": WHOLE}}
    assert set(compiled(document, notation, False)[1].unenforced) == {"s.properties.x.format", "s.patternProperties"}
    with pytest.raises(GrammarError, match="strict: false"):
        compiled(document, notation)


KEY_RULES = {
    "one pattern": {"patternProperties": {"^x_[0-9]$": WHOLE}, "additionalProperties": False},
    "a listed key beside patterns": {
        "properties": {"a": WHOLE},
        "patternProperties": {"^a.?$": WHOLE, "^b$|^.c$": {"type": "boolean"}},
    },
    "patterns that overlap": {"patternProperties": {"^[ab]$": WHOLE, "^[bc]$": {"type": "boolean"}}},
    "keys that match no pattern": {"patternProperties": {"^[^b]": WHOLE}, "additionalProperties": {"const": True}},
    "strings beside any value": {"patternProperties": {"^[^b]": TEXT | {"maxLength": 2}}, "additionalProperties": True},
    "strings that look like the numbers of another class": {
        "patternProperties": {"^a$": {"enum": ["1", "2"]}, "^b$": TEXT | {"pattern": "^[1-9]{5}$"}, "^c$": WHOLE},
        "additionalProperties": False,
    },
    "a class that some tags cannot enclose": {
        "patternProperties": {"^[a-c]$": WHOLE, "^<x>$": {"type": "boolean"}},
        "additionalProperties": False,
    },
    "a union of objects": {
        "anyOf": [{"patternProperties": {pattern: WHOLE}, "additionalProperties": False} for pattern in ("^a.$", "^b$")]
    },
    "a pattern of names": {"propertyNames": {"pattern": "^[a-z]{3}$"}, "additionalProperties": WHOLE},
    "a length of names": {"propertyNames": {"minLength": 2, "maxLength": 3}, "additionalProperties": WHOLE},
    "a format of names": {"propertyNames": {"format": "ipv4"}, "additionalProperties": WHOLE},
    "a list of names": {"propertyNames": {"enum": ["x", "y"]}, "additionalProperties": WHOLE},
    "a union of names": {
        "propertyNames": {"anyOf": [{"const": "id"}, {"pattern": "^_[0-9]$"}]},
        "additionalProperties": WHOLE,
    },
}


@pytest.mark.expensive_except("one pattern-*", "*-python", "*-xml")
@pytest.mark.parametrize("notation", ["python", *TAGS])
@pytest.mark.parametrize("rules", KEY_RULES)
def test_rules_on_keys_hold_in_a_notation_that_replaces_json(rules, notation):
    document = KEY_RULES[rules] | {"minProperties": 1}
    schema, grammar = compiled(document, notation, replaces_json=True)
    validator = jsonschema.Draft202012Validator(document, format_checker=jsonschema.FormatChecker())
    draw = random.Random(0)
    for _ in range(10):
        text = written(grammar, draw)
        assert list(validator.iter_errors(json.loads(read(schema, text, 5)))) == [], text
    assert grammar.unenforced == ()


def test_a_built_in_python_notation_keeps_its_answers_and_names_the_rule_on_keys():
    _, grammar = compiled(KEY_RULES["one pattern"], "python", strict=False)
    assert grammar.unenforced == ("s.patternProperties",)
    assert accepts(grammar, "(other=1)")


def test_each_class_of_keys_takes_its_own_values():
    document = {"patternProperties": {"^n_": WHOLE, "^is_": {"type": "boolean"}}, "additionalProperties": TEXT}
    _, grammar = compiled(document, "python", replaces_json=True)
    assert accepts(grammar, "(n_rows=3, is_open=True, title='a')")
    assert not accepts(grammar, "(n_rows=True)")
    assert not accepts(grammar, "(is_open='a')")
    assert not accepts(grammar, "(title=3)")


def test_a_python_call_quotes_a_key_that_is_no_word():
    document = {"patternProperties": {"^[a-z]+:[a-z]+$": WHOLE}, "additionalProperties": False}
    schema, grammar = compiled(document, "python", replaces_json=True)
    assert accepts(grammar, '("app:port"=80)')
    assert not accepts(grammar, "(port=80)")
    assert json.loads(read(schema, '("app:port"=80)', 5)) == {"app:port": 80}


@pytest.mark.parametrize(
    ("notation", "call"), [("xml", "<parameter={}>\n1\n</parameter>\n</function>"), ("python", "({}=1)")]
)
@pytest.mark.parametrize(
    ("patterns", "key"),
    [
        (["width", "height", "depth", "color", "size", "name"], "the_width_in_m"),
        ([f"k{index}_" for index in range(10)], "a_k1_b"),
        ([f"_k{index}$" for index in range(30)], "a_k1"),
    ],
    ids=["six words", "ten infixes", "thirty suffixes"],
)
def test_many_patterns_stay_within_the_lexers_limits(patterns, key, notation, call):
    document = {"patternProperties": dict.fromkeys(patterns, WHOLE)}
    _, grammar = compiled(document, notation, replaces_json=True)
    assert accepts(grammar, call.format(key))
    assert not accepts(grammar, call.format("other"))


@pytest.mark.parametrize(
    ("document", "named"),
    [
        ({"patternProperties": {"^a>b$": WHOLE}}, "s.patternProperties"),
        ({"patternProperties": {"^(?!a)": WHOLE}}, "s.patternProperties"),
        ({"patternProperties": {"^(?!a)": TEXT, "^b": WHOLE}, "additionalProperties": True}, "s.patternProperties"),
        ({"propertyNames": {"pattern": "^(?!a)"}}, "s.propertyNames"),
        ({"propertyNames": {"not": {"const": "a"}}}, "s.propertyNames"),
        (
            {"anyOf": [{"patternProperties": {"^b": WHOLE}}, {"properties": {"b": TEXT}}]},
            "s.anyOf[0].patternProperties",
        ),
    ],
    ids=[
        "the end of the tag",
        "a look-ahead",
        "a look-ahead beside a pattern",
        "a look-ahead in the names",
        "a negation of names",
        "a union with two types for a name",
    ],
)
def test_a_strict_tool_whose_keys_xml_cannot_restrict_is_served_and_named(document, named):
    _, grammar = compiled(document, "xml", replaces_json=True)
    assert grammar.unenforced == (named,)
    assert accepts(grammar, "<parameter=b>\n1\n</parameter>\n</function>")


@pytest.mark.parametrize(
    "document",
    [
        {"patternProperties": {"^a$": {"const": "1"}, "^b$": WHOLE}, "minProperties": 1},
        {"anyOf": [{"properties": {"a": value}, "required": ["a"]} for value in ({"const": "1"}, WHOLE)]},
        {"anyOf": [{"additionalProperties": value, "minProperties": 1} for value in ({"const": "1"}, WHOLE)]},
    ],
    ids=["patterns", "listed", "unlisted"],
)
def test_a_parameter_of_xml_never_lacks_its_value(document):
    _, grammar = compiled(document, "xml", strict=False)
    assert accepts(grammar, "<parameter=a>\n1\n</parameter>\n</function>")
    assert not accepts(grammar, "<parameter=a>\n</function>")
    assert not accepts(grammar, "</function>")
    assert not accepts(grammar, "")


@pytest.mark.parametrize("name", ["a", "a\x7f", "a名", "a" * 10_000], ids=["short", "control", "CJK", "long"])
def test_any_name_gets_the_types_of_its_pattern(name):
    schema, _ = compiled({"patternProperties": {"^a": TEXT, "^b": WHOLE}}, "xml", replaces_json=True)
    call = f"<parameter={name}>\n1\n</parameter>\n<parameter=b>\n1\n</parameter>\n</function>"
    assert json.loads(read(schema, call, len(call))) == {name: "1", "b": 1}


@pytest.mark.parametrize(
    "document",
    [
        {"properties": {"x": WHOLE | {"minimum": 0, "maximum": 9}}},
        {"properties": {"x": {"anyOf": [TEXT | {"pattern": "^-1?$"}, {"const": 5}]}}},
        {"patternProperties": {"^ab?$": WHOLE, "^ab$": WHOLE}, "additionalProperties": False},
    ],
    ids=["a bounded integer", "a string beside a number", "a key"],
)
def test_a_special_token_may_follow_a_text_that_cannot_go_on(document):
    tags_that_end_with_a_token = Tags("<k=", '<|"|>', '<|"|>', "</f>")
    schema, grammar = compiled(document | {"minProperties": 1}, tags_that_end_with_a_token, replaces_json=True)
    validator = jsonschema.Draft202012Validator(document)
    draw = random.Random(0)
    for _ in range(20):
        text = written(grammar, draw)
        assert list(validator.iter_errors(json.loads(read(schema, text, 5)))) == [], text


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

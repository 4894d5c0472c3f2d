"""Which tools XML wraps in one object, and what the client then gets."""

import json

import pytest

from dspark.sampling.schemas.tags import Tags
from dspark.sampling.schemas.xml_wrapping import parameter_kinds
from tests.dspark.sampling.notation_calls import accepts, compiled, read

TEXT = {"type": "string"}
WHOLE = {"type": "integer"}
NULL = {"type": "null"}
FIVE_DIGITS = TEXT | {"pattern": "^[1-9][0-9]{4}$"}
EVERY_TYPE = ["string", "number", "boolean", "null", "array", "object"]


def any_value_with(**keywords):
    return {"anyOf": [{"type": name} | keywords for name in EVERY_TYPE]}


def one_parameter(value, name="a"):
    return {"properties": {name: value}, "required": [name]}


def tagged_union(first_value, second_value):
    branches = [
        {"properties": {"k": {"const": tag}, "a": value}, "required": ["k", "a"]}
        for tag, value in (("x", first_value), ("y", second_value))
    ]
    return {"anyOf": branches}


def is_wrapped(document, notation, replaces_json):
    schema, _ = compiled(document, notation, strict=False, replaces_json=replaces_json)
    return parameter_kinds(schema).is_wrapped


# Each schema comes with arguments that fit it, and that XML cannot write parameter by parameter.
BROKEN_IN_XML = {
    "digits listed beside a number": (tagged_union({"enum": ["1", "2"]}, WHOLE), {"k": "x", "a": "1"}),
    "a pattern of digits beside a number": (tagged_union(FIVE_DIGITS, WHOLE), {"k": "x", "a": "12345"}),
    "a name with the end of its tag": (one_parameter(WHOLE, "a>\nb"), {"a>\nb": 1}),
    "a listed string with the end of its tag": (one_parameter({"const": "\n</parameter>"}), {"a": "\n</parameter>"}),
}
WEAKER_IN_XML = {
    "patternProperties": ({"patternProperties": {"^x_": TEXT, "^n_": WHOLE}}, {"x_a": "1", "n_a": 1}),
    "propertyNames": ({"propertyNames": {"pattern": "^<.>$"}}, {"<a>": "1"}),
    "any string beside another branch's number": (tagged_union(TEXT, WHOLE), {"k": "x", "a": "12"}),
    "a name that only another branch lists": (
        {"anyOf": [{"additionalProperties": WHOLE}, one_parameter(TEXT | {"minLength": 9})]},
        {"a": 1},
    ),
    "a listed string that looks like null": (one_parameter({"enum": ["None", "a", None]}), {"a": "None"}),
    "a pattern that matches numbers": (one_parameter({"anyOf": [FIVE_DIGITS, {"const": 1}]}), {"a": "12345"}),
    "a pattern with a flag": (one_parameter(TEXT | {"pattern": "(?i)^ab$"}), {"a": "AB"}),
    "a multiple beside a string": (one_parameter({"anyOf": [TEXT, WHOLE | {"multipleOf": 7}]}), {"a": 14}),
    "every type but fractions": (
        one_parameter({"type": ["string", "integer", "boolean", "null", "array", "object"]}),
        {"a": "1.5"},
    ),
}
HELD_BY_XML = {
    "no parameters": {"additionalProperties": False},
    "any parameters": {},
    "a parameter of any type": one_parameter({}),
    "an optional parameter of any type": one_parameter({"anyOf": [{}, NULL]}),
    "every type by name": one_parameter({"type": EVERY_TYPE, "items": {}}),
    "any value by recursion": one_parameter(any_value_with(items={"$ref": "#/properties/a"}, propertyNames=TEXT)),
    "an optional string with a pattern": one_parameter({"anyOf": [TEXT | {"pattern": "^[a-z]+$"}, NULL]}),
    "a string or a list of strings": one_parameter({"anyOf": [TEXT, {"type": "array", "items": TEXT}]}),
    "a word or a number": one_parameter({"anyOf": [{"const": "auto"}, WHOLE]}),
    "a date or a number": one_parameter({"anyOf": [TEXT | {"format": "date"}, WHOLE]}),
    "a pattern that JSON cannot enforce either": one_parameter(TEXT | {"pattern": "^(?!a)"}),
    "rules on the keys of a nested object": one_parameter({"patternProperties": {"^x_": WHOLE}}),
    "a list of names": {"propertyNames": {"enum": ["a", "b"]}},
    "a union whose branches agree on types": tagged_union(FIVE_DIGITS, TEXT),
    "a union whose branches differ in other types than strings": tagged_union({"type": "boolean"}, WHOLE),
}


@pytest.mark.parametrize("name", [*BROKEN_IN_XML, *WEAKER_IN_XML])
def test_the_client_gets_the_wrapped_object_alone(name):
    document, arguments = (BROKEN_IN_XML | WEAKER_IN_XML)[name]
    schema, grammar = compiled(document, "xml", replaces_json=True)
    call = f"<parameter=arguments>\n{json.dumps(arguments)}\n</parameter>\n</function>"
    assert accepts(grammar, call)
    assert [json.loads(read(schema, call, width)) for width in (1, len(call))] == [arguments, arguments]


def test_a_wrapper_comes_once_and_is_never_left_out():
    _, grammar = compiled({"patternProperties": {"^a": WHOLE}}, "xml", replaces_json=True)
    wrapper = "<parameter=arguments>\n{}\n</parameter>\n"
    assert [accepts(grammar, f"{wrapper * count}</function>") for count in range(3)] == [False, True, False]


@pytest.mark.parametrize("name", BROKEN_IN_XML)
def test_a_built_in_notation_wraps_a_tool_whose_calls_would_break(name):
    assert is_wrapped(BROKEN_IN_XML[name][0], "xml", replaces_json=False)


@pytest.mark.parametrize("name", WEAKER_IN_XML)
def test_a_built_in_notation_keeps_its_other_answers(name):
    assert not is_wrapped(WEAKER_IN_XML[name][0], "xml", replaces_json=False)


def test_a_built_in_notation_keeps_a_bracket_that_is_no_json_beside_any_value():
    assert not is_wrapped(tagged_union({"const": "{"}, {}), "xml", replaces_json=False)


@pytest.mark.parametrize("notation", ["xml", "dsml", "cdata"])
@pytest.mark.parametrize("name", HELD_BY_XML)
def test_a_usual_tool_keeps_the_form_that_the_model_has_learned(name, notation):
    assert not is_wrapped(HELD_BY_XML[name], notation, replaces_json=True)


@pytest.mark.parametrize("name", ["digits listed beside a number", "a name that only another branch lists"])
def test_tags_that_state_types_need_no_wrapper_to_tell_them_apart(name):
    document, _ = (BROKEN_IN_XML | WEAKER_IN_XML)[name]
    assert not is_wrapped(document, "dsml", replaces_json=True)


@pytest.mark.parametrize(
    "keywords",
    [
        {"minimum": 0},
        {"maxLength": 9},
        {"items": WHOLE},
        {"prefixItems": [WHOLE]},
        {"minItems": 1},
        {"maxItems": 9},
        {"uniqueItems": True},
        {"properties": {"b": WHOLE}, "additionalProperties": True},
        {"additionalProperties": WHOLE},
        {"propertyNames": {"maxLength": 9}},
        {"minProperties": 1},
        {"maxProperties": 9},
    ],
    ids=json.dumps,
)
def test_every_type_with_one_restriction_needs_a_wrapper(keywords):
    assert is_wrapped(one_parameter(any_value_with(**keywords)), "xml", replaces_json=True)


def test_a_type_that_the_tags_cannot_state_needs_a_wrapper():
    typed_starts = (('"text">', ("string",)), ('"json">', ("object",)))
    tags_without_null = Tags("<k=", " type=", "</k>", "</f>", typed_starts=typed_starts)
    assert is_wrapped(one_parameter({"type": ["string", "null"]}), tags_without_null, replaces_json=True)

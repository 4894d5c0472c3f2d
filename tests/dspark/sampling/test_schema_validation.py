"""What a grammar cannot enforce is validated, and grammar and validator read a schema's references alike."""

import json
import socket

import pytest

from dspark.sampling import schema_validator
from dspark.sampling.grammar import GrammarError
from dspark.sampling.schema_validator import SchemaValidator, find_violation
from dspark.sampling.schemas.gaps import SchemaCheck
from dspark.sampling.schemas.rules import schema_rules
from dspark.sampling.schemas.source import Schema, schema_text
from tests.dspark.sampling.byte_grammars import allows, grammar_of
from tests.dspark.sampling.notation_vocabulary import TAGS

TEXT = {"type": "string"}
WHOLE = {"type": "integer"}
SET = {"type": "array", "uniqueItems": True}
NOWHERE = {"$ref": "#/nowhere"}


def gaps_of(schema, **options):
    return schema_rules([Schema("s", schema_text(schema), **options)])[1]


def is_valid(schema, value, **options):
    [check] = gaps_of(schema, **options).checks
    return find_violation(check.document, json.dumps(value)) is None


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        (SET, [1, 2], [1, 1.0]),
        ({"oneOf": [WHOLE | {"minimum": 0}, WHOLE | {"maximum": 100}]}, 101, 4),
        ({"oneOf": [TEXT | {"format": "date"}, TEXT | {"format": "time"}]}, "2024-02-29", "2023-02-29"),
        ({"enum": ["Paris", "Rome"], "not": {"const": "Paris"}}, "Rome", "Paris"),
        (TEXT | {"pattern": r"^(?!-)\p{L}+$"}, "é", "-a"),
        (TEXT | {"pattern": r"^(.)\1$"}, "aa", "ab"),
        (WHOLE | {"if": {"minimum": 9}, "then": {"multipleOf": 2}, "else": {"const": 1}}, 10, 11),
        ({"type": "array", "contains": WHOLE, "maxContains": 1}, ["a", 1], [1, 2]),
        ({"type": "object", "dependentRequired": {"a": ["b", "b"]}}, {"a": 1, "b": 1}, {"a": 1}),
        ({"type": "object", "dependencies": {"a": ["b"], "c": {"required": ["a"]}}}, {"b": 1}, {"c": 1}),
        ({"$ref": "#/a", "a": {"patternProperties": {"x": {}}}, "unevaluatedProperties": False}, {"x": 1}, {"y": 1}),
        ({"properties": {"a": {}}, "additionalProperties": {}, "propertyNames": {"maxLength": 1}}, {"b": 1}, {"bb": 1}),
        ({"items": [TEXT], "unevaluatedItems": False}, ["a"], ["a", "b"]),
        ({"type": "object", "minProperties": 2}, {"a": 1, "b": 1}, {"a": 1}),
        (WHOLE | {"multipleOf": 2, "minimum": 2**63}, 2**64 + 2, 2**64 + 1),
    ],
    ids=str,
)
def test_each_keyword_that_the_grammar_leaves_is_validated(schema, valid, invalid):
    assert gaps_of(schema).ignored == ()
    assert (is_valid(schema, valid), is_valid(schema, invalid)) == (True, False)


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (WHOLE | {"nullable": True}, None),
        ({"enum": [1], "nullable": True}, None),
        ({"type": "array", "items": [WHOLE, TEXT], "additionalItems": False}, [1, ""]),
        (WHOLE | {"minimum": 0, "exclusiveMinimum": True}, 1),
        ({"type": "number", "multipleOf": 0.01}, 19.99),
        (TEXT | {"format": "regex"}, "("),
        (TEXT | {"pattern": r"^(\S{1,30} ?){1,200}$"}, "too large a pattern for the validator"),
        ({"$schema": "http://127.0.0.1:1/dialect", "type": ["null", "null"], "allOf": []}, None),
    ],
    ids=str,
)
def test_the_validator_rejects_nothing_that_the_grammar_enforces(schema, value):
    assert is_valid(SET | {"items": schema}, [value])


def test_a_schema_that_the_grammar_enforces_needs_no_check():
    schema = {"properties": {"a": SET | {"items": {"enum": [1, 2]}}, "b": {"oneOf": [WHOLE, TEXT]}}}
    assert gaps_of(schema).checks == gaps_of(schema, arguments=True, notation=TAGS["xml"]).checks == ()


def test_a_call_whose_types_xml_can_confuse_is_validated():
    branches = [{"properties": {"kind": {"const": kind}, "value": {"type": kind}}} for kind in ("string", "integer")]
    options = {"arguments": True, "notation": TAGS["xml"]}
    assert not is_valid({"anyOf": branches}, {"kind": "string", "value": 12}, **options)


def test_the_calls_of_an_unsatisfiable_tool_are_invalid():
    assert not is_valid({"type": "object", "required": ["a"], "additionalProperties": False}, {}, arguments=True)


@pytest.mark.parametrize(
    ("odd", "ignored"),
    [
        ({"not": NOWHERE}, ["not.$ref", "not"]),
        ({"oneOf": [NOWHERE, WHOLE]}, ["oneOf[0].$ref", "oneOf"]),
        ({"not": {"$ref": "#/properties/x/y"}, "y": {"minimum": "2"}}, ["y.minimum", "not"]),
        ({"pattern": "("}, ["pattern"]),
        ({"contains": {"pattern": "("}}, ["contains.pattern"]),
    ],
    ids=str,
)
def test_an_unreadable_keyword_is_refused_or_in_a_lenient_tool_costs_only_itself(odd, ignored):
    schema = {"properties": {"x": odd, "set": SET}}
    assert gaps_of(schema, arguments=True).ignored == tuple(f"s.properties.x.{path}" for path in ignored)
    assert [is_valid(schema, {"x": 1, "set": items}, arguments=True) for items in ([1], [1, 1])] == [True, False]
    with pytest.raises(ValueError, match=r"^s: properties\.x\."):
        gaps_of(schema)


def test_a_remote_reference_is_never_fetched():
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        address = f"http://127.0.0.1:{server.getsockname()[1]}/schema"
        schema = {"$schema": address, "$id": f"{address}/root", "properties": {"x": {"not": {"$ref": address}}}}
        assert is_valid(schema, {"x": 1}, arguments=True)
        with pytest.raises(ValueError, match=r"not\.\$ref"):
            gaps_of(schema)
        with pytest.raises(ValueError, match=address):
            find_violation(json.dumps({"$ref": address}), "1")
        with pytest.raises(BlockingIOError):
            server.accept()


def resource(name, kind, reference):
    return {"$id": f"urn:{name}", "$ref": reference, "$defs": {"value": {"$anchor": "value", "type": kind}}}


@pytest.mark.parametrize("reference", ["#value", "#/$defs/value"])
def test_a_reference_is_relative_to_the_id_around_it(reference):
    items = [resource("a", "string", reference), resource("b", "integer", reference), {"$ref": "urn:b" + reference}]
    schema = SET | {"prefixItems": items, "$defs": {"value": {"type": "null"}}}
    values = (["a", 1, 2], ["a", "b", 2], ["a", 1, "b"], [None])
    assert [allows(grammar_of(schema), value) for value in values] == [True, False, False, False]
    assert [is_valid(schema, value) for value in values] == [True, False, False, False]


@pytest.mark.parametrize(
    "schema",
    [
        {"items": {"$id": "inner", "$ref": "#/$defs/a"}, "$defs": {"a": WHOLE}},
        {"items": {"$ref": "a.json"}, "$defs": {"a": WHOLE | {"$id": "https://example.org/types/a.json"}}},
        {"items": {"$ref": "T"}, "$defs": {"a": WHOLE | {"$id": "T"}, "b": WHOLE | {"$id": "T"}}},
        {"items": {"$ref": "#a"}, "$defs": {"data": {"const": {"$anchor": "a"}}, "const": WHOLE | {"id": "#a"}}},
        {"items": {"$dynamicRef": "#a"}, "$defs": {"a": WHOLE | {"$dynamicAnchor": "a"}}},
    ],
    ids=str,
)
def test_a_reference_with_one_possible_meaning_is_enforced(schema):
    assert [allows(grammar_of(schema), value) for value in ([1], ["a"])] == [True, False]


@pytest.mark.parametrize("arguments", [False, True])
@pytest.mark.parametrize(
    ("reference", "first", "second"),
    [
        ({"$ref": "#a"}, {"$anchor": "a"}, {"$anchor": "a"}),
        ({"$ref": "#a"}, {"$id": "one", "$anchor": "a"}, {"$id": "two", "$anchor": "a"}),
        ({"$ref": "one"}, {"$id": "one"}, {"$id": "one"}),
        ({"$dynamicRef": "#a"}, {"$dynamicAnchor": "a"}, {"$id": "two", "$dynamicAnchor": "a"}),
    ],
    ids=str,
)
def test_an_ambiguous_reference_is_refused(reference, first, second, arguments):
    schema = {"properties": {"x": reference}, "$defs": {"a": WHOLE | first, "b": TEXT | second}}
    with pytest.raises(GrammarError, match=r"properties\.x\.\$\w+ is ambiguous between \$defs\.a and \$defs\.b"):
        grammar_of(schema, arguments=arguments)


@pytest.mark.parametrize(("text", "is_violation"), [("[1, 1", False), ("1", False), ("[1, 1]<|end|>", True)])
def test_a_cut_text_is_validated_only_if_its_value_is_whole(text, is_violation):
    assert (find_violation(json.dumps(SET), text, is_cut=True) is not None) == is_violation


@pytest.mark.system
async def test_a_validation_that_takes_too_long_costs_only_its_own_text(monkeypatch):
    depth = 60
    twice = {str(level): {"allOf": [{"$ref": f"#/$defs/{level + 1}"}] * 2} for level in range(depth)}
    endless = SchemaCheck("s", False, json.dumps({"$ref": "#/$defs/0", "$defs": twice | {str(depth): WHOLE}}))
    validator = SchemaValidator()
    with monkeypatch.context() as patch:
        patch.setattr(schema_validator, "CPU_SECONDS", 0.2)
        assert await validator.find_violation(endless, "1") == "validating it takes more than 0.2 s"
    check = SchemaCheck("s", False, json.dumps({"properties": {"a": {"items": SET}}}))
    assert (
        await validator.find_violation(check, '{"a": [[1, 1]]}') == "the value at a[0] breaks the keyword `uniqueItems`"
    )

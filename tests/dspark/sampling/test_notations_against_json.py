"""A notation that replaces calls in JSON takes the same schemas as JSON, and enforces as much of them.

Releases up to 0.8.0 wrote JSON for every model whose format of tool calls is now derived from its template.
"""

import json
import random

import jsonschema
import pytest

from dspark.sampling.grammar import GrammarError
from tests.dspark.sampling.notation_calls import accepts, compiled, read, written
from tests.dspark.sampling.notation_vocabulary import TAGS, TAGS_WITH_TOKENS

TEXT = {"type": "string"}
WHOLE = {"type": "integer"}
NOTATIONS = {"python": "python", **TAGS, "tokens": TAGS_WITH_TOKENS}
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


def assert_calls_fit(document, notation, draw, call_count):
    schema, grammar = compiled(document, NOTATIONS[notation], replaces_json=True)
    validator = jsonschema.Draft202012Validator(document, format_checker=jsonschema.FormatChecker(["date", "ipv4"]))
    for _ in range(call_count):
        text = written(grammar, draw)
        [arguments] = {read(schema, text, width) for width in (1, 9999)}
        assert list(validator.iter_errors(json.loads(arguments))) == [], (document, text)


@pytest.mark.expensive_except("one pattern-*", "*-python", "*-xml")
@pytest.mark.parametrize("notation", NOTATIONS)
@pytest.mark.parametrize("rules", KEY_RULES)
def test_rules_on_keys_hold(rules, notation):
    assert_calls_fit(KEY_RULES[rules] | {"minProperties": 1}, notation, random.Random(0), call_count=10)


def test_a_python_call_quotes_the_keys_that_a_rule_restricts():
    document = {"properties": {"title": TEXT}, "patternProperties": {"^n_": WHOLE, "^app:": {"type": "boolean"}}}
    schema, grammar = compiled(document, "python", replaces_json=True)
    call = """(title='a', "n_rows"=3, "app:open"=True)"""
    assert accepts(grammar, call)
    assert json.loads(read(schema, call, 5)) == {"title": "a", "n_rows": 3, "app:open": True}
    assert not accepts(grammar, '("n_rows"=True)')
    assert not accepts(grammar, "(other=3)")


NAMES = ["a", "b", "1", "a b", "a>b", "a>\nb", 'a"b', "a=b", "a</arg_key>", "", "arguments", "\u540d"]
KEY_PATTERNS = ["^a", "^.?b$", "^[a-c]{1,2}$", "^x_[0-9]$", "^.$", "^<x>$", "^a=b$", "(?i)^ab$", "^(?!a)", "^(a$|b$)"]
STRING_PATTERNS = ["^[0-9]{2}$", "^[a-z]{4}$", "^([0-9a-f]{2})+$", "(?i)^ab$", "^(a$|b$)", "^(?!a)", "^</k>$", "^]]>$"]
LISTED_STRINGS = ["a", "1", "true", "None", "[]", "[a", "{", "", " a\n", "a</k>", "\n</parameter>", "<![CDATA[a]]>"]
PLAIN_VALUES = [
    True,
    False,
    TEXT,
    TEXT | {"maxLength": 2},
    TEXT | {"format": "ipv4", "maxLength": 8},
    WHOLE,
    WHOLE | {"minimum": 100, "maximum": 199},
    WHOLE | {"multipleOf": 7},
    {"type": "boolean"},
    {"type": "null"},
    {"type": "array", "items": WHOLE, "minItems": 1, "maxItems": 1},
    {"type": "object", "properties": {"q": TEXT}, "required": ["q"]},
    {"type": ["string", "integer", "boolean", "null", "array", "object"], "maxItems": 0, "maxProperties": 0},
]


def draw_value(draw, may_be_union=True):
    kind = draw.choice(["plain", "plain", "pattern", "enum", *(["union"] if may_be_union else [])])
    if kind == "pattern":
        return TEXT | {"pattern": draw.choice(STRING_PATTERNS)} | draw.choice([{}, {"maxLength": 5}])
    if kind == "enum":
        return {"enum": draw.sample([*LISTED_STRINGS, 1, None], draw.randint(1, 2))}
    if kind == "union":
        return {"anyOf": [draw_value(draw, may_be_union=False) for _ in range(2)]}
    return draw.choice(PLAIN_VALUES)


def draw_object(draw):
    names = draw.sample(NAMES[:2] if draw.random() < 0.8 else NAMES, draw.randint(0, 2))
    form = {"properties": {name: draw_value(draw) for name in names}, "required": names[:1], "maxProperties": 2}
    if draw.random() < 0.3:
        form["additionalProperties"] = draw_value(draw)
    if draw.random() < 0.2:
        form["patternProperties"] = {pattern: draw_value(draw) for pattern in draw.sample(KEY_PATTERNS, 2)}
    if not names and draw.random() < 0.3:
        form["propertyNames"] = {"pattern": draw.choice(KEY_PATTERNS)}
    return form


def unenforced_keywords(document, notation, strict):
    """Return the keywords that a grammar does not enforce, or None if the schema is refused."""
    try:
        return set(compiled(document, notation, strict, replaces_json=notation != "json")[1].gaps.unenforced)
    except GrammarError:
        return None


def check_random_schema(seed, notation):
    """Compare a notation with JSON on one random schema. Return whether that is enforced whole, and so was called."""
    draw = random.Random(seed)
    document = draw_object(draw) if draw.random() < 0.6 else {"anyOf": [draw_object(draw), draw_object(draw)]}
    for strict in (False, True):
        in_json = unenforced_keywords(document, "json", strict)
        in_notation = unenforced_keywords(document, NOTATIONS[notation], strict)
        assert in_json is None or (in_notation is not None and in_notation <= in_json), document
    is_enforced = in_json == set()
    if is_enforced:
        assert_calls_fit(document, notation, draw, call_count=3)
    return is_enforced


@pytest.mark.expensive_except("xml")
@pytest.mark.parametrize("notation", NOTATIONS)
def test_random_schemas_are_enforced_as_in_json(notation):
    called_seeds = [seed for seed in range(80) if check_random_schema(seed, notation)]
    assert len(called_seeds) >= 40

"""Arguments as nested elements, whose tags all have one prefix. The template is in the manner of MiniMax-M3's."""

import random

import pytest

from dspark_spark.http import EndpointSettings
from tests.spark.chat.built_templates import NAME, template
from tests.spark.chat.round_trip import Judge
from tests.spark.chat.scripted import Model, from_chat
from tests.spark.http.conftest import running_endpoint

PREFIX = "]<]it[>["
TEMPLATE = (
    "{% macro xml(v) %}{% if v is mapping %}{% for k, one in v.items() %}@<{{ k }}>{{ xml(one) }}@</{{ k }}>"
    "{% endfor %}{% elif v is string %}{{ v }}{% elif v is iterable %}{% for one in v %}@<li>{{ xml(one) }}@</li>"
    "{% endfor %}{% else %}{{ v | tojson }}{% endif %}{% endmacro %}"
    + template(
        f'@<use name="{NAME}">{{{{ xml(c.function.arguments) }}}}@</use>',
        ("<hm>", "</hm>"),
        around=("@<calls>\n", "\n", "\n@</calls>"),
    )
).replace("@", PREFIX)
TEXTS = ["", "12", "true", "[1]", '{"a"', "a\n\\é", "</k0>", "<li>x</li>", PREFIX[:-1], "]"]


@pytest.fixture(scope="module", params=["special token", "ordinary token", "letters"])
def model(request):
    tokens = [[PREFIX] * (request.param == kind) for kind in ("special token", "ordinary token")]
    judge = Judge([], False, *tokens)
    with running_endpoint(EndpointSettings(), None, judge.tokenizer(TEMPLATE), judge.compiler) as endpoint:
        yield Model(endpoint)


def elements(value):
    if isinstance(value, dict | list):
        pairs = value.items() if isinstance(value, dict) else (("li", item) for item in value)
        return "".join(f"{PREFIX}<{key}>{elements(item)}{PREFIX}</{key}>" for key, item in pairs)
    return value if isinstance(value, str) else {"None": "null"}.get(str(value), str(value).lower())


def called(*calls):
    made = "".join(f'{PREFIX}<use name="f">{elements(arguments)}{PREFIX}</use>\n' for arguments in calls)
    return f"{PREFIX}<calls>\n{made}{PREFIX}</calls></s>"


def tools_of(properties, **keywords):
    parameters = {"type": "object", "properties": properties} | keywords
    return [{"type": "function", "function": {"name": "f", "parameters": parameters}}]


def draw_value(draw, depth):
    """Return a schema, and a value that fits it."""
    kind = draw.choice(["string", "string", "integer", "number", "boolean", *["array", "object"] * depth])
    if kind == "array":
        schema, item = draw_value(draw, depth - 1)
        return {"type": kind, "items": schema}, [item] * draw.randrange(3)
    if kind == "object":
        members = {key: draw_value(draw, depth - 1) for key in draw.sample(["k0", "li", "a b"], draw.randrange(1, 4))}
        schema = {"type": kind, "properties": {key: schema for key, (schema, _) in members.items()}}
        return schema, {key: value for key, (_, value) in members.items() if draw.random() < 0.8}
    return {"type": kind}, draw.choice({"string": TEXTS, "integer": [-3, 0], "number": [1.5], "boolean": [True]}[kind])


def test_any_value_arrives_as_meant_however_it_is_cut(model):
    draw = random.Random(0)
    for _ in range(6):
        drawn = {f"p{index}": draw_value(draw, 2) for index in range(5)}
        arguments = {key: value for key, (_, value) in drawn.items()}
        tools = tools_of({key: schema for key, (schema, _) in drawn.items()})
        text = f"<hm>So.</hm>Wait.{called(arguments, {})}"
        for stream, width in ((False, 999), (True, draw.randrange(1, 5))):
            model.says(text, width)
            assert from_chat(model, stream, tools=tools) == ("So.", "Wait.", [("f", arguments), ("f", {})])
        assert model.allows(text)


def test_the_grammar_holds_each_element_to_its_schema(model):
    properties = {
        "n": {"type": "integer", "minimum": 3},
        "set": {"type": "array", "items": {"enum": ["a", 1]}, "uniqueItems": True, "minItems": 1},
        "either": {"anyOf": [{"type": "string"}, {"type": "object", "additionalProperties": {"type": "integer"}}]},
        "half": {"type": ["number", "null"], "multipleOf": 0.5},
        "any": {},
    }
    right = [{"set": [1, "a"]}, {"either": "7"}, {"either": {"x": 7}}, {"half": 1.5}, {"half": None}]
    right.append({"any": {"a": [1, "b"]}})
    for arguments in right:
        model.says(text := called({"n": 3} | arguments), 2)
        assert from_chat(model, True, tools=tools_of(properties, required=["n"]))[2] == [("f", {"n": 3} | arguments)]
        assert model.allows(text)
    wrong = [{"n": 2}, {"n": "x"}, {"set": []}, {"set": [1, 1]}, {"either": {"x": "y"}}, {"half": 0.2}]
    texts = [*(called({"n": 3} | arguments) for arguments in wrong), called({}), called({"n": 3}).replace("/n>", "/m>")]
    assert not any(map(model.allows, texts))

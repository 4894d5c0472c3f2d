"""The model sees all of a tool's schema, also through a template that knows only some keywords."""

import copy
import json
from enum import Enum

import pydantic
import pytest

from dspark_spark.chat.tools.schema_rendering import rewrite_schema
from dspark_spark.chat.tools.selection import ToolDefinition
from dspark_spark.chat.tools.template_adapter import probe_template
from tests.spark.chat.families import TEMPLATES, tokenizer_of
from tests.spark.http.answers import USER

HIDES = (
    "{% macro kind(s) %}{% if s.type == 'string' and s.enum %}{{ s.enum | join('|') }}{% elif s.properties %}"
    "({% for k, v in s.properties | items %}{{ k }}: {{ kind(v) }},{% endfor %})"
    "{% else %}{{ s.type or 'any' }}{% endif %}"
    "{{ '?' if s.nullable }}{% endmacro %}"
    "{% for t in tools or () %}{{ t.function.name }} {{ t.function.description }}\n"
    "{% for k, v in t.function.parameters.properties | items %}{{ k }}: {{ kind(v) }} {{ v.description }};{% endfor %}"
    "{% endfor %}" + TEMPLATES["glm"].replace("{{ tools | tojson }}", "")
)


class Speed(Enum):
    SLOW = "slow"
    FAST = "fast"


class Address(pydantic.BaseModel):
    postcode: str


class Parcel(pydantic.BaseModel):
    grams: int = pydantic.Field(le=31500, description="Without the box.")
    parts: list[Parcel]


class Shipment(pydantic.BaseModel):
    to: Address = pydantic.Field(description="Where to.")
    back: Address | None = None
    speed: Speed | None = None


class Load(pydantic.BaseModel):
    parcels: list[Parcel]


def prompt_of(model, route, schema):
    function = {"name": "ship", "parameters": schema}
    body = {
        "chat/completions": {"messages": USER, "tools": [{"function": function}]},
        "responses": {"input": "hi", "tools": [{"type": "function"} | function]},
        "messages": {"messages": USER, "max_tokens": 9, "tools": [{"name": "ship", "input_schema": schema}]},
    }
    model.says("</think></s>")
    model.post(f"/v1/{route}", body[route])
    return model.prompt


@pytest.mark.parametrize("route", ["chat/completions", "responses", "messages"])
def test_references_and_optional_values_are_written_out(model_of, route):
    prompt = prompt_of(model_of(HIDES), route, Shipment.model_json_schema())
    assert prompt.startswith("ship \nto: (postcode: string,) Where to.;back: (postcode: string,)? ;speed: slow|fast? ;")


def test_what_is_still_hidden_follows_the_description(model_of):
    prompt = prompt_of(model_of(HIDES), "responses", Load.model_json_schema())
    details = json.loads(prompt.partition("JSON Schema: ")[2].partition("\n")[0])
    parcel = details["properties"]["parcels"]["items"]["properties"]
    assert (parcel["grams"]["maximum"], parcel["grams"]["description"]) == (31500, "Without the box.")
    assert (parcel["parts"]["items"], list(details["$defs"])) == ({"$ref": "#/$defs/Parcel"}, ["Parcel"])


def test_a_template_that_prints_json_gets_the_schema_as_it_is(model_of):
    schema = Shipment.model_json_schema()
    assert json.dumps(schema) in prompt_of(model_of("glm"), "messages", schema)


@pytest.fixture(scope="module")
def hidden():
    return probe_template(tokenizer_of(HIDES)).hidden


def test_references_that_double_at_each_level_stay_bounded(hidden):
    levels = {f"l{n}": {"properties": {key: {"$ref": f"#/$defs/l{n + 1}"} for key in "abc"}} for n in range(40)}
    schema = {"$ref": "#/$defs/l0", "$defs": levels}
    shown = rewrite_schema(ToolDefinition("f", "", schema), hidden)
    assert len(json.dumps(shown.parameters) + shown.description) < 30 * len(json.dumps(schema))
    assert "l39" in shown.description


@pytest.mark.parametrize("value", [None, True, 1, "#/x/9", [], [True], [{}], ["null"], {}, {"type": []}, {"a": []}])
def test_a_malformed_schema_is_passed_on_and_left_unchanged(hidden, value):
    for key in ("$ref", "anyOf", "oneOf", "allOf", "type", "enum", "const", "items", "properties", "required"):
        schema = {"properties": {"x": {key: value}, "y": value}, key: value, "title": "t"}
        before = copy.deepcopy(schema)
        assert rewrite_schema(ToolDefinition("f", "", schema), hidden).parameters["title"] == "t"
        assert schema == before


FRAGILE = (
    "{% macro endless() %}{{ endless() }}{% endmacro %}"
    "{% for t in tools or () %}{{ t.function.name }} {{ t.function.description }}\n"
    "{% for k, v in t.function.parameters.properties.items() %}{{ k }}: {{ v.type }}"
    "{{ ' = ' + v.default if v.default is defined }}{{ endless() if v.type == ['integer', 'string'] }};{% endfor %}"
    "{% endfor %}" + TEMPLATES["glm"].replace("{{ tools | tojson }}", "")
)
"""It fails as published ones do: Seed-OSS's without `properties`, Apertus's on a default, and Hermes's on two types."""


@pytest.mark.parametrize(
    ("schema", "is_in_description"),
    [
        ({"type": "object"}, False),
        ({"type": "object", "properties": {"n": {"enum": [1, 2], "default": 1}}}, True),
        ({"type": "object", "properties": {"n": {"type": ["integer", "string"]}}}, True),
    ],
)
def test_a_schema_on_which_the_template_fails_still_reaches_the_prompt(model_of, schema, is_in_description):
    model = model_of(FRAGILE)
    functions = [{"name": "ship", "parameters": schema}, {"name": "plain", "parameters": Address.model_json_schema()}]
    model.says("</think></s>")
    model.post("/v1/chat/completions", {"messages": USER, "tools": [{"function": one} for one in functions]})
    prompt = model.prompt
    assert prompt.startswith("ship ")
    assert "\npostcode: string;" in prompt
    assert (json.dumps(schema, separators=(",", ":")) in prompt) == is_in_description

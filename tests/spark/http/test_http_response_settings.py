"""A response has the fields that Open Responses requires, with the request's values."""

import json

import pytest

DEFAULTS = {
    "presence_penalty": 0,
    "frequency_penalty": 0,
    "top_logprobs": 0,
    "reasoning": None,
    "max_tool_calls": None,
    "background": False,
    "service_tier": "default",
    "safety_identifier": None,
    "prompt_cache_key": None,
}


def test_each_response_of_a_stream_has_the_defaults(endpoint):
    lines = endpoint.post("/v1/responses", {"input": "hi", "stream": True, "prompt_cache_key": 7}).text.splitlines()
    events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]
    responses = [event["response"] for event in events if "response" in event]
    for response in responses:
        assert {name: response[name] for name in DEFAULTS} == DEFAULTS
    assert responses[0]["completed_at"] is None
    assert responses[-1]["completed_at"] >= responses[-1]["created_at"]


def test_a_response_repeats_the_settings(endpoint):
    settings = {"presence_penalty": 0.5, "frequency_penalty": 1, "top_logprobs": 2}
    settings |= {"safety_identifier": "someone", "prompt_cache_key": "key"}
    body = {"input": "hi", "reasoning": {"effort": "low"}, "max_output_tokens": 1}
    response = endpoint.post("/v1/responses", body | settings).json()
    assert {name: response[name] for name in settings} == settings
    assert response["reasoning"] == {"effort": "low", "summary": None}
    assert (response["status"], response["completed_at"]) == ("incomplete", None)


@pytest.mark.parametrize(("asked", "repeated"), [("minimal", "low"), ("max", "xhigh"), ("off", "none"), ("odd", None)])
def test_a_repeated_effort_is_one_of_the_specification(endpoint, asked, repeated):
    body = {"input": "hi", "reasoning": {"effort": asked}, "max_output_tokens": 1}
    assert endpoint.post("/v1/responses", body).json()["reasoning"]["effort"] == repeated


def test_tools_and_formats_get_the_keys_that_the_request_left_out(endpoint):
    endpoint.engine.max_context = 2000
    tool = {"type": "function", "name": "f"}
    choice = {"type": "allowed_tools", "tools": [tool]}
    answer_format = {"type": "json_schema", "name": "answer", "schema": {"type": "object"}}
    body = {"input": "hi", "tools": [tool], "tool_choice": choice, "text": {"format": answer_format}}
    response = endpoint.post("/v1/responses", body).json()
    assert response["tools"] == [tool | {"description": None, "parameters": None, "strict": False}]
    assert response["tool_choice"] == choice | {"mode": "auto"}
    assert response["text"]["format"] == answer_format | {"description": None, "strict": False}

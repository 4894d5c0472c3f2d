"""An answer or a call that breaks its schema is an error on every API, streamed or not."""

import json

import pytest

from dspark.sampling.schema_validator import SchemaValidator
from dspark_spark.chat.output_parser import OutputSpec
from dspark_spark.engine.api import Delta, SchemaCheck
from dspark_spark.http.answer_checks import AnswerChecks, ChoiceChecker
from dspark_spark.requests.errors import ApiError
from tests.spark.http.answers import IGNORED, QUESTIONS, call, rounds

SCHEMA = {"type": "object", "properties": {"ids": {"type": "array", "uniqueItems": True}}}
FORMAT = {"type": "json_schema", "name": "ids", "schema": SCHEMA, "strict": True}
ANSWER_FIELDS = {
    "completions": {"guided_json": json.dumps(SCHEMA)},
    "chat/completions": {"response_format": {"type": "json_schema", "json_schema": {"schema": SCHEMA}}},
    "responses": {"text": {"format": FORMAT}},
    "messages": {"output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}},
}
TOOLS = {
    "chat/completions": [{"function": {"name": "other"}}, {"function": {"name": "pick", "parameters": SCHEMA}}],
    "responses": [{"type": "function", "name": "other"}, {"type": "function", "name": "pick", "parameters": SCHEMA}],
    "messages": [{"name": "other", "input_schema": {}}, {"name": "pick", "input_schema": SCHEMA}],
}
VIOLATION = "the value at ids breaks the keyword `uniqueItems`"
ENDS_OF_CALLS = ('"finish_reason":"tool_calls"', "response.function_call_arguments.done", "content_block_stop")


def ask(endpoint, route, output, **fields):
    endpoint.engine.max_context = 4000
    endpoint.engine.script = rounds(output)
    limit = {} if route == "responses" else {"max_tokens": 500}
    return endpoint.post(f"/v1/{route}", QUESTIONS[route] | limit | fields)


def check_failure(answer, stream):
    assert VIOLATION in answer.text
    assert answer.status_code == 400 or stream


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("route", ANSWER_FIELDS)
def test_an_answer_must_fit_its_schema(endpoint, route, stream):
    fields = ANSWER_FIELDS[route] | {"stream": stream}
    valid = ask(endpoint, route, '{"ids": [7, 8]}', **fields)
    assert (valid.status_code, "does not fit" in valid.text, valid.headers.get(IGNORED)) == (200, False, None)
    check_failure(ask(endpoint, route, '{"ids": [7, 7]}', **fields), stream)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("route", TOOLS)
def test_a_call_must_fit_its_schema_before_a_client_sees_its_end(endpoint, route, stream):
    fields = {"tools": TOOLS[route], "stream": stream}
    valid = ask(endpoint, route, f"{call('other')}\n{call('pick', ids=[7, 8])}", **fields)
    assert (valid.status_code, "does not fit" in valid.text) == (200, False)
    assert not stream or any(end in valid.text for end in ENDS_OF_CALLS)
    invalid = ask(endpoint, route, f"{call('pick', ids=[7, 7])}\n{call('other')}", **fields)
    check_failure(invalid, stream)
    assert not any(end in invalid.text for end in ENDS_OF_CALLS)


def test_the_error_names_the_schema_and_counts_as_an_error(endpoint):
    series = 'dspark:request_success_total{finished_reason="error"}'
    errors_before = endpoint.sample(series)
    answer = ask(endpoint, "chat/completions", call("pick", ids=[7, 7]), tools=TOOLS["chat/completions"])
    error = answer.json()["error"]
    assert (error["code"], error["param"]) == ("schema_violation", "tools[1].function.parameters")
    assert endpoint.sample(series) == errors_before + 1


def test_a_call_in_place_of_an_answer_need_not_fit_the_answers_schema(endpoint):
    fields = ANSWER_FIELDS["chat/completions"] | {"tools": TOOLS["chat/completions"]}
    assert ask(endpoint, "chat/completions", call("other"), **fields).status_code == 200
    check_failure(ask(endpoint, "chat/completions", '{"ids": [7, 7]}', **fields), stream=False)


@pytest.mark.parametrize(("limit", "reason"), [({"max_tokens": 13}, "length"), ({"stop": "]"}, "stop")])
def test_an_answer_that_is_cut_short_is_no_error(endpoint, limit, reason):
    answer = ask(endpoint, "completions", '{"ids": [7, 7]}', guided_json=SCHEMA, **limit)
    assert answer.json()["choices"][0]["finish_reason"] == reason


async def test_a_moved_stream_is_validated_with_its_text_from_the_earlier_replica():
    checks = AnswerChecks(SchemaValidator(), [SchemaCheck("s", False, json.dumps(SCHEMA))], OutputSpec())
    checker = ChoiceChecker(checks, earlier=Delta('{"ids": [7, '))
    with pytest.raises(ApiError, match=VIOLATION):
        await checker.check(Delta("7]}", finish_reason="stop"))

"""/v1/messages as Anthropic's client reads it, with its own validation switched on."""

import anthropic
import pytest

from dspark.startup.settings import HttpOptions
from dspark_spark.engine.api import Delta, EngineUnavailableError
from dspark_spark.http import EndpointSettings
from tests.spark.http.answers import CITY, IGNORED, USER, allows, call, last_prompt, rounds

TOOLS = [{"name": "weather", "input_schema": CITY, "cache_control": {"type": "ephemeral"}}]
CALLS = "Wait.\n" + call("weather", city="Köln") + "\n" + call("weather", city="Oslo")


def client_of(endpoint, key="x"):
    endpoint.engine.max_context = 2000
    direct = anthropic.DefaultHttpxClient(trust_env=False)
    return anthropic.Anthropic(
        base_url=endpoint.url, api_key=key, max_retries=0, http_client=direct, _strict_response_validation=True
    )


@pytest.fixture
def client(endpoint):
    with client_of(endpoint) as client:
        yield client


def ask(client, stream=False, **fields):
    fields = {"model": "toy", "max_tokens": 500, "messages": USER} | fields
    if not stream:
        return client.messages.create(**fields)
    with client.messages.stream(**fields) as events:
        return events.get_final_message()


@pytest.mark.parametrize("stream", [False, True])
def test_a_round_trip_with_tools(endpoint, client, stream):
    endpoint.engine.script = rounds(CALLS)
    message = ask(client, stream, tools=TOOLS)
    text, *calls = message.content
    assert (text.text, message.stop_reason) == ("Wait.", "tool_use")
    assert [(one.name, one.input) for one in calls] == [("weather", {"city": "Köln"}), ("weather", {"city": "Oslo"})]
    results = [
        {"type": "tool_result", "tool_use_id": calls[0].id, "content": [{"type": "text", "text": "rain"}]},
        {"type": "tool_result", "tool_use_id": calls[1].id, "content": "down", "is_error": True},
        {"type": "text", "text": "And?"},
    ]
    history = [*USER, {"role": "assistant", "content": message.content}, {"role": "user", "content": results}]
    fields = {"system": [{"type": "text", "text": "Be"}], "messages": history, "tools": TOOLS}
    usage = ask(client, stream, **fields).usage
    assert last_prompt(endpoint).startswith("<system>Be\n")
    assert f"{CALLS}<user>The function returned: rain\nThe function returned: Error: down\nAnd?" in last_prompt(
        endpoint
    )
    assert client.messages.count_tokens(model="toy", **fields).input_tokens == usage.input_tokens > 0
    assert usage.output_tokens == len(CALLS.encode()) + 1


def test_the_events_of_a_stream(endpoint, client):
    endpoint.engine.script = rounds(CALLS, 999)
    events = client.messages.create(model="toy", max_tokens=500, messages=USER, tools=TOOLS, stream=True)
    block = ["content_block_start", "content_block_delta", "content_block_stop"]
    assert [one.type for one in events] == ["message_start", *block * 3, "message_delta", "message_stop"]


@pytest.mark.parametrize("stream", [False, True])
def test_how_a_message_ends(endpoint, client, stream):
    ends = [ask(client, stream, **fields) for fields in ({}, {"max_tokens": 1}, {"stop_sequences": ["o"]})]
    assert [([block.text for block in one.content], one.stop_reason, one.stop_sequence) for one in ends] == [
        (["ok"], "end_turn", None),
        (["o"], "max_tokens", None),
        ([], "stop_sequence", "o"),
    ]
    endpoint.engine.script = rounds(CALLS)
    cut = ask(client, stream, tools=TOOLS, max_tokens=CALLS.index("öln"))
    assert (cut.stop_reason, cut.content[1].name) == ("max_tokens", "weather")
    endpoint.engine.script = [Delta("a", (97,), finish_reason="stop", cached_tokens=4)]
    usage = ask(client, stream).usage
    assert (usage.cache_read_input_tokens, usage.input_tokens) == (4, len(last_prompt(endpoint)) - 4)


def test_choices_formats_and_a_begun_answer(endpoint, client):
    one = call("weather")
    for choice, allowed in (
        ({"type": "auto"}, [True, True, False]),
        ({"type": "any", "disable_parallel_tool_use": False}, [False, True, True]),
        ({"type": "tool", "name": "weather"}, [False, True, False]),
    ):
        ask(client, tools=TOOLS, tool_choice=choice)
        assert [allows(endpoint, text) for text in ("words", one, f"{one}\n{one}")] == allowed
    ask(client, output_config={"format": {"type": "json_schema", "schema": CITY}})
    assert [allows(endpoint, text) for text in ('{"city": ""}', "words")] == [True, False]
    ask(client, messages=[*USER, *USER, {"role": "assistant", "content": "Well"}])
    assert last_prompt(endpoint) == "<user>hi\nhi<assistant>Well"


def test_what_cannot_be_had_is_named(endpoint, client):
    endpoint.engine.max_context = 2000
    tools = [{"type": "web_search_20250305", "name": "web_search"}, {"name": "read", "input_schema": {}}]
    fields = {"tools": tools, "thinking": {"type": "adaptive"}}
    answer = client.beta.messages.with_raw_response.create(model="toy", max_tokens=9, messages=USER, **fields)
    assert answer.headers[IGNORED] == "tools[0], thinking"


def test_errors_have_the_shape_of_this_api(endpoint, client):
    image = [{"role": "user", "content": [{"type": "image", "source": {}}]}]
    for fields, status, kind in (({"messages": image}, 400, "invalid_request"), ({"model": "x"}, 404, "not_found")):
        with pytest.raises(anthropic.APIStatusError) as caught:
            ask(client, **fields)
        body = caught.value.body
        assert (caught.value.status_code, body["type"], body["error"]["type"]) == (status, "error", f"{kind}_error")
        assert caught.value.request_id
    assert endpoint.post("/v1/messages", {"messages": USER}).json()["error"]["param"] == "max_tokens"
    endpoint.engine.script = [EngineUnavailableError()]
    with pytest.raises(anthropic.APIStatusError, match="overloaded_error"):
        ask(client)
    endpoint.engine.script = [b"a", Delta(finish_reason="error", error="NaN")]
    with pytest.raises(anthropic.APIStatusError, match="NaN"):
        ask(client, stream=True)


def test_the_key_comes_as_x_api_key(serve_with, tmp_path):
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text("secret-key\n")
    with serve_with(EndpointSettings(HttpOptions(api_key_file=tmp_path / "keys"))) as endpoint:
        sent = [endpoint.get("/v1/models", headers={"x-api-key": key}) for key in ("secret-key", "other", "")]
        assert [answer.status_code for answer in sent] == [200, 401, 401]
        with client_of(endpoint, "secret-key") as client:
            assert ask(client).content[0].text == "ok"
        with (
            client_of(endpoint, "other") as client,
            pytest.raises(anthropic.AuthenticationError, match="authentication_e"),
        ):
            ask(client)

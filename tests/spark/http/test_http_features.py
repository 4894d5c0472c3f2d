"""Tools, responses, logprobs and choices as the official client reads them, with its own validation switched on."""

import json
import logging
import re
import threading

import openai
import pytest
from pydantic import BaseModel

from dspark.startup.settings import HttpOptions
from dspark_spark.engine.api import Delta, TokenLogprob
from dspark_spark.http import EndpointSettings
from tests.spark.http.answers import CITY, END, USER, last_prompt, rounds

FUNCTION = {"type": "function", "name": "weather", "parameters": CITY}
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": CITY}}]
ARGUMENTS = ['{"city": "Köln"}', '{"city": "Oslo"}']
CALLS = "Wait." + "".join(f'\n<tool_call>\n{{"name": "weather", "arguments": {a}}}\n</tool_call>' for a in ARGUMENTS)


class Place(BaseModel):
    city: str


@pytest.fixture
def client(endpoint):
    endpoint.engine.max_context = 2000
    url = f"{endpoint.url}/v1"
    return openai.OpenAI(base_url=url, api_key="x", http_client=endpoint.http, _strict_response_validation=True)


def chat(client, stream, **fields):
    if not stream:
        return client.chat.completions.create(model="toy", messages=USER, **fields).choices[0]
    with client.chat.completions.stream(model="toy", messages=USER, **fields) as events:
        return events.get_final_completion().choices[0]


@pytest.mark.parametrize(("stream", "width"), [(False, 5), (True, 5), (True, 999)])
def test_a_round_trip_with_tools(endpoint, client, stream, width):
    endpoint.engine.script = rounds(CALLS, width)
    choice = chat(client, stream, tools=TOOLS)
    calls = choice.message.tool_calls
    assert (choice.message.content, choice.finish_reason) == ("Wait.", "tool_calls")
    assert [(one.function.name, one.function.arguments) for one in calls] == [("weather", a) for a in ARGUMENTS]
    assert calls[0].id != calls[1].id
    results = [{"role": "tool", "tool_call_id": call.id, "content": "rain"} for call in calls]
    client.chat.completions.create(model="toy", messages=[*USER, choice.message, *results], tools=TOOLS)
    assert f"<assistant>{CALLS}<user>The function returned: rain" in last_prompt(endpoint)


def test_calls_that_are_cut_off_or_not_asked_for(endpoint, client):
    endpoint.engine.script = rounds(CALLS.removeprefix("Wait."))
    cut = chat(client, False, tools=TOOLS, max_tokens=50)
    assert (cut.finish_reason, cut.message.content) == ("length", None)
    assert chat(client, False, tools=TOOLS, stop="Köln").finish_reason == "stop"
    assert chat(client, False, tools=TOOLS, tool_choice="none").message.tool_calls is None
    endpoint.engine.script = rounds(text := '{"a": "<tool_call>"}')
    assert chat(client, False, tools=TOOLS, response_format={"type": "json_object"}).message.content == text


def test_events_of_a_response(endpoint, client):
    endpoint.engine.script = rounds(CALLS, 999)
    events = list(client.responses.create(model="toy", input="hi", tools=[FUNCTION], store=False, stream=True))
    text = "content_part.added output_text.delta output_text.done content_part.done"
    call = "function_call_arguments.delta function_call_arguments.done"
    items = " ".join(f"output_item.added {inner} output_item.done" for inner in (text, call, call))
    assert " ".join(one.type.removeprefix("response.") for one in events) == f"created in_progress {items} completed"
    assert [one.sequence_number for one in events] == list(range(len(events)))
    assert [one.delta for one in events if one.type.endswith("delta")] == ["Wait.", *ARGUMENTS]
    output = events[-1].response.output
    assert [one.item for one in events if one.type.endswith("item.done")] == output
    result = {"type": "function_call_output", "call_id": output[1].call_id, "output": "rain"}
    whole = client.responses.create(model="toy", instructions="Be", input=[*USER, *output, result], tools=[FUNCTION])
    assert last_prompt(endpoint).startswith("<system>Be\n")
    assert f"<assistant>{CALLS}<user>The function returned: rain" in last_prompt(endpoint)
    assert [whole.output_text, *(one.arguments for one in whole.output[1:])] == ["Wait.", *ARGUMENTS]


def test_responses_that_are_cut_empty_or_fail(endpoint, client):
    cut = client.responses.create(model="toy", input="hi", max_output_tokens=1)
    assert (cut.output_text, cut.status, cut.incomplete_details.reason) == ("o", "incomplete", "max_output_tokens")
    endpoint.engine.script = [END]
    assert client.responses.create(model="toy", input="hi").output[0].content[0].text == ""
    endpoint.engine.script = [b"a", Delta(finish_reason="error", error="NaN")]
    *_, last = client.responses.create(model="toy", input="hi", stream=True)
    assert (last.type, last.response.error.message) == ("response.failed", "NaN")


def test_parsing_into_a_model_class(endpoint, client):
    endpoint.engine.script = rounds(ARGUMENTS[0])
    assert chat(client, True, response_format=Place).message.parsed == Place(city="Köln")
    with client.responses.stream(model="toy", input="hi", text_format=Place) as events:
        assert events.get_final_response().output_parsed == Place(city="Köln")
    assert [one.params.grammar.allowed().nonzero()[0].tolist() for one in endpoint.engine.requests] == [[ord("{")]] * 2


def scored(text, *ids, **more):
    entries = tuple(TokenLogprob(token, -2.0, 2, ((65, -1.0),)) for token in ids)
    return Delta(text, ids, logprobs=entries, **more)


def test_logprobs_of_a_character_that_spans_rounds(endpoint, client):
    first = scored("a", 97, prompt_logprobs=scored("", *b"hi").logprobs)
    endpoint.engine.script = [first, scored("", 0xC3), scored("é", 0xA9), scored("", 257, finish_reason="stop")]
    names = ["a", "bytes:\\xc3", "bytes:\\xa9", "</s>"]
    chunks = client.chat.completions.create(model="toy", messages=USER, logprobs=True, top_logprobs=1, stream=True)
    for entries in (
        [entry for chunk in chunks for entry in chunk.choices[0].logprobs.content],
        chat(client, False, logprobs=True, top_logprobs=1).logprobs.content,
        client.responses.create(model="toy", input="hi", top_logprobs=1).output[0].content[0].logprobs,
    ):
        assert [(one.token, one.logprob, one.top_logprobs[0].token) for one in entries] == [(n, -2, "A") for n in names]
        assert b"".join(bytes(one.bytes) for one in entries).decode() == "aé"
    [choice] = endpoint.complete(echo=True, logprobs=1, prompt_logprobs=0).json()["choices"]
    assert choice["text"] == "hiaé"
    assert choice["logprobs"]["tokens"] == ["<s>", "h", "i", *names]
    assert choice["logprobs"]["text_offset"] == [0, 0, 1, 2, 3, 3, 4]
    assert choice["logprobs"]["top_logprobs"][:2] == [None, {"A": -1, "h": -2}]
    assert choice["prompt_logprobs"][:2] == [None, {"104": {"logprob": -2, "rank": 2, "decoded_token": "h"}}]
    assert "token_id:97" in endpoint.complete(logprobs=0, return_tokens_as_token_ids=True).text


def test_a_prompt_counts_once_for_all_its_choices(endpoint):
    endpoint.engine.script = [Delta("a", (97,), finish_reason="stop", cached_tokens=1)]
    answer = endpoint.complete(prompt=[[1, 2], [3, 4]], n=2, priority=-3, return_token_ids=True).json()
    assert [(one["index"], one["prompt_token_ids"][0]) for one in answer["choices"]] == [(0, 1), (1, 1), (2, 3), (3, 3)]
    assert (answer["usage"]["prompt_tokens"], answer["usage"]["prompt_tokens_details"]["cached_tokens"]) == (4, 2)
    assert [(one.choice, one.priority) for one in endpoint.engine.requests] == [(0, -3), (1, -3)] * 2


def test_one_choice_has_a_limit_on_its_logprobs_only_beyond_openais_20(endpoint):
    endpoint.engine.max_context = 200_000
    assert endpoint.complete(max_tokens=150_000, logprobs=20).status_code == 200
    refusal = endpoint.complete(max_tokens=150_000, logprobs=21).json()["error"]
    assert (refusal["param"], "lower n or max_tokens" in refusal["message"]) == ("logprobs", True)


def test_many_choices_take_turns_in_the_engine(endpoint):
    endpoint.engine.script = [b"a", go_on := threading.Event(), END]
    with endpoint.http.stream("POST", "/v1/completions", json={"prompt": "a", "n": 40, "stream": True}) as answer:
        at_once = endpoint.engine.running
        go_on.set()
        assert (at_once, answer.read().count(b'"stop"')) == (16, 40)


def test_logprobs_and_priority_have_bounds(serve_with):
    with serve_with(EndpointSettings(HttpOptions(min_priority=0))) as endpoint:
        endpoint.engine.max_context = 2000
        assert endpoint.complete(prompt="a" * 500, n=128, echo=True, logprobs=40).json()["error"]["param"] == "logprobs"
        assert [endpoint.chat(priority=value).status_code for value in (-1, 0)] == [400, 200]


def test_an_echo_keeps_the_prompts_control_tokens(endpoint):
    assert endpoint.complete(prompt=[256, 97, 257, 256], echo=True).json()["choices"][0]["text"] == "a</s><s>ok"


def test_truncation_takes_a_text_of_any_length(endpoint):
    text = "é" * 5000 + "end"
    endpoint.complete(prompt=text, truncate_prompt_tokens=3)
    assert last_prompt(endpoint) == "end"
    endpoint.chat(messages=[{"role": "user", "content": text}] * 2, truncate_prompt_tokens=14)
    assert last_prompt(endpoint) == "end<assistant>"


def test_special_tokens_and_the_echo_of_a_chat(endpoint):
    endpoint.engine.script = [(256, 97, 257)]
    messages = [*USER, {"role": "assistant", "content": "b"}]
    answer = endpoint.chat(messages=messages, echo=True, skip_special_tokens=False)
    assert answer.json()["choices"][0]["message"]["content"] == "b<s>a"
    text = endpoint.chat(stream=True, stream_options={"include_usage": True, "continuous_usage_stats": True}).text
    assert text.count('"completion_tokens":3') == 2


WRONG = [
    ("chat/completions", {"tools": TOOLS * 2}, "tools[1].function.name"),
    ("chat/completions", {"tools": [{"function": {"name": 'a"b'}}]}, "tools[0].function.name"),
    ("chat/completions", {"tools": TOOLS, "tool_choice": {"type": "function"}}, "tool_choice"),
    ("chat/completions", {"tools": TOOLS, "guided_regex": "a"}, "guided_regex"),
    ("chat/completions", {"top_logprobs": 2}, "top_logprobs"),
    ("chat/completions", {"continue_final_message": True, "add_generation_prompt": True}, "continue_final_message"),
    ("chat/completions", {"chat_template_kwargs": {"messages": []}}, "chat_template_kwargs"),
    ("completions", {"prompt": "a", "n": 3, "best_of": 2}, "best_of"),
    ("completions", {"prompt": "a", "stream": True, "best_of": 2}, "best_of"),
    ("completions", {"prompt": ["a", "b"], "n": 1025}, "n"),
    ("responses", {"previous_response_id": "resp_1"}, "previous_response_id"),
    ("responses", {"background": True}, "background"),
    ("responses", {"tools": [{"type": "web_search"}], "tool_choice": {"type": "web_search"}}, "tool_choice.type"),
    ("responses", {"tools": [{"type": "web_search"}], "tool_choice": "required"}, "tool_choice"),
    ("responses", {"tools": [{"type": "namespace", "name": "a"}]}, "tools[0].tools"),
    ("chat/completions", {"tools": [{"type": "custom"}]}, "tools[0].custom"),
    ("responses", {"input": [{"type": "item_reference", "id": "1"}]}, "input[0].type"),
    ("responses", {"input": [{"type": "reasoning"}]}, "input"),
]


@pytest.mark.parametrize(("route", "fields", "param"), WRONG)
def test_wrong_requests_name_their_field(endpoint, route, fields, param):
    endpoint.engine.max_context = 2000
    required = {"chat/completions": {"messages": USER}, "responses": {"input": "hi"}}.get(route, {})
    answer = endpoint.post(f"/v1/{route}", required | fields)
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, param)


def test_the_document_describes_the_routes_and_its_examples_run(endpoint, monkeypatch):
    monkeypatch.setattr(endpoint.engine, "max_context", 1000)  # a reranker has a long prompt
    document = endpoint.get("/openapi.json").json()
    schemas = document["components"]["schemas"]
    assert set(re.findall(r'schemas/([^"]+)', json.dumps(document))) == set(schemas)
    assert schemas["ChatRequest"]["properties"]["n"]["anyOf"][0] == {"type": "integer", "minimum": 1, "maximum": 2048}
    for path, item in document["paths"].items():
        [(method, operation)] = item.items()
        body = operation["requestBody"]["content"]["application/json"]["example"] if method == "post" else None
        answer = endpoint.http.request(method, path.format(model_id="toy"), json=body)
        assert answer.status_code == 200, (path, answer.text)
        assert not answer.content or answer.charset_encoding == "utf-8", path
    page = endpoint.get("/docs").text
    assert set(re.findall('href="#([^"]+)', page)) == set(re.findall('id="([^"]+)', page)) == set(schemas)


def test_keys_share_no_cache_and_stay_out_of_the_access_log(serve_with, tmp_path, caplog):
    caplog.set_level(logging.INFO, "dspark_spark.http.access")
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text("alpha-key\nbeta-key\n")
    with serve_with(EndpointSettings(HttpOptions(api_key_file=tmp_path / "keys"))) as endpoint:
        for key, salt in (("alpha-key", None), ("alpha-key", None), ("alpha-key", "s"), ("beta-key", None)):
            body = {"prompt": "private", "cache_salt": salt}
            endpoint.post("/v1/completions", body, headers={"authorization": f"Bearer {key}"})
    assert len({one.cache_salt for one in endpoint.engine.requests}) == 3
    lines = [record.fields for record in caplog.records if record.name.endswith("http.access")]
    line = next(line for line in lines if line["method"] == "POST")  # a router's health checks are logged too
    assert (line["status"], line["key"], line["completion_tokens"]) == (200, "677509799af7", 3)
    assert not re.search("alpha|private", caplog.text)

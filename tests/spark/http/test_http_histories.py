"""A history comes back in every turn, so nothing that a model, a tool or a client may leave in it is refused."""

import json
import random

import pytest

from dspark_spark.requests.surrogates import replace_lone_surrogates
from tests.spark.http.answers import IGNORED, QUESTIONS, last_prompt

APIS = ("chat/completions", "responses", "messages")
PICTURES = {
    "chat/completions": {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}},
    "responses": {"type": "input_image", "image_url": "data:image/png;base64,AAAA"},
    "messages": {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}},
}
ANSWER = {"role": "assistant", "content": "A wren."}


def user(content):
    return {"role": "user", "content": content}


def post(endpoint, api, body):
    """Post `body`, which is JSON as bytes, or a value whose non-ASCII text is escaped."""
    endpoint.engine.max_context = 2000
    content = body if isinstance(body, bytes) else json.dumps(body)
    return endpoint.http.post(f"/v1/{api}", content=content, headers={"content-type": "application/json"})


def ask(endpoint, api, messages):
    return post(endpoint, api, QUESTIONS[api] | {"input" if api == "responses" else "messages": messages})


def exchange(api, name="f", arguments="{}", result="done", call_id="1"):
    if api == "responses":
        made = {"type": "function_call", "call_id": call_id, "name": name, "arguments": arguments}
        return [user("hi"), made, {"type": "function_call_output", "call_id": call_id, "output": result}]
    if api == "messages":
        made = {"type": "tool_use", "id": call_id, "name": name, "input": arguments}
        given = {"type": "tool_result", "tool_use_id": call_id, "content": result}
        return [user("hi"), {"role": "assistant", "content": [made]}, user([given])]
    made = {"id": call_id, "type": None, "function": {"name": name, "arguments": arguments}}
    given = {"role": "tool", "tool_call_id": call_id, "content": result}
    return [user("hi"), {"role": "assistant", "tool_calls": [made]}, given]


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    ("fields", "shown"),
    [
        ({"result": "passed \ud83c [cut] \udf89 \U0001f389"}, "passed \ufffd [cut] \ufffd \U0001f389"),
        ({"arguments": '{"a": "\\ud83c", "b": 1}'}, '"arguments": {"a": "\ufffd", "b": 1}'),
        ({"name": "read file<b>é" + "x" * 200}, '"name": "read file<b>éxx'),
        ({"name": ""}, '"name": "unknown"'),
        ({"arguments": {"city": "Köln", "n": 2**70}}, f'"arguments": {{"city": "Köln", "n": {2**70}}}'),
        ({"arguments": [1]}, '"arguments": {"arguments": "[1]"}'),
        ({"result": {"ok": True}}, '{"ok":true}'),
        ({"result": [{"id": 1}, 2]}, '[{"id":1},2]'),
        ({"result": ["words", {"type": "image"}]}, "words\n[A part of the type image"),
        ({"call_id": None}, "done"),
        ({"arguments": json.loads("[" * 300 + "]" * 300)}, "[" * 300),
        ({"result": json.loads("[" * 300 + "]" * 300)}, "[" * 300),
    ],
)
def test_an_earlier_call_is_shown_as_well_as_it_can_be(endpoint, api, fields, shown):
    answer = ask(endpoint, api, exchange(api, **fields))
    assert answer.status_code == 200, answer.text
    assert shown in last_prompt(endpoint)


@pytest.mark.parametrize("api", QUESTIONS)
@pytest.mark.parametrize("half", [rb"\ud83c", rb"\uDF89", b"\xed\xa0\xbc"])
def test_half_a_character_is_replaced(endpoint, api, half):
    body = json.dumps(QUESTIONS[api]).encode().replace(b"hi", half + rb" \\ud83c")
    assert post(endpoint, api, body).status_code == 200
    assert "\ufffd \\ud83c" in last_prompt(endpoint)


def test_a_body_in_another_encoding_is_still_refused(endpoint):
    answer = post(endpoint, "completions", '{"prompt": "café"}'.encode("latin-1"))
    assert (answer.status_code, answer.json()["error"]["code"]) == (400, "invalid_json")


def test_only_halves_change():
    draw = random.Random(1)
    for _ in range(500):
        text = "".join(draw.choices(["\ud83c", "\udf89", "\\", "u", "d83c", "é", '"'], k=6))
        expected = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        for escaped in (True, False):
            body = json.dumps(text, ensure_ascii=escaped).encode("utf-8", "surrogatepass")
            assert json.loads(replace_lone_surrogates(body).decode()) == expected


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("between", [[ANSWER], []], ids=["answered", "refused"])
def test_an_earlier_picture_becomes_a_note(endpoint, api, between):
    question = user([{"type": "text", "text": "Which bird?"}, PICTURES[api]])
    assert ask(endpoint, api, [question]).status_code == 400
    assert ask(endpoint, api, [question, {"role": "system", "content": "Be brief."}]).status_code == 400
    answer = ask(endpoint, api, [question, *between, user("And its food?")])
    assert answer.headers[IGNORED].endswith("[0].content[1]")
    assert f"Which bird?\n[A part of the type {PICTURES[api]['type']} was left out" in last_prompt(endpoint)


@pytest.mark.parametrize(("api", "status"), [("chat/completions", 400), ("responses", 400), ("messages", 200)])
def test_a_new_picture_is_refused_only_where_the_next_message_makes_it_an_old_one(endpoint, api, status):
    assert ask(endpoint, api, [user("hi"), ANSWER, user([PICTURES[api]])]).status_code == status


@pytest.mark.parametrize("api", APIS)
def test_an_earlier_message_may_be_empty(endpoint, api):
    assert ask(endpoint, api, [user([]), ANSWER, user("hi")]).status_code == 200


def test_calls_of_tools_that_only_another_server_has_are_passed_over(endpoint):
    items = [user("hi"), {"type": "shell_call", "action": {}}, {"type": "shell_call_output", "output": []}, user("go")]
    assert ask(endpoint, "responses", items).headers[IGNORED] == "input[1], input[2]"


@pytest.mark.parametrize("api", QUESTIONS)
def test_what_clients_write_for_nothing_is_nothing(endpoint, api):
    stop = "stop_sequences" if api == "messages" else "stop"
    for given, seed, stops in [
        ({"seed": -1, "model": "", stop: ""}, None, ()),
        ({"seed": -1.0, stop: [""]}, None, ()),
        ({"seed": -2, stop: ["", "x"]}, -2, ("x",)),
    ]:
        answer = post(endpoint, api, QUESTIONS[api] | given)
        assert answer.json()["model"] == "toy"
        params = endpoint.engine.requests[-1].params
        assert (params.seed, params.stop) == (seed, stops)

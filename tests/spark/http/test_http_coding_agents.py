"""Requests in the shapes that Claude Code 2.1, Codex 0.177 and aider 0.86 send, and what would end their work."""

import re

import pytest

from dspark_spark.http import EndpointSettings
from tests.spark.http.answers import CITY, IGNORED, QUESTIONS, USER, allows, call, events_of, last_prompt, rounds

ATTRIBUTION = "x-anthropic-billing-header: cc_version=2.1.358.{}; cc_entrypoint=sdk-cli;"
PICTURE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}
NOTE = "[A part of the type {} was left out, because you can read only text.]"
READ = call("read", city="Oslo")


@pytest.fixture
def server(endpoint):
    endpoint.engine.max_context = 4000
    return endpoint


def text(words, kind="text"):
    return {"type": kind, "text": words}


def claude_code(*results, build="f15", beside=()):
    """The request after a round for each result."""
    kept = {"cache_control": {"type": "ephemeral"}}
    messages = [
        {"role": "user", "content": [text("<reminder>Sign nothing.</reminder>"), text("Mend it.")]},
        {"role": "system", "content": "You are in /project."},
    ]
    for index, result in enumerate(results):
        thought = {"type": "thinking", "thinking": "Look first.", "signature": ""}
        made = {"type": "tool_use", "id": f"call_{index}", "name": "read", "input": {"city": "Oslo"}}
        answer = {"type": "tool_result", "tool_use_id": f"call_{index}", "content": result}
        messages += [{"role": "assistant", "content": [thought, made]}, {"role": "user", "content": [answer, *beside]}]
    return "/v1/messages?beta=true", {
        "system": [text(ATTRIBUTION.format(build)), text("You write code.") | kept],
        "messages": messages,
        "tools": [{"name": "read", "input_schema": CITY}, {"name": "rare", "input_schema": {}, "defer_loading": True}],
        "metadata": {"user_id": "{}"},
        "max_tokens": 32000,
        "thinking": {"type": "adaptive", "display": "omitted"},
        "context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]},
        "output_config": {"effort": "high"},
        "stream": True,
    }


def codex(*results):
    said = [("developer", "You write code."), ("developer", "Stay here."), ("user", "You are in /project.")]
    items = [
        {"type": "message", "id": "msg_1", "role": role, "content": [text(words, "input_text")]}
        for role, words in (*said, ("user", "Mend it."))
    ]
    for index, result in enumerate(results):
        thought = {"type": "reasoning", "summary": [], "content": [text("Look first.", "reasoning_text")]}
        made = {"type": "function_call", "call_id": f"call_{index}", "name": "read", "arguments": '{"city": "Oslo"}'}
        answer = {"type": "function_call_output", "id": "fco_1", "call_id": f"call_{index}", "output": result}
        items += [thought | {"encrypted_content": None}, made | {"status": "completed"}, answer]
    read = {"type": "function", "name": "read", "strict": False, "parameters": CITY}
    return "/v1/responses", {
        "input": items,
        "tools": [read, {"type": "namespace", "name": "goals", "tools": [read]}, {"type": "web_search"}],
        "tool_choice": "auto",
        "parallel_tool_calls": True,
        "reasoning": {"summary": "auto"},
        "store": False,
        "include": ["reasoning.encrypted_content"],
        "prompt_cache_key": "thread",
        "client_metadata": {"turn_id": "1"},
        "stream": True,
    }


def chat_agent(*results):
    """aider's messages, with its examples and files as earlier turns, and then a reminder and calls as others add."""
    turns = [("system", "You write code."), ("user", "An example."), ("assistant", "Its edit.")]
    turns += [
        ("user", "You are in /project."),
        ("assistant", "Ok."),
        ("user", "Mend it."),
        ("system", "Be brief."),
    ]
    messages = [{"role": role, "content": words} for role, words in turns]
    for index, result in enumerate(results):
        made = {"id": f"call_{index}", "function": {"name": "read", "arguments": '{"city": "Oslo"}'}}
        messages += [{"role": "assistant", "tool_calls": [made]}]
        messages += [{"role": "tool", "tool_call_id": f"call_{index}", "content": result}]
    tools = [{"function": {"name": "read", "parameters": CITY}}]
    return "/v1/chat/completions", {"messages": messages, "tools": tools, "temperature": 0, "stream": True}


@pytest.mark.parametrize("agent", [claude_code, codex, chat_agent])
def test_an_agent_gets_its_call_and_its_prompt_only_grows(server, agent):
    server.engine.script = rounds(READ, 999)
    assert re.search('"name":"read".*Oslo', server.post(*agent()).text, re.S)
    first = last_prompt(server)
    assert all(words in first for words in ("You write code.", "You are in /project.", "Mend it."))
    assert server.post(*agent("a line")).status_code == 200
    assert last_prompt(server).startswith(f"{first}{READ}<user>The function returned: a line")


@pytest.mark.parametrize(
    ("agent", "part", "path"),
    [
        (claude_code, PICTURE, "messages[3].content[0].content[1]"),
        (claude_code, PICTURE | {"type": "document"}, "messages[3].content[0].content[1]"),
        (codex, {"type": "input_image", "image_url": "data:image/png;base64,AAAA"}, "input[6].output[1]"),
        (chat_agent, {"type": "image_url", "image_url": {"url": "data:,AAAA"}}, "messages[8].content[1]"),
        (chat_agent, {"type": "hologram"}, "messages[8].content[1]"),
    ],
)
def test_a_part_of_a_result_that_is_no_text_becomes_a_note(server, agent, part, path):
    answer = server.post(*agent([text("before"), part, text("after")]))
    assert path in answer.headers[IGNORED].split(", ")
    assert f"before\n{NOTE.format(part['type'])}\nafter" in last_prompt(server)
    assert "AAAA" not in last_prompt(server)


def test_a_result_keeps_what_text_its_parts_have(server):
    found = {"type": "search_result", "title": "Ports", "source": "atlas", "content": [text("Oslo"), text("Kiel")]}
    document = {"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": "Tides"}}
    answer = server.post(*claude_code([found, document, {"type": "tool_reference", "tool_name": "rare"}]))
    assert "Ports\natlas\nOslo\nKiel\nTides\n[The tool rare can be called.]" in last_prompt(server)
    assert re.findall(r"content\[0\]\.content\[(\d)\]", answer.headers[IGNORED]) == ["2"]


def test_a_file_beside_a_result_becomes_a_note_too(server):
    answer = server.post(*claude_code("It is a picture.", beside=[PICTURE]))
    assert "messages[3].content[1]" in answer.headers[IGNORED].split(", ")
    assert f"It is a picture.\n{NOTE.format('image')}" in last_prompt(server)


def test_a_result_needs_no_call(server):
    server.post("/v1/responses", {"input": [*USER, {"type": "function_call_output", "output": "Built."}]})
    assert "The function returned: Built." in last_prompt(server)


def test_a_malformed_part_of_a_result_is_still_refused(server):
    assert server.post(*codex([{"type": "text"}])).json()["error"]["param"].startswith("input[6].output[0]")


@pytest.mark.parametrize("size", [5000, 20000], ids=["counted", "unread"])
def test_an_overflow_comes_as_each_client_knows_it(server, size):
    answer = server.post(*claude_code("a" * size))
    tokens = re.fullmatch(r"prompt is too long: (\d+) tokens > 3999 maximum", answer.json()["error"]["message"])[1]
    assert (answer.status_code, int(tokens) > 5000) == (400, True)
    path, body = codex("a" * size)
    *_, last = events = events_of(server.post(path, body))
    assert [one["type"] for one in events] == ["response.created", "response.in_progress", "response.failed"]
    assert last["response"]["error"]["code"] == "context_length_exceeded"
    for answer in (server.post(path, body | {"stream": False}), server.post(*chat_agent("a" * size))):
        error = answer.json()["error"]
        assert (answer.status_code, error["code"]) == (400, "context_length_exceeded")
        assert error["message"].startswith("This model's maximum context length is 4000 tokens.")


def test_the_attribution_does_not_reach_the_model_on_any_route(server):
    server.post(*claude_code(build="a01"))
    assert last_prompt(server).startswith("<system>You write code.")
    line = ATTRIBUTION.format("a01") + " cch=9f0e3;"
    for system, shown in ((f"{line}\n\nBe", "<system>Be"), (f"{line}Be", "<system>Be"), (line, "")):
        server.chat(messages=[{"role": "system", "content": system}, *USER])
        server.post("/v1/responses", {"instructions": system, "input": "hi"})
        server.post("/v1/messages", {"system": system, "messages": USER, "max_tokens": 9})
        prompts = {bytes(request.prompt_ids).decode() for request in server.engine.requests[-3:]}
        assert prompts == {f"{shown}<user>hi<assistant>"}
    server.chat(messages=[{"role": "user", "content": line}])
    assert line in last_prompt(server)


@pytest.mark.parametrize("kind", ["additional_tools", "tool_search_output"])
def test_tools_that_come_within_a_responses_input_are_offered(server, kind):
    path, body = codex()
    tools = [{"type": "function", "name": name, "description": f"The new {name}."} for name in ("read", "write")]
    body["input"] += [{"type": "tool_search_call", "arguments": {}}, *[{"type": kind, "tools": tools}] * 2]
    body["input"] += [{"type": "mcp_list_tools", "tools": [{"name": "far", "input_schema": {}}]}]
    assert "input[4]" in server.post(path, body).headers[IGNORED].split(", ")
    assert re.findall(r"The new (\w+)", last_prompt(server)) == ["read", "write"]
    assert allows(server, call("write"))


def test_newer_values_of_the_messages_api(server):
    path, body = claude_code()
    added = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": {"name": "write"}}}
    removed = {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "rare"}}
    restored = removed | {"type": "tool_addition"}
    searched = [{"type": "server_tool_use", "id": "s"}, {"type": "web_search_tool_result", "content": {}}]
    body["messages"] += [
        {"role": "assistant", "content": [*searched, text("Found.")]},
        {"role": "system", "content": [added, removed]},
        *USER,
        {"role": "system", "output_config": {"effort": "low"}},
    ]
    named = server.post(path, body | {"thinking": {"type": "between_tools"}}).headers[IGNORED].split(", ")
    assert named[:2] == ["messages[2].content[0]", "messages[2].content[1]"]
    assert last_prompt(server).endswith("<assistant>Found.<user>hi<assistant>")
    assert allows(server, call("write"))
    assert not allows(server, call("rare"))
    server.post(path, body | {"messages": [*body["messages"], {"role": "system", "content": [restored]}]})
    assert allows(server, call("rare"))
    for role, param in (("user", "messages[0].content"), ("system", "messages")):
        assert server.post(path, {"messages": [{"role": role}], "max_tokens": 9}).json()["error"]["param"] == param


@pytest.mark.parametrize(
    ("route", "field"),
    [
        *((route, "max_tokens") for route in QUESTIONS),
        ("chat/completions", "max_completion_tokens"),
        ("responses", "max_output_tokens"),
    ],
)
def test_a_budget_of_minus_one_is_the_rest_of_the_context(server, route, field):
    assert server.post(f"/v1/{route}", QUESTIONS[route] | {field: -1}).status_code == 200
    request = server.engine.requests[-1]
    assert len(request.prompt_ids) + request.params.max_tokens == 4000


@pytest.mark.parametrize(("data", "status"), [("QUJD" * 5000, 200), ("QUJD" * 9000, 413), ("word " * 1000, 413)])
def test_pictures_have_more_room_than_text(serve_with, data, status):
    """Pictures add up, and an agent cannot take one back."""
    picture = {"type": "image", "source": PICTURE["source"] | {"data": data}}
    shown = {"type": "input_image", "image_url": f"data:image/png;base64,{data}"}
    with serve_with(EndpointSettings(max_body_bytes=4096)) as endpoint:
        endpoint.engine.max_context = 4000
        for path, body in (claude_code([picture]), codex([shown])):
            assert endpoint.http.post(path, json=body).status_code == status

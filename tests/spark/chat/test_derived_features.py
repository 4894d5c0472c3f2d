"""Derived formats in the Responses and Messages APIs, under a reasoning budget, and in a stream that moves."""

import json
import re

import pytest

from dspark_spark.http import completions
from dspark_spark.requests import router_protocol
from tests.spark.chat.scripted import FUNCTIONS, TOOLS, from_chat, from_messages, from_responses
from tests.spark.http.answers import USER

SECRET = "the secret of the relay"
TIMES = re.compile(rb'"timings":\{[^}]*\}|"completed_at":\d+')
"""The fields of a stream that depend on the clock."""
NAME = "{{ c.function.name }}"
JSON = "{{ c.function.arguments | tojson }}"
TAGGED = (
    "{% for k, v in c.function.arguments | items %}"
    '<p n="{{ k }}">{{ v if v is string else v | tojson }}</p>{% endfor %}'
)
MARKUP = {
    "tags": (("<hm>", "</hm>"), ("", ""), f'<act><f n="{NAME}">{TAGGED}</f></act>'),
    "numbered calls": (
        ("<hm>", "</hm>"),
        ("", ""),
        f"<|start|>do.{NAME}:{{{{ loop.index0 }}}}<|message|>{JSON}<|end|>",
    ),
    "framed content": (
        ("<|start|><|channel>", "<|end|>"),
        ("<|start|><|message|>", "<|end|>"),
        f"<|start|>{NAME}<|constrain|>{JSON}<|end|>",
    ),
}
"""Each format's markers of reasoning, its markers of content, and its call. No model has these."""
CALLS = [("say", {"text": "a < b", "count": 12}), ("say_no", {})]
RESPONSES_TOOLS = [{"type": "function"} | function for function in FUNCTIONS]
MESSAGES_TOOLS = [{"name": one["name"], "input_schema": one.get("parameters")} for one in FUNCTIONS]
REQUESTS = {
    "/v1/chat/completions": {"messages": USER, "tools": TOOLS},
    "/v1/responses": {"input": "hi", "tools": RESPONSES_TOOLS},
    "/v1/messages": {"messages": USER, "tools": MESSAGES_TOOLS, "max_tokens": 999},
}


@pytest.fixture(params=MARKUP)
def format_name(request):
    return request.param


@pytest.fixture
def model(model_of, format_name):
    return model_of(make_template(*MARKUP[format_name]), router_secret=SECRET)


def make_template(thought, content, call):
    return (
        "{{ tools | tojson }}{% for m in messages %}{{ m.role }}:"
        f"{{% if m.reasoning_content %}}{thought[0]}{{{{ m.reasoning_content }}}}{thought[1]}{{% endif %}}"
        "{% if m.role != 'assistant' %}{{ m.content }}"
        f"{{% elif m.content %}}{content[0]}{{{{ m.content }}}}{content[1]}{{% endif %}}"
        f"{{% for c in m.tool_calls %}}{call}{{% endfor %}}</s>{{% endfor %}}"
        "{% if add_generation_prompt %}assistant:{% endif %}"
    )


def write_turn(model, thought, words, calls):
    """Return the tokens that the template writes for an answer."""
    made = [{"function": {"name": name, "arguments": arguments}} for name, arguments in calls]
    answer = {"role": "assistant", "content": words, "reasoning_content": thought, "tool_calls": made}
    ids = model.tokenizer.encode_chat([answer], add_generation_prompt=False)
    return ids[len(model.tokenizer.encode("nullassistant:")) :]


def contains(ids, part):
    return any(list(ids[start : start + len(part)]) == list(part) for start in range(len(ids)))


@pytest.mark.parametrize("api", [from_responses, from_messages])
@pytest.mark.parametrize("stream", [False, True])
def test_an_answer_comes_back_in_its_parts(model, api, stream):
    for parts in (("Hm <", "1 < 2", CALLS), ("", "Yes <", [])):
        model.says(write_turn(model, *parts), 2)
        assert api(model, stream) == parts


def test_responses_items_return_to_the_prompt_as_the_model_wrote_them(model):
    turn = write_turn(model, "Hm.", "Wait.", CALLS)
    model.says(turn, 999)
    request = REQUESTS["/v1/responses"]
    items = model.post("/v1/responses", request)["output"]
    call_ids = [item["call_id"] for item in items if item["type"] == "function_call"]
    results = [{"type": "function_call_output", "call_id": call_id, "output": "done"} for call_id in call_ids]
    model.post("/v1/responses", request | {"input": [*USER, *items, *results]})
    assert contains(model.engine.requests[-1].prompt_ids, turn)
    assert model.prompt.count("tool:done") == len(CALLS)


def test_messages_blocks_return_to_the_prompt_as_the_model_wrote_them(model):
    turn = write_turn(model, "Hm.", "Wait.", CALLS)
    model.says(turn, 999)
    request = REQUESTS["/v1/messages"]
    blocks = model.post("/v1/messages", request)["content"]
    call_ids = [block["id"] for block in blocks if block["type"] == "tool_use"]
    results = [{"type": "tool_result", "tool_use_id": call_id, "content": "done"} for call_id in call_ids]
    history = [*USER, {"role": "assistant", "content": blocks}, {"role": "user", "content": results}]
    model.post("/v1/messages", request | {"messages": history})
    assert contains(model.engine.requests[-1].prompt_ids, turn)
    assert model.prompt.count("tool:done") == len(CALLS)


def test_a_budget_ends_the_reasoning_and_a_call_may_follow(model, format_name):
    opening, close = MARKUP[format_name][0]
    encode = model.tokenizer.encode
    thinking = {"type": "enabled", "budget_tokens": 2}
    model.says("</s>")
    from_messages(model, False, thinking=thinking)
    forcer = model.engine.requests[-1].params.token_forcer
    expected = [*encode(opening), *model.letters("ab\n"), *encode(close)]
    committed = []
    for token in [*encode(opening), *model.letters("ab" + "c" * 20)][: len(expected)]:
        committed.append(forcer.substitute(token))
        forcer = forcer.after(committed[-1])
    assert committed == expected
    output = [*committed, *write_turn(model, "", "", CALLS)]
    assert model.allows(output)
    model.says(output, 2)
    thought, words, calls = from_messages(model, True, thinking=thinking)
    assert (thought.strip(), words, calls) == ("ab", "", CALLS)


def test_results_reach_the_template_in_the_order_of_their_calls(model):
    calls = [{"id": name, "type": "function", "function": {"name": name, "arguments": "{}"}} for name, _ in CALLS]
    results = [{"role": "tool", "tool_call_id": name, "content": f"of {name}."} for name, _ in reversed(CALLS)]
    model.says("</s>")
    model.ask(messages=[*USER, {"role": "assistant", "tool_calls": calls}, *results])
    assert "tool:of say.</s>tool:of say_no.</s>" in model.prompt


@pytest.mark.parametrize("format_name", ["framed content"])
@pytest.mark.parametrize("calls", [[], CALLS])
@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ([("", "One."), ("", "Two.")], ("", "One.Two.")),
        ([("Hm.", "One."), ("Late.", "Two.")], ("Hm.", "One.Two.")),
        ([("", "One."), ("Late.", "")], ("", "One.")),
        ([("Hm.", ""), ("Late.", "One.")], ("Hm.", "One.")),
    ],
)
def test_the_header_of_a_call_may_also_begin_another_part(model, parts, expected, calls):
    output = [token for thought, words in parts for token in write_turn(model, thought, words, [])[:-1]]
    output += write_turn(model, "", "", calls)
    model.says(output, 1)
    assert from_chat(model, True) == (*expected, calls)
    assert model.allows(output)


def test_the_line_break_after_a_prompted_empty_reasoning_is_dropped(model_of):
    model = model_of(
        "{% for m in messages %}{{ m.role }}:{% if m.reasoning_content %}<hm>{{ m.reasoning_content }}</hm>\n"
        "{% endif %}{{ m.content }}</s>{% endfor %}"
        "{% if add_generation_prompt %}assistant:{% if enable_thinking is false %}<hm></hm>{% endif %}{% endif %}"
    )
    model.says("\nYes.</s>", 1)
    assert from_chat(model, True, tools=None, reasoning_effort="none") == ("", "Yes.", [])


def read_frames(model, path, journal=b""):
    """Stream a request as the relay does, and return each frame with the entry that follows it."""
    headers = {router_protocol.SECRET_HEADER: SECRET.encode(), b"content-type": b"application/json"}
    if journal:
        headers[router_protocol.JOURNAL_BYTES_HEADER] = b"%d" % len(journal)
    body = json.dumps(REQUESTS[path] | {"stream": True}).encode()
    response = model.endpoint.http.post(path, content=body + journal, headers=headers).raise_for_status()
    frames = []
    frame = b""
    for line in response.content.splitlines(keepends=True):
        if not line.startswith(b":"):
            frame += TIMES.sub(b"", line)
        elif line != router_protocol.format_entry(router_protocol.PING):
            frames.append((frame, line[1:]))
            frame = b""
    return frames


@pytest.mark.parametrize("path", REQUESTS)
def test_a_moved_stream_goes_on_with_the_same_frames(model, path):
    model.says(write_turn(model, "Hm <", "1 < 2", CALLS), 2)
    rounds = model.engine.script
    whole = read_frames(model, path)
    for done in (1, 2, 4, 6, len(rounds) // 2, len(rounds) - 2):
        model.engine.script = rounds[done:]
        journal = b"".join(entry for _, entry in whole[: 1 + done])
        assert read_frames(model, path, journal) == whole[1 + done :]


@pytest.mark.parametrize(
    ("thought", "content", "is_derived"),
    [
        (("<hm>", "</hm>"), ("", ""), True),
        (("<think>", "</think>"), ("<say>", "</say>"), True),
        (("<think>", "</think>"), ("", ""), False),
    ],
)
def test_a_journal_names_the_markers_that_only_the_derivation_finds(
    model_of, monkeypatch, thought, content, is_derived
):
    model = model_of(make_template(thought, content, MARKUP["tags"][2]), router_secret=SECRET)
    seen = []
    monkeypatch.setattr(completions, "digest_job", lambda facts, requests, options: seen.append(options) or "digest")
    monkeypatch.setitem(REQUESTS, "/v1/chat/completions", {"messages": USER})
    model.says("</s>")
    read_frames(model, "/v1/chat/completions")
    options_of_earlier_releases = (None, -1)
    assert (seen != [options_of_earlier_releases]) == is_derived


@pytest.mark.parametrize("name", ["tags", "numbered calls"])
@pytest.mark.parametrize(
    "keywords",
    [
        {"properties": {"day": {"type": "string", "format": "date"}}},
        {"patternProperties": {"^x_[0-9]$": {"type": "integer"}}},
        {"propertyNames": {"pattern": "^[a-z]+$"}},
    ],
    ids=["format", "patternProperties", "propertyNames"],
)
def test_a_strict_tool_is_enforced_as_when_all_calls_were_json(model_of, keywords, name):
    model = model_of(make_template(*MARKUP[name]), router_secret=SECRET)
    model.says(write_turn(model, "", "No.", []), 999)
    parameters = {"type": "object"} | keywords
    response = model.endpoint.chat(tools=[{"function": {"name": "book", "strict": True, "parameters": parameters}}])
    assert response.status_code == 200, response.text
    assert "parameters" not in response.headers.get("x-dspark-ignored-params", "")

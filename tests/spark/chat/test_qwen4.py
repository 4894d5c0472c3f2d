"""Qwen4's rules for efforts, reasoning and tool calls, on a stand-in for its template."""

import json

import pytest

from dspark_spark.chat.format_detection import detect_chat_format
from tests.spark.chat.families import TEMPLATES, tokenizer_of, written
from tests.spark.chat.scripted import APIS, SAY, SAY_NO, TOOLS, from_chat
from tests.spark.http.answers import IGNORED, USER

QWEN4 = (
    "{% set effort = reasoning_effort | default('off' if enable_thinking is false else 'xhigh') %}"
    "{% if effort not in ('off', 'low', 'high', 'xhigh') %}{{ raise_exception('no such effort') }}{% endif %}"
    "{% if enable_thinking is defined and enable_thinking == (effort == 'off') %}"
    "{{ raise_exception('the switch contradicts the effort') }}{% endif %}"
    "Effort: {{ effort }}." + TEMPLATES["qwen3_coder"] + "<think>{{ '</think>' if effort == 'off' }}"
)
OFF_BY_DEFAULT = [json.dumps({"enable_thinking": False}), json.dumps({"reasoning_effort": "off"})]


def effort_in_prompt(model, route="chat/completions", **fields):
    model.says("</s>")
    body = {"input": "hi"} if route == "responses" else {"messages": USER, "max_tokens": 9}
    answer = model.endpoint.post(f"/v1/{route}", body | fields)
    assert (answer.status_code, answer.headers.get(IGNORED)) == (200, None), answer.text
    effort = model.prompt.removeprefix("Effort: ").partition(".")[0]
    assert model.prompt.endswith("</think>") == (effort == "off")
    return effort


@pytest.mark.parametrize(
    ("fields", "effort"),
    [
        ({}, "xhigh"),
        ({"reasoning_effort": "off"}, "off"),
        ({"reasoning_effort": "none"}, "off"),
        ({"reasoning_effort": "minimal"}, "low"),
        ({"reasoning_effort": "medium"}, "high"),
        ({"reasoning_effort": "max"}, "xhigh"),
        ({"think": False, "reasoning_effort": "high"}, "off"),
        ({"chat_template_kwargs": {"enable_thinking": False}}, "off"),
        ({"chat_template_kwargs": {"reasoning_effort": "off"}, "think": True}, "off"),
        ({"route": "responses", "reasoning": {"effort": "off"}}, "off"),
        ({"route": "messages", "thinking": {"type": "disabled"}}, "off"),
    ],
)
def test_the_template_gets_an_effort_that_agrees_with_the_switch(model_of, fields, effort):
    assert effort_in_prompt(model_of(QWEN4), **fields) == effort


@pytest.mark.parametrize("defaults", OFF_BY_DEFAULT)
def test_a_request_turns_reasoning_on_that_the_server_has_turned_off(model_of, defaults):
    model = model_of(QWEN4, default_chat_template_kwargs=defaults)
    assert effort_in_prompt(model) == "off"
    assert effort_in_prompt(model, think=True) == "xhigh"
    assert effort_in_prompt(model, reasoning_effort="low") == "low"
    assert effort_in_prompt(model, chat_template_kwargs={"reasoning_effort": "high"}) == "high"


@pytest.mark.parametrize("family", ["qwen3.5", "harmony", "deepseek_v4"])
def test_other_templates_are_not_taken_for_qwen4s(family):
    adapter = detect_chat_format(tokenizer_of(TEMPLATES[family]), None, "{}", -1).adapter
    assert not adapter.switches.off_effort
    assert adapter.call_format.name != "qwen4"


@pytest.mark.parametrize("api", APIS)
def test_calls_after_reasoning_are_allowed_and_parsed(model_of, api):
    model = model_of(QWEN4)
    text = written("qwen3.5", "Hm.", "One moment.", [SAY, SAY_NO])
    model.says(text)
    assert api(model, True) == ("Hm.", "One moment.", [SAY, SAY_NO])
    assert model.allows(text)


def test_only_the_token_opens_a_call(model_of):
    model = model_of(QWEN4)
    bare_call = "<function=say_no>\n</function>\n"
    model.says(f"</think>{bare_call}</s>")
    assert from_chat(model, False) == ("", bare_call, [])
    assert model.allows(f"</think>{bare_call}</s>")
    close, rest = (model.tokenizer.encode(text) for text in ("</think>", f"\n{bare_call}</tool_call></s>"))
    assert model.allows(close + model.tokenizer.encode("<tool_call>") + rest)
    assert not model.allows(close + model.letters("<tool_call>") + rest)


def test_only_the_closing_marker_ends_reasoning(model_of):
    call_in_reasoning = written("qwen3_coder", words="Hm.", calls=[SAY_NO])
    for family, is_call in ((QWEN4, False), ("qwen3.5", True)):
        model = model_of(family)
        model.says(call_in_reasoning)
        assert bool(from_chat(model, False)[2]) == is_call
        assert model.allows(call_in_reasoning) == is_call


def test_results_are_sorted_into_the_order_of_their_calls(model_of):
    def turn(call_ids, result_ids):
        calls = [{"id": one, "function": {"name": "say_no", "arguments": "{}"}} for one in call_ids]
        results = [{"role": "tool", "tool_call_id": one, "content": f"[{one}]"} for one in result_ids]
        return [{"role": "assistant", "tool_calls": calls}, *results]

    model = model_of(QWEN4)
    model.says("</s>")
    model.ask(messages=[*USER, *turn("abc", "cab"), *turn("ed", "de")], tools=TOOLS)
    assert sorted("abcde", key=lambda one: model.prompt.index(f"[{one}]")) == list("abced")

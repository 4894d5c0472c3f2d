"""Whether and how hard a model thinks: what requests say in their many spellings, and the operator's defaults."""

import json

import pytest

from dspark.errors import UserError
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.reasoning_budget import EFFORT_TOKENS
from tests.spark.chat.families import TEMPLATES, tokenizer_of
from tests.spark.http.answers import IGNORED, USER

QWEN = (
    "{% if enable_thinking is not false %}{% set level = reasoning_effort | default('xhigh') %}"
    "{% if level not in ('low', 'medium', 'xhigh') %}{{ raise_exception('no such effort') }}{% endif %}"
    "{% if level != 'medium' %}Effort: {{ level }}.{% endif %}{% endif %}" + TEMPLATES["glm"]
)
ALWAYS = "{% for m in messages %}{{ m.content }}{% endfor %}<think>"
OFF = json.dumps({"enable_thinking": False})
EFFORTS = {
    "chat/completions": lambda effort: {"messages": USER, "reasoning_effort": effort},
    "responses": lambda effort: {"input": "hi", "reasoning": {"effort": effort}},
    "messages": lambda effort: {"messages": USER, "max_tokens": 9, "output_config": {"effort": effort}},
}


def outcome(model, body, route="chat/completions"):
    """Whether the prompt opens a thought, and that thought's budget."""
    model.says("</s>")
    answer = model.endpoint.post(f"/v1/{route}", body if route == "responses" else {"messages": USER} | body)
    assert (answer.status_code, answer.headers.get(IGNORED)) == (200, None), answer.text
    budget = model.engine.requests[-1].params.token_forcer
    return model.prompt.endswith("<think>"), budget and budget.tokens_left


@pytest.mark.parametrize("route", EFFORTS)
@pytest.mark.parametrize(
    ("family", "told"),
    [
        (QWEN, ["low", "low", "", "xhigh", "xhigh", "xhigh"]),
        ("deepseek_v4", [None, None, None, "high", "max", "max"]),
        ("muse", ["low", "low", "medium", "high", "high", "high"]),
    ],
    ids=["qwen3.8", "deepseek_v4", "muse"],
)
def test_a_template_gets_the_nearest_effort_that_it_takes_or_else_there_is_a_budget(model_of, route, family, told):
    model = model_of(family)
    for (effort, tokens), level in zip(EFFORT_TOKENS.items(), told, strict=True):
        assert outcome(model, EFFORTS[route](effort), route)[1] == (tokens if level is None else None)
        assert model.prompt.partition("null")[0].partition(": ")[2].rstrip(".") == (level or "")


@pytest.mark.parametrize("family", ["glm", "deepseek_v4"])
@pytest.mark.parametrize("thinks", [False, True])
def test_the_spellings_of_the_switch_override_the_default(model_of, family, thinks):
    model = model_of(family, default_chat_template_kwargs=json.dumps({"enable_thinking": not thinks}))
    for nothing in ({}, {"think": ""}, {"reasoning": "auto"}):
        assert outcome(model, nothing)[0] is not thinks
    for fields in (
        {"enable_thinking": thinks},
        {"enable_thinking": int(thinks)},
        {"enable_thinking": str(thinks)},
        {"think": thinks},
        {"reasoning": "on" if thinks else "off"},
        {"thinking": "enabled" if thinks else "disabled"},
        {"thinking": {"type": "on" if thinks else "off"}},
        {"thinking": {"type": "enabled" if thinks else "disabled"}},
        {"reasoning": {"enabled": thinks}},
        {"reasoning": {"effort": "max" if thinks else "none"}},
        {"chat_template_kwargs": {"thinking": thinks}},
        {"chat_template_kwargs": {"enable_thinking": thinks}, "think": not thinks},
    ):
        assert outcome(model, fields) == (thinks, None), fields


@pytest.mark.parametrize("options", [{"default_chat_template_kwargs": OFF}, {"reasoning_budget": 0}])
def test_the_operator_turns_thinking_off_for_each_api(model_of, options):
    model, asks = model_of(QWEN, **options), {"thinking": {"type": "adaptive"}}
    for route, body in EFFORTS.items():
        assert outcome(model, body(None), route) == (False, None)
        assert outcome(model, body("low") | (asks if route == "messages" else {}), route) == (True, None)


@pytest.mark.parametrize(
    ("fields", "budget"),
    [
        ({}, 7),
        ({"reasoning_effort": "low"}, 1024),
        ({"thinking_token_budget": -1}, None),
        ({"thinking_budget_tokens": 0}, 0),
        ({"reasoning_budget_tokens": 3}, 3),
        ({"thinking": {"type": "enabled", "budget_tokens": 4}}, 4),
        ({"reasoning": {"max_tokens": 5}}, 5),
    ],
)
def test_a_request_overrides_the_default_budget(model_of, fields, budget):
    assert outcome(model_of("glm", reasoning_budget=7), fields) == (True, budget)


def test_a_template_without_a_switch_has_its_reasoning_closed(model_of):
    assert [outcome(model_of(ALWAYS), {"think": thinks}) for thinks in (True, False)] == [(True, None), (True, 0)]


def test_a_wrong_wish_is_named(model_of):
    error = model_of("glm").endpoint.chat(think=3).json()["error"]
    assert (error["param"], "true, false" in error["message"]) == ("think", True)


@pytest.mark.parametrize(
    ("typed", "words"),
    [
        ("off", "JSON object"),
        ("[]", "JSON object"),
        ('{"tools": 1}', "sets tools"),
        ('{"reasoning_effort": 1}', "no such"),
    ],
)
def test_wrong_defaults_end_the_start(typed, words):
    with pytest.raises(UserError, match=f"--default-chat-template-kwargs: .*{words}"):
        detect_chat_format(tokenizer_of(QWEN), None, typed, -1)


def test_a_template_that_is_no_jinja_is_named_with_the_remedy():
    [warning] = detect_chat_format(tokenizer_of("{% for %}"), None, OFF, -1).warnings
    assert "not valid: line 1" in warning
    assert "--chat-template-file" in warning

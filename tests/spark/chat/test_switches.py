"""Whether and how hard a model thinks: what requests say in their many spellings, and the operator's defaults."""

import json

import pytest

from dspark.errors import UserError
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.reasoning_budget import EFFORT_TOKENS
from tests.spark.chat.families import TEMPLATES, tokenizer_of
from tests.spark.chat.scripted import from_chat
from tests.spark.http.answers import IGNORED, USER

QWEN = (
    "{% if enable_thinking is not false %}{% set level = reasoning_effort | default('xhigh') %}"
    "{% if level not in ('low', 'medium', 'xhigh') %}{{ raise_exception('no such effort') }}{% endif %}"
    "{% if level != 'medium' %}Effort: {{ level }}.{% endif %}{% endif %}" + TEMPLATES["glm"]
)
STATED = "Effort: {{ level }}." + TEMPLATES["glm"]


def stating(level, accepted=None, name="reasoning_effort"):
    """A template that states the effort `level`, an expression of `effort`. It may refuse all but some words."""
    check = f"{{{{ raise_exception('no') if effort is defined and effort not in {accepted} }}}}" if accepted else ""
    return f"{{% set effort = {name} %}}{check}{{% set level = {level} %}}{STATED}"


OFF_BY_DEFAULT = stating("effort | default('no_think')", ["no_think", "low", "high"])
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
    return model.prompt.endswith("<think>"), budget.tokens_left if budget and budget.has_limit else None


@pytest.mark.parametrize("route", EFFORTS)
@pytest.mark.parametrize(
    ("family", "told"),
    [
        (QWEN, ["low", "low", "", "xhigh", "xhigh", "xhigh"]),
        ("deepseek_v4", [None, None, None, "high", "max", "max"]),
        ("muse", ["low", "low", "medium", "high", "high", "high"]),
        (stating("'High' if effort == 'high' else 'Max'"), ["High", "High", "High", "High", "Max", "Max"]),
        (stating("effort if effort in ('low', 'high') else 'max'"), ["low", "low", "high", "high", "max", "max"]),
        (
            stating("effort if effort in ('low', 'high') else 'medium'"),
            ["low", "low", "medium", "high", "high", "high"],
        ),
        (stating("'utmost' if effort == 'max' else ''"), [None, None, None, None, "utmost", "utmost"]),
        (stating("effort", ["low", "high", "max"], "thinking_effort"), ["low", "low", "high", "high", "max", "max"]),
        (OFF_BY_DEFAULT, ["low", "low", "high", "high", "high", "high"]),
    ],
    ids=["qwen3.8", "deepseek_v4", "muse", "glm-5.2", "glm-5.3", "middle", "first deepseek_v4", "kimi-k3", "hy3"],
)
def test_a_template_gets_the_nearest_effort_that_it_takes_or_else_there_is_a_budget(model_of, route, family, told):
    model = model_of(family)
    for (effort, tokens), level in zip(EFFORT_TOKENS.items(), told, strict=True):
        assert outcome(model, EFFORTS[route](effort), route)[1] == (tokens if level is None else None)
        assert model.prompt.partition("null")[0].partition(": ")[2].rstrip(".") == (level or "")


def test_the_switch_sets_an_effort_if_the_template_has_no_other(model_of):
    model = model_of(OFF_BY_DEFAULT)
    for fields, level in (({}, "no_think"), ({"think": True}, "high"), ({"reasoning_effort": "none"}, "no_think")):
        outcome(model, fields)
        assert model.prompt.startswith(f"Effort: {level}.")


def test_a_low_effort_does_not_get_the_server_s_high_default(model_of):
    model = model_of("deepseek_v4", default_chat_template_kwargs='{"reasoning_effort": "max"}')
    for fields, is_max in (({}, True), ({"reasoning_effort": "low"}, False)):
        outcome(model, fields)
        assert model.prompt.startswith("Effort: max") == is_max


@pytest.mark.parametrize("usual", ["think", "lm|think"])
@pytest.mark.parametrize("closes_as_usual", [False, True])
def test_the_markers_follow_the_effort(model_of, usual, closes_as_usual):
    model = model_of(
        f"{{% for m in messages %}}{{% if m.reasoning_content %}}<{usual}>{{{{ m.reasoning_content }}}}</{usual}>"
        "{% endif %}{{ m.content }}</s>{% endfor %}{% if add_generation_prompt %}"
        f"<{usual}{{{{ {{'low': '_faster', 'medium': '_fast'}}.get(reasoning_effort, '') }}}}>\n{{% endif %}}"
    )
    for effort, suffix in (("low", "_faster"), ("medium", "_fast"), ("high", "")):
        text = f"Hm.</{usual}{'' if closes_as_usual else suffix}>{{}}</s>"
        for stream, fields in ((True, {}), (False, {"response_format": {"type": "json_object"}})):
            model.says(text, 1)
            assert from_chat(model, stream, tools=None, reasoning_effort=effort, **fields) == ("Hm.", "{}", [])
        assert model.allows(text)


def test_a_model_whose_template_takes_an_effort_may_reason_before_a_structured_answer(model_of):
    model = model_of(QWEN.partition("{% if add_generation_prompt")[0])
    model.says(text := "<think>Hm.</think>{}</s>")
    model.ask(response_format={"type": "json_object"})
    assert model.allows(text)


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

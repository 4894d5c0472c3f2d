"""The tokens that each API's reasoning budget forces. `tests/spark/engine/test_forced_tokens.py` has the drafts."""

from functools import cache

import pytest

from dspark.sampling.guidance import GrammarCompiler
from dspark.startup.settings import HttpOptions
from dspark_spark.chat.reasoning import RequestReasoning
from dspark_spark.chat.reasoning_budget import make_reasoning_budget
from dspark_spark.chat.reasoning_detection import detect_reasoning_parser
from dspark_spark.http import EndpointSettings
from dspark_spark.requests.tokenizer import decode_with_special
from tests.spark.chat import families
from tests.spark.http.answers import CITY, IGNORED, USER, call
from tests.spark.http.conftest import running_endpoint

ASKED = {
    "chat/completions": {"messages": USER},
    "responses": {"input": "hi"},
    "messages": {"messages": USER, "max_tokens": 99},
}
ANALYSIS = "<|channel|>analysis<|message|>"
TOOLS = [{"function": {"name": "weather", "parameters": CITY}}]


@pytest.fixture(scope="module")
def shared_endpoint():
    with running_endpoint(EndpointSettings(HttpOptions(reasoning_parser="qwen3"))) as endpoint:
        yield endpoint


@cache
def family(name):
    return families.tokenizer_of(families.TEMPLATES[name])


def committed(state, chosen):
    """The tokens of a text whose model chooses these, whatever it is given instead."""
    tokens = []
    for token in chosen:
        tokens.append(token if state is None else state.substitute(token))
        state = state and state.after(tokens[-1])
    return tokens


def enabled(tokens):
    return {"thinking": {"type": "enabled", "budget_tokens": tokens}}


@pytest.mark.parametrize(
    ("route", "fields", "tokens", "ignored"),
    [
        ("chat/completions", {}, None, None),
        ("chat/completions", {"thinking_token_budget": 0}, 0, None),
        ("chat/completions", {"reasoning_effort": "minimal"}, 256, None),
        ("chat/completions", {"reasoning_effort": "max"}, None, None),
        ("chat/completions", {"reasoning_effort": "lots"}, None, "reasoning_effort"),
        ("chat/completions", {"reasoning_effort": "low", "thinking_token_budget": -1}, None, "reasoning_effort"),
        ("responses", {"thinking_token_budget": 3}, 3, None),
        ("responses", {"reasoning": {"effort": "low"}}, 1024, None),
        ("messages", enabled(5), 5, None),
        ("messages", enabled(5) | {"thinking_token_budget": 2}, 2, None),
        ("messages", {"thinking": {"type": "adaptive"}, "output_config": {"effort": "minimal"}}, 256, None),
    ],
)
def test_each_api_states_a_budget(endpoint, route, fields, tokens, ignored):
    answer = endpoint.post(f"/v1/{route}", ASKED[route] | fields)
    assert (answer.status_code, answer.headers.get(IGNORED)) == (200, ignored)
    dictation = endpoint.engine.requests[-1].params.token_forcer
    if tokens is None:
        assert not dictation.has_limit
    else:
        text = bytes(committed(dictation, b"<think>" + b"a" * (tokens + 11)))
        assert text == b"<think>" + b"a" * tokens + b"\n</think>aa"


@pytest.mark.parametrize(
    ("begun", "chosen", "text"),
    [
        (None, "no thought at all", "no thought at all"),
        (None, "<think>a</think>bcdefgh", "<think>a</think>bcdefgh"),
        (None, "<think>abc</think>d", "<think>abc</think>d"),
        (None, "<think>a</.......", "<think>a</think>."),
        ("<think>Not counted", "abc..........", "abc\n</think>."),
    ],
)
def test_only_the_generated_reasoning_counts(endpoint, begun, chosen, text):
    messages = [*USER, {"role": "assistant", "content": begun}] if begun else USER
    endpoint.post("/v1/messages", ASKED["messages"] | {"messages": messages} | enabled(3))
    assert bytes(committed(endpoint.engine.requests[-1].params.token_forcer, chosen.encode())).decode() == text


@pytest.mark.parametrize("value", [-2, 1.5, "9", True])
def test_a_wrong_budget_is_named(endpoint, value):
    error = endpoint.post("/v1/messages", ASKED["messages"] | enabled(value)).json()["error"]
    assert (error["param"], "-1 for no limit" in error["message"]) == ("thinking.budget_tokens", True)


def test_a_model_that_does_not_think_names_the_budget_as_ignored():
    with running_endpoint(EndpointSettings()) as endpoint:
        assert endpoint.chat(thinking_token_budget=4).headers[IGNORED] == "thinking_token_budget"
        assert endpoint.engine.requests[-1].params.token_forcer is None


def test_a_required_call_follows_the_closed_reasoning(endpoint):
    endpoint.engine.max_context = 2000
    endpoint.chat(tools=TOOLS, tool_choice="required", thinking_token_budget=2)
    params = endpoint.engine.requests[-1].params
    grammar = params.grammar
    for token in committed(params.token_forcer, f"<think>ab.........{call('weather')}".encode()):
        grammar = grammar.after(token)
    assert grammar.allowed()[endpoint.tokenizer.eos_ids[0]]


def test_gemma_cannot_think_on_within_its_answer():
    tokenizer, opening = family("gemma4"), "<|channel>thought\n"
    marks = detect_reasoning_parser(tokenizer, None)
    state = make_reasoning_budget(RequestReasoning(marks, marks.initial_state((), None, False)), 2, False)
    chosen = tokenizer.encode(f"{opening}12..4{opening}..6")
    assert (
        decode_with_special(tokenizer, committed(state, chosen)).decode()
        == f"{opening}12\n<channel|>4{opening}\n<channel|>6"
    )


@pytest.fixture(scope="module")
def gpt_oss():
    tokenizer = family("harmony")
    compiler = GrammarCompiler(tokenizer, tokenizer.vocab_size)
    with running_endpoint(EndpointSettings(), tokenizer=tokenizer, compiler=compiler) as endpoint:
        endpoint.engine.max_context, endpoint.engine.script = 2000, [tokenizer.eos_ids[:1]]
        yield endpoint


@pytest.mark.parametrize(
    ("fields", "wanted", "channel"),
    [
        ({}, "final", "final"),
        ({}, "analysis", "final"),
        ({"tools": TOOLS}, "commentary", "commentary"),
        ({"tools": TOOLS}, "analysis", "final"),
        ({"tools": TOOLS, "tool_choice": "required"}, "analysis", "commentary"),
    ],
)
def test_gpt_oss_chooses_any_next_channel_but_that_of_thoughts(gpt_oss, fields, wanted, channel):
    gpt_oss.chat(thinking_token_budget=2, **fields)
    params, ids = gpt_oss.engine.requests[-1].params, gpt_oss.tokenizer.encode
    close, name = ids(f"{families.NEXT}<|channel|>"), ids(channel)
    chosen = ids(f"{ANALYSIS}12") + ids("3") * len(close) + (ids(wanted) * 9)[: len(name)] + ids(" ")
    tokens, grammar = committed(params.token_forcer, chosen), params.grammar
    assert tokens == ids(f"{ANALYSIS}12") + close + name + ids(" ")
    for token in tokens[:-1]:
        grammar = grammar and grammar.after(token)


def test_gpt_oss_is_told_its_effort_and_may_end_its_own_reasoning(gpt_oss):
    gpt_oss.chat(reasoning_effort="low")
    assert not gpt_oss.engine.requests[-1].params.token_forcer.has_limit
    gpt_oss.chat(thinking_token_budget=2)
    chosen = gpt_oss.tokenizer.encode(families.written("harmony", "1", "words"))
    assert committed(gpt_oss.engine.requests[-1].params.token_forcer, chosen) == chosen


@pytest.mark.parametrize(("wanted", "header"), [("self", "user"), ("user", "user"), ("weat", "weat")])
def test_muse_chooses_any_next_recipient_but_itself(model_of, wanted, header):
    model, thought = model_of("muse"), " to=self<|message|>12"
    model.says("</s>")
    model.ask(thinking_token_budget=2, tools=TOOLS)
    ids = model.tokenizer.encode
    chosen = ids(thought) + ids("3") * len(ids(families.MUSE_NEXT)) + ids(f" to={wanted}")
    tokens = committed(model.engine.requests[-1].params.token_forcer, chosen)
    assert decode_with_special(model.tokenizer, tokens).decode() == f"{thought}{families.MUSE_NEXT} to={header}"
    assert model.allows(tokens)
    model.ask(thinking_token_budget=2, tools=TOOLS, tool_choice="required")
    assert model.allows(f"{thought}{families.MUSE_NEXT} to={wanted}") == (wanted == "weat")


def test_muse_may_still_call_a_function_that_begins_like_self(model_of):
    model = model_of("muse")
    model.says("</s>")
    model.ask(thinking_token_budget=1, tools=[{"function": {"name": "shell"}}])
    chosen = model.tokenizer.encode(families.written("muse", "1", calls=[("shell", {})]))
    assert committed(model.engine.requests[-1].params.token_forcer, chosen) == chosen


def is_possible(ban, tokens):
    for token in tokens:
        if ban and token in ban.banned():
            return False
        ban = ban and ban.after(token)
    return True


@pytest.mark.parametrize(
    ("budget", "text", "possible"),
    [
        (2, "<think>ab\n</think><think>", False),
        (2, "<think>ab\n</think>\n\nWell <<think>", False),
        (0, "<think>\n</think>\n<think>", False),
        (2, "<think>ab</think><think>", False),
        (2, "<think>ab\n</think>a <thing> and </think>", True),
        (2, '<think>ab\n</think><tool_call>{"name": "weather", "arguments": {"city": "<think>', True),
        (20, "<think>ab</think>The tag is <think>", True),
    ],
)
def test_a_spent_budget_bans_the_opening_marker(endpoint, budget, text, possible):
    endpoint.engine.max_context = 2000
    endpoint.chat(thinking_token_budget=budget, tools=TOOLS)
    assert is_possible(endpoint.engine.requests[-1].params.token_ban, text.encode()) == possible


def test_a_marker_that_is_one_token_is_banned_too(model_of):
    model = model_of("gemma4")
    model.says("</s>")
    model.ask(thinking_token_budget=2, enable_thinking=True)
    ban = model.engine.requests[-1].params.token_ban
    tokens = model.tokenizer.encode("<|channel>thought\n12\n<channel|>4<|channel>")
    assert (is_possible(ban, tokens[:-1]), is_possible(ban, tokens)) == (True, False)

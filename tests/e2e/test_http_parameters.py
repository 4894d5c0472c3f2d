"""Every parameter in every lane, through HTTP, a real engine and a real worker, and on the CUDA runner."""

import json
import math
import re
from collections import Counter

import httpx
import pytest

pytestmark = pytest.mark.system

USER = {"role": "user", "content": "hello"}
WORD = {"type": "string", "pattern": "^[a-z]{12}$"}
SCHEMA = {"type": "object", "properties": {"w": WORD}, "required": ["w"], "additionalProperties": False}
FITS = r'\{"w": "[a-z]{12}"\}'
# One token a byte: the tools' description would not fit the context.
TOOLS = {"tools": [{"function": {"name": n, "parameters": SCHEMA}} for n in "fg"], "truncate_prompt_tokens": 20}
# Random weights would indent as deeply as they may.
NO_SPACES = {"bad_words": [" ", "\t"]}
ONE_CALL = TOOLS | NO_SPACES | {"parallel_tool_calls": False, "max_tokens": 100, "tool_choice": "required"}
LANES = {
    "no speculation": {"dspark_speculate": False},
    "ratio": {"dspark_lane": "ratio"},
    "match": {"dspark_lane": "match"},
    "greedy": {"temperature": 0},
}


def says(pattern):
    return lambda answer, choice: re.fullmatch(pattern, choice["message"]["content"], re.DOTALL)


def calls(names):
    def check(answer, choice):
        [function] = [call["function"] for call in choice["message"]["tool_calls"]]
        fits = function["name"] in names and re.fullmatch(FITS, json.dumps(json.loads(function["arguments"])))
        return fits and choice["finish_reason"] == "tool_calls"

    return check


def scored(answer, choice):
    entries = choice["logprobs"]["content"]
    ordered = all(-math.inf < one["logprob"] <= one["top_logprobs"][0]["logprob"] <= 0 for one in entries)
    return ordered and len(entries) == answer["usage"]["completion_tokens"] == 9


STOPPED = {"guided_regex": "[a-z]{8}![a-z]{8}", "stop": "!"}
PARAMETERS = {
    "tools auto": (TOOLS, says(".+")),
    "tools required": (ONE_CALL, calls("fg")),
    "tools named": (ONE_CALL | {"tool_choice": {"type": "function", "function": {"name": "g"}}}, calls("g")),
    "json_schema": (
        {"response_format": {"type": "json_schema", "json_schema": {"schema": SCHEMA}}, "max_tokens": 40},
        says(FITS),
    ),
    "json_object": ({"response_format": {"type": "json_object"}, "bad_words": ["}"]}, says(r'\{".*')),
    "regex": ({"structured_outputs": {"regex": "[a-z]{9}"}}, says("[a-z]{9}")),
    "choice": ({"guided_choice": [f"{number:04}" for number in range(2000)]}, says(r"[01]\d{3}")),
    "grammar": ({"guided_grammar": 'root ::= [a-z]{4} "=" [0-9]{4}'}, says(r"[a-z]{4}=\d{4}")),
    "logprobs": (STOPPED | {"logprobs": True, "top_logprobs": 2}, scored),
    "include_stop_str_in_output": (STOPPED | {"include_stop_str_in_output": True}, says("[a-z]{8}!")),
    "prompt_logprobs": (
        {"prompt_logprobs": 0},
        lambda answer, _: [int(*one) for one in answer["prompt_logprobs"][1:]] == answer["prompt_token_ids"][1:],
    ),
    "n": ({"n": 3}, lambda answer, _: len(answer["choices"]) == 3),
    "best_of": ({"best_of": 2, "ignore_eos": True}, lambda answer, _: answer["usage"]["completion_tokens"] == 24),
    "continue_final_message, echo": (
        {"messages": [USER, {"role": "assistant", "content": "Well"}], "continue_final_message": True, "echo": True},
        says("Well.+"),
    ),
    "truncate_prompt_tokens, priority": (
        {"truncate_prompt_tokens": 3, "priority": -1},
        lambda answer, _: len(answer["prompt_token_ids"]) == 3,
    ),
}


@pytest.fixture(scope="module")
def ask(any_endpoint):
    with httpx.Client(base_url=any_endpoint.url, timeout=300, trust_env=False) as client:

        def post(route="chat/completions", **fields):
            history = {} if route in ("completions", "responses") else {"messages": [USER]}
            body = history | {"max_tokens": 12, "seed": 1, "return_token_ids": True} | fields
            answer = client.post(f"/v1/{route}", json=body)
            assert answer.status_code == 200, answer.text
            return answer.json()

        yield post


def tokens(answer):
    return [tuple(choice["token_ids"]) for choice in answer["choices"]]


@pytest.mark.parametrize("lane", LANES)
@pytest.mark.parametrize("name", PARAMETERS)
def test_parameter_in_lane(ask, name, lane):
    fields, holds = PARAMETERS[name]
    answer = ask(**fields, **LANES[lane])
    assert holds(answer, answer["choices"][0]), answer
    assert (answer["speculation"]["drafted"] > 0) == (lane != "no speculation")
    if lane in ("match", "greedy"):
        assert tokens(answer) == tokens(ask(**fields, **LANES[lane], dspark_speculate=False))


@pytest.mark.parametrize("lane", LANES)
def test_a_response_is_the_chat_answer(ask, lane):
    response = ask("responses", input="hello", **LANES[lane])
    assert response["output"][0]["content"][0]["text"] == ask(**LANES[lane])["choices"][0]["message"]["content"]


@pytest.mark.parametrize("fields", [{"temperature": 0}, {}], ids=["greedy", "seeded"])
def test_a_message_and_its_call_are_the_same_without_speculation(ask, fields):
    forced = {"tools": [{"name": "f", "input_schema": SCHEMA}], "tool_choice": {"type": "any"}, "max_tokens": 100}
    for more, key in (({}, "text"), (forced | NO_SPACES | {"truncate_prompt_tokens": 20}, "input")):
        drafted, alone = (ask("messages", dspark_speculate=on, **fields, **more) for on in (True, False))
        assert drafted["content"][0][key] == alone["content"][0][key]
        assert drafted["speculation"]["drafted"] > alone["speculation"]["drafted"] == 0


def test_a_message_without_tokens_only_reads_its_prompt(ask):
    answer = ask("messages", max_tokens=0)
    assert (answer["content"], answer["stop_reason"], answer["usage"]["output_tokens"]) == ([], "max_tokens", 0)


def test_best_of_picks_the_likeliest_of_choices_that_differ(ask):
    four = ask(n=4, logprobs=True, ignore_eos=True)
    assert len(set(tokens(four))) == 4
    four["choices"].sort(key=lambda choice: -sum(one["logprob"] for one in choice["logprobs"]["content"]))
    assert tokens(ask(n=2, best_of=4, ignore_eos=True)) == tokens(four)[:2]


def test_an_echo_scores_a_text_as_speculation_did(ask):
    [made] = ask("completions", prompt=[5, 6], logprobs=0, ignore_eos=True)["choices"]
    [read] = ask("completions", prompt=[5, 6, *made["token_ids"]], logprobs=0, echo=True, max_tokens=0)["choices"]
    assert read["logprobs"]["token_logprobs"][2:] == pytest.approx(made["logprobs"]["token_logprobs"], abs=1e-3)


def test_figures_of_speculation_add_up(ask):
    figures = ask(max_tokens=40, ignore_eos=True)["metrics"]["speculative_decoding"]
    histogram = figures["acceptance_histogram"]
    assert (len(histogram), sum(histogram)) == (figures["num_spec_tokens"] + 1, figures["num_spec_steps"])
    assert sum(length * steps for length, steps in enumerate(histogram)) == figures["num_accepted_draft_tokens"] > 0


@pytest.mark.slow
def test_sampled_calls_have_the_law_of_the_target_alone(ask):
    """Two samples, compared at each letter of the argument; the bar is chi-square's 1e-6 at 25 degrees of freedom."""
    short = SCHEMA | {"properties": {"w": {"type": "string", "pattern": "^[a-z]{4}$"}}}
    fields = ONE_CALL | {"tools": [{"function": {"name": "f", "parameters": short}}]}
    samples, accepted = [], 0
    for lane, seeds in (("ratio", range(3)), ("no speculation", range(3, 6))):
        answers = [ask(**fields, **LANES[lane], n=100, seed=seed) for seed in seeds]
        accepted += sum(answer["speculation"]["accepted"] for answer in answers)
        made = [choice["message"]["tool_calls"][0] for answer in answers for choice in answer["choices"]]
        samples.append([json.loads(call["function"]["arguments"])["w"] for call in made])
    assert accepted > 20
    for position in range(4):
        one, other = (Counter(word[position] for word in words) for words in samples)
        assert sum((one[key] - other[key]) ** 2 / count for key, count in (one + other).items()) < 74

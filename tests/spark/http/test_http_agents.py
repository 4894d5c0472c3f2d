"""Requests as agents and evaluation harnesses send them, through the official client with its own validation on."""

import json

import openai
import pytest

from dspark.sampling.grammar_trial import GrammarTrial
from dspark_spark.engine.api import Delta, GrammarError, SpeculationStats
from tests.spark.http.answers import CITY, IGNORED, USER, allows, call, last_prompt, rounds

WEATHER = {"name": "weather", "parameters": CITY}
FUNCTION, TOOL = {"type": "function", **WEATHER}, {"type": "function", "function": WEATHER}
OSLO = call("weather", city="Oslo")


@pytest.fixture
def client(endpoint):
    endpoint.engine.max_context = 4000
    url = f"{endpoint.url}/v1"
    return openai.OpenAI(base_url=url, api_key="x", http_client=endpoint.http, _strict_response_validation=True)


def test_with_a_format_the_prompt_asks_for_that_and_not_for_words(endpoint, client):
    schema = {"properties": {"answer": {"description": "in full"}}}
    endpoint.chat(tools=[TOOL], response_format={"type": "json_schema", "json_schema": {"schema": schema}})
    assert json.dumps(schema) in last_prompt(endpoint)
    assert "in words" not in last_prompt(endpoint)
    endpoint.chat(tools=[TOOL])
    assert "in words" in last_prompt(endpoint)


def test_an_untaught_model_is_told_what_to_do_with_results_in_every_turn_alike(endpoint, client):
    made = {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "weather"}}]}
    turn = [made, *[{"role": "tool", "tool_call_id": "1", "content": "rain"}] * 2]
    endpoint.chat(messages=[*USER, *turn], tools=[TOOL])
    first = last_prompt(endpoint)
    assert (first.count("Explain"), first.endswith("unless you need more.<assistant>")) == (1, True)
    endpoint.chat(messages=[*USER, *turn, *turn], tools=[TOOL])
    assert last_prompt(endpoint).startswith(first)


def test_words_begin_the_json_and_not_a_call(endpoint, client):
    endpoint.chat(tools=[TOOL], response_format={"type": "json_object"})
    first = endpoint.engine.requests[-1].params.grammar
    assert first.allowed().all()
    assert [getattr(first.after(token), "token", None) for token in (*b"H<{", 257)] == [ord("{"), None, None, ord("{")]


def test_a_header_names_only_the_keywords_that_are_neither_enforced_nor_validated(endpoint, client):
    schema = {"properties": {"x": {"pattern": "(?=a)"}}}
    malformed = {"properties": schema["properties"] | {"y": {"required": True}}}
    answer = endpoint.chat(tools=[TOOL, {"function": {"name": "f", "parameters": malformed}}])
    assert answer.headers[IGNORED] == "tools[1].function.parameters.properties.y.required"
    strict = {"type": "json_schema", "json_schema": {"schema": schema, "strict": True}}
    for more in ({}, {"tools": [TOOL]}) * 2:  # the second refusal comes from the cache
        error = endpoint.chat(response_format=strict, **more).json()["error"]
        assert (error["param"], error["code"]) == ("response_format.json_schema.schema", "invalid_grammar")


def test_tools_are_compiled_once_whatever_their_descriptions_say(endpoint, monkeypatch):
    endpoint.engine.max_context, compiled, translated = 10**6, [], GrammarTrial.translate_grammar
    monkeypatch.setattr(GrammarTrial, "translate_grammar", lambda *given: compiled.append(1) or translated(*given))
    for description in ("é" * 9000, "other"):
        schemas = [{"properties": {f"p{index}": {"description": description}}} for index in range(128)]
        schemas[-1]["properties"]["odd"] = {"pattern": "(?!a)"}
        tools = [{"function": {"name": f"f{index}", "parameters": one}} for index, one in enumerate(schemas)]
        assert endpoint.chat(tools=tools, truncate_prompt_tokens=8).status_code == 200
    assert len(compiled) == 1


def test_an_overflow_is_reported_first_and_very_many_tools_are_then_not_compiled(endpoint, monkeypatch):
    compiled = []

    async def refuse(spec):
        compiled.append(len(spec.schemas))
        raise GrammarError("it is bad")

    monkeypatch.setattr(endpoint.engine, "compile_grammar", refuse)
    for count in (10, 600):
        tools = [{"function": {"name": f"f{index}"}} for index in range(count)]
        assert endpoint.chat(tools=tools).json()["error"]["code"] == "context_length_exceeded"
    assert 600 not in compiled


@pytest.mark.parametrize("stop", ["\n", "<", "tool_call", "name", "weather", "}\n"])
@pytest.mark.parametrize(("text", "mode"), [("", "required"), ("Wait.\n", "auto")])
def test_a_stop_string_does_not_match_the_frame_of_a_call(endpoint, client, stop, text, mode):
    endpoint.engine.script = rounds(f"{text}{OSLO}\n{OSLO}")
    choice = endpoint.chat(tools=[TOOL], tool_choice=mode, stop=stop).json()["choices"][0]
    assert (choice["finish_reason"], choice["message"]["content"]) == ("tool_calls", text.strip() or None)
    assert [one["function"]["arguments"] for one in choice["message"]["tool_calls"]] == ['{"city": "Oslo"}'] * 2


@pytest.mark.parametrize("text", ["One.\nTwo.", "One.\n"])
def test_a_stop_string_still_ends_the_message(endpoint, client, text):
    endpoint.engine.script = rounds(text)
    choice = endpoint.chat(tools=[TOOL], stop="\n").json()["choices"][0]
    assert (choice["message"]["content"], choice["stop_reason"]) == ("One.", "\n")


def test_an_answer_that_is_cut_anywhere_is_taken_back(endpoint, client):
    text = "A\n" + call("weather", city='é"', at=[-1.5, True])
    endpoint.engine.script = rounds(text, 999)
    for budget in (1, 5, *range(text.index('{"city'), len(text) - 9, 2)):
        message = endpoint.chat(tools=[TOOL], max_tokens=budget).json()["choices"][0]["message"]
        assert endpoint.chat(messages=[*USER, message, *USER], max_tokens=1).status_code == 200
        body = {"tools": [FUNCTION], "max_output_tokens": budget}
        output = endpoint.post("/v1/responses", body | {"input": "hi"}).json()["output"]
        assert endpoint.post("/v1/responses", body | {"input": [*USER, *output, *USER]}).status_code == 200


@pytest.mark.parametrize(("sent", "shown"), [('{"a": "b', '{"a": "b"}'), ("[1]", '{"arguments": "[1]"}')])
def test_the_model_sees_what_there_is_of_broken_arguments(endpoint, client, sent, shown):
    broken = {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "f", "arguments": sent}}]}
    endpoint.chat(messages=[*USER, broken, *USER])
    assert f'"arguments": {shown}}}' in last_prompt(endpoint)


def test_optional_wishes_are_passed_over_and_named(endpoint, client):
    thought = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "x"}
    body = {
        "input": [*USER, thought, {"type": "web_search_call", "action": {}}, *USER],
        "tools": [FUNCTION, {"type": "web_search", "external_web_access": False}],
        "reasoning": {"effort": "medium", "summary": "auto"},
        "text": {"verbosity": "low"},
    }
    named = "tools[1] input[2] reasoning.effort text.verbosity input[1].encrypted_content reasoning.summary"
    assert endpoint.post("/v1/responses", body).headers[IGNORED].split(", ") == named.split()
    assert endpoint.chat(reasoning_effort="high", verbosity="low").headers[IGNORED] == "reasoning_effort, verbosity"
    assert IGNORED not in endpoint.chat(reasoning_effort="none", verbosity="medium").headers


def test_namespaces_and_custom_tools_go_there_and_back(endpoint, client):
    group = {"type": "namespace", "name": "sky", "description": "Above.", "tools": [FUNCTION]}
    patch = {"type": "custom", "name": "patch", "format": {"type": "grammar", "syntax": "regex", "definition": 'a"\n+'}}
    text = call("sky.weather", city="Oslo") + "\n" + call("patch", input='a"\n')
    endpoint.engine.script = rounds(text)
    asked = {"model": "toy", "tools": [FUNCTION, group, patch], "parallel_tool_calls": True}
    events = list(client.responses.create(input="hi", stream=True, **asked))
    function, custom = output = events[-1].response.output
    assert (function.namespace, function.name, custom.type, custom.input) == (
        "sky",
        "weather",
        "custom_tool_call",
        'a"\n',
    )
    assert [one.delta for one in events if one.type == "response.custom_tool_call_input.delta"] == ['a"\n']
    assert [allows(endpoint, one) for one in (text, OSLO, call("patch", input="b"))] == [True, True, False]
    result = {"type": "custom_tool_call_output", "call_id": custom.call_id, "output": "done"}
    client.responses.create(input=[*USER, *output, result], **asked)
    assert f"<assistant>{text}<user>The function returned: done" in last_prompt(endpoint)


def test_a_custom_tool_in_chat(endpoint, client):
    endpoint.engine.script = rounds(text := call("patch", input="a\nb"))
    asked = {"model": "toy", "tools": [{"type": "custom", "custom": {"name": "patch"}}]}
    message = client.chat.completions.create(messages=USER, **asked).choices[0].message
    assert message.tool_calls[0].custom.input == "a\nb"
    client.chat.completions.create(messages=[*USER, message, *USER], **asked)
    assert text in last_prompt(endpoint)
    for budget, sent in ((999, '"input":"a\\nb"'), (text.index("\\nb"), '"input":"a"')):
        assert endpoint.chat(stream=True, max_tokens=budget, **asked).text.count(sent) == 1


@pytest.mark.parametrize("mode", ["auto", "required"])
def test_allowed_tools_narrow_the_grammar_and_not_the_prompt(endpoint, client, mode):
    other = {"type": "function", "name": "other"}
    choice = {"type": "allowed_tools", "mode": mode, "tools": [{"type": "function", "name": "weather"}]}
    client.responses.create(model="toy", input="hi", tools=[FUNCTION, other], tool_choice=choice)
    seen = [[allows(endpoint, text) for text in (OSLO, call("other"), "words")]]
    choice = {"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": [TOOL]}}
    endpoint.chat(tools=[TOOL, {"function": {"name": "other"}}], tool_choice=choice)
    seen.append([allows(endpoint, text) for text in (OSLO, call("other"), "words")])
    assert seen == [[True, False, mode == "auto"]] * 2
    assert '"other"' in last_prompt(endpoint)


def test_truncation_drops_the_oldest_messages(endpoint):
    turns = [{"role": role, "content": f"{n}" * 30} for n in range(9) for role in ("user", "assistant")]
    body = {"instructions": "Be", "input": [*turns, *USER], "max_output_tokens": 50}
    assert endpoint.post("/v1/responses", body).json()["error"]["code"] == "context_length_exceeded"
    assert endpoint.post("/v1/responses", body | {"truncation": "auto"}).json()["truncation"] == "auto"
    assert last_prompt(endpoint) == f"<system>Be<user>{'8' * 30}<assistant>{'8' * 30}<user>hi<assistant>"
    assert endpoint.post("/v1/responses", {"input": "x" * 300, "truncation": "auto"}).status_code == 400


def test_what_an_evaluation_harness_needs(endpoint):
    answer = endpoint.complete(prompt=["a"] * 172)
    assert [one["index"] for one in answer.json()["choices"]] == list(range(172))
    info = endpoint.get("/tokenizer_info").json()
    assert (info["eos_token"], info["bos_token"], info["pad_token"]) == ("</s>", "<s>", None)


def test_a_step_that_ends_in_a_draft_has_no_token_of_its_own(endpoint):
    stats = SpeculationStats(rounds=1, accepted=2)
    endpoint.engine.script = [Delta("a", (97,), (False,)), Delta("bc", (98, 99), (True, True), "stop", stats=stats)]
    assert endpoint.complete().json()["speculation"]["mean_tokens_per_step"] == 2

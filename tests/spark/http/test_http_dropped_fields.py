"""A field that would change the answer is obeyed or refused on every route, and clients' defaults pass."""

import anthropic
import pytest

from dspark_spark.engine.api import Delta
from dspark_spark.http import refusals
from dspark_spark.http.anthropic.request import MessageRequest
from dspark_spark.http.infill.request import InfillRequest
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.requests.schema import ChatRequest, CompletionRequest
from tests.spark.http.conftest import EOS

USER = [{"role": "user", "content": "hi"}]
CHAT, TEXT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages"
BODIES = {
    CHAT: {"messages": USER},
    TEXT: {"prompt": "hi"},
    RESPONSES: {"input": "hi"},
    MESSAGES: {"messages": USER, "max_tokens": 9},
}
SWITCHED_ON = {
    "typical_p": 0.1,
    "mirostat": 2,
    "dynatemp_range": 0.5,
    "no_repeat_ngram_size": 3,
    "samplers": ["top_k"],
    "lora": [{"id": 0, "scale": 1}],
    "max_new_tokens": 2,
    "options": {"temperature": 0},
    "sampling_params": {"max_new_tokens": 1},
    "extra_body": {"guided_choice": ["a"]},
    "repetition_detection": {"max_pattern_size": 2},
    "stop_regex": "a",
    "ban_eos_token": True,
    "no_stop_trim": True,
}
FRONT_END_DEFAULTS = {
    **{"typical_p": 1.0, "typ_p": 1, "mirostat": 0, "mirostat_tau": 5.0, "dynatemp_range": 0, "dynatemp_exponent": 1},
    **{"adaptive_target": -0.01, "min_keep": 0, "banned_strings": [], "grammar": "", "lora": [], "n_probs": 0},
    **{"max_tokens": 9, "max_new_tokens": 9, "stop": ["x"], "stopping_strings": ["x"], "cache_prompt": True},
    **{"ban_eos_token": False, "extra_body": {}},
}


def ask(endpoint, path, **fields):
    return endpoint.post(path, BODIES.get(path, {"messages": USER}) | fields)


def refused_param(answer):
    assert answer.status_code == 400, answer.text
    return answer.json()["error"]["param"]


def last_prompt(endpoint):
    return endpoint.tokenizer.decode_bytes(endpoint.engine.requests[-1].prompt_ids).decode()


@pytest.mark.parametrize("path", BODIES)
def test_what_is_switched_on_and_unsupported_is_refused(endpoint, path):
    for name, value in SWITCHED_ON.items():
        assert refused_param(ask(endpoint, path, **{name: value})) == name
    assert endpoint.engine.requests == []


@pytest.mark.parametrize("path", BODIES)
def test_the_defaults_of_front_ends_pass(endpoint, path):
    usual = ["penalties", "dry", "top_n_sigma", "top_k", "typ_p", "top_p", "min_p", "xtc", "temperature"]
    for samplers in (usual, [*usual, "adaptive_p"], ";".join(usual), "edkypmxt", ["top_k", "top_p", "infill"], []):
        assert ask(endpoint, path, **FRONT_END_DEFAULTS, samplers=samplers).status_code == 200
    for samplers in (usual[::-1], "kt", ";", [1], 7):
        assert refused_param(ask(endpoint, path, samplers=samplers)) == "samplers"


@pytest.mark.parametrize(
    ("path", "name", "value"),
    [
        (CHAT, "system", "Answer in one word."),
        (CHAT, "stop_sequences", ["France"]),
        (CHAT, "max_output_tokens", 2),
        (CHAT, "previous_response_id", "resp_1"),
        (TEXT, "system", "Answer in one word."),
        (RESPONSES, "reasoning_effort", "none"),
        (RESPONSES, "messages", USER),
        (MESSAGES, "instructions", "Answer in one word."),
        (MESSAGES, "compaction", {"type": "summarize"}),
        (MESSAGES, "mcp_servers", [{"name": "files"}]),
    ],
)
def test_a_field_that_the_route_lacks_is_refused(endpoint, path, name, value):
    assert refused_param(ask(endpoint, path, **{name: value})) == name


def test_no_route_drops_a_field_of_another_that_changes_the_answer():
    """A new field must enter the tables of `refusals`, or the harmless ones here."""
    harmless = {
        *("cache_control", "prediction", "verbosity", "dspark_chat", "dspark_token_origins", "include"),
        *("include_reasoning", "return_progress", "return_token_ids", "return_tokens", "response_fields"),
    }
    for_templates = {*refusals._CHAT_TEMPLATE_FIELDS, "chat_template_kwargs"}
    covered_by_model = {
        ChatRequest: {*refusals.CHAT},
        ResponseRequest: {*refusals.RESPONSE},
        MessageRequest: {*refusals.MESSAGES},
        CompletionRequest: {*refusals.COMPLETION, *for_templates},
        InfillRequest: {*refusals.INFILL, *for_templates},
    }
    all_fields = {name for model in covered_by_model for name in model.model_fields}
    for model, covered in covered_by_model.items():
        assert all_fields - {*model.model_fields, *covered, *harmless} == set(), model.__name__


@pytest.fixture
def anthropic_client(endpoint):
    with anthropic.Anthropic(
        base_url=endpoint.url, api_key="none", max_retries=0, _strict_response_validation=True
    ) as client:
        yield client


def test_anthropics_client_falls_back_from_a_thread_to_the_whole_conversation(endpoint, anthropic_client):
    thread = anthropic_client.beta.messages.thread(
        model="toy", max_tokens=8, system="Be careful.", unsupported_request_behavior="continue_unthreaded"
    )
    for text in ("It is PELICAN.", "What is it?"):
        thread.send({"role": "user", "content": text})
    assert last_prompt(endpoint) == "<system>Be careful.<user>It is PELICAN.<assistant>ok<user>What is it?<assistant>"


def test_anthropics_client_lists_models_and_fills_the_cache(endpoint, anthropic_client):
    assert [model.display_name for model in anthropic_client.models.list()] == ["toy", "org/toy"]
    assert anthropic_client.models.retrieve("toy").lifecycle == "active"
    endpoint.engine.script = [Delta(finish_reason="length")]
    answer = anthropic_client.messages.create(model="toy", max_tokens=0, messages=USER)
    assert (answer.content, answer.stop_reason, endpoint.engine.requests[-1].params.max_tokens) == ([], "max_tokens", 0)


@pytest.mark.parametrize("path", BODIES)
def test_a_malformed_value_is_refused(endpoint, path):
    for name, value in {"repeat_penalty": "2.0", "xtc_probability": 7, "truncation_side": "Right"}.items():
        assert refused_param(ask(endpoint, path, **{name: value})) == name


def test_a_count_refuses_what_the_answer_would(endpoint):
    assert refused_param(ask(endpoint, "/tokenize", system="Be brief.")) == "system"
    assert refused_param(ask(endpoint, f"{MESSAGES}/count_tokens", thread={"type": "create"})) == "thread"
    assert ask(endpoint, f"{MESSAGES}/count_tokens", compaction={}, max_tokens=9, temperature=0).status_code == 200


CALL = {"id": "1", "function": {"name": "f", "arguments": "{}"}}
SEVEN = {"type": "json_schema", "schema": {"const": 7}}


@pytest.mark.parametrize(
    ("path", "fields", "param"),
    [
        (CHAT, {"messages": [*USER, {"role": "assistant", "content": "a", "prefix": True}]}, "messages[1].prefix"),
        (CHAT, {"tools": [{"function": {"name": "f", "input_schema": {}}}]}, "tools[0].function.input_schema"),
        (CHAT, {"tools": [{"function": {"name": "f"}, "parameters": {}}]}, "tools[0].parameters"),
        (
            CHAT,
            {"structured_outputs": {"json": {}, "disable_additional_properties": True}},
            "structured_outputs.disable_additional_properties",
        ),
        (RESPONSES, {"text": {"format": SEVEN}, "response_format": SEVEN}, "text.format.schema"),
        (MESSAGES, {"output_format": SEVEN, "response_format": SEVEN}, "output_format.schema"),
        (CHAT, {"tools": [{"type": "web_search"}]}, "tools[0].type"),
        (RESPONSES, {"input": [{"role": "assistant", "content": "", "tool_calls": [CALL]}]}, "input[0].tool_calls"),
        (RESPONSES, {"reasoning": {"enabled": False}}, "reasoning.enabled"),
        (RESPONSES, {"tools": [{"type": "web_search"}]}, "tools[0].type"),
        (MESSAGES, {"messages": [USER[0] | {"name": "Ann"}]}, "messages[0].name"),
        (MESSAGES, {"tools": [{"name": "f", "parameters": {}}]}, "tools[0].parameters"),
        (MESSAGES, {"tools": [{"name": "f"}, {"type": "function", "function": {"name": "g"}}]}, "tools[1].type"),
        (MESSAGES, {"tools": [{"type": "web_search_20250305", "name": "web_search"}]}, "tools[0].type"),
    ],
)
def test_a_nested_field_that_would_be_lost_is_refused(endpoint, path, fields, param):
    assert refused_param(ask(endpoint, path, **fields)) == param


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (CHAT, {"response_format": SEVEN | {"type": "json_object"}}),
        (CHAT, {"response_format": {"type": "json_object", "json_schema": {"schema": {"const": 7}}}}),
        (RESPONSES, {"text": {"format": SEVEN | {"type": "json_object"}}}),
        (RESPONSES, {"text": {"format": {"type": "text"}}, "response_format": SEVEN}),
    ],
)
def test_a_schema_is_obeyed_wherever_it_stands(endpoint, path, fields):
    endpoint.engine.script = [b"7", (EOS,)]
    assert ask(endpoint, path, **fields).status_code == 200
    allowed = endpoint.engine.requests[-1].params.grammar.allowed()
    assert (allowed[ord("7")], allowed[ord("{")]) == (True, False)


def test_a_summary_or_a_refusal_in_the_history_reaches_the_model(endpoint):
    summary = {"role": "assistant", "content": [{"type": "compaction", "content": "It is PELICAN."}]}
    ask(endpoint, MESSAGES, messages=[summary, *USER])
    assert "<assistant>It is PELICAN.<user>hi" in last_prompt(endpoint)
    ask(endpoint, CHAT, messages=[*USER, {"role": "assistant", "content": None, "refusal": "No."}, *USER])
    assert "<assistant>No.<user>hi" in last_prompt(endpoint)


@pytest.mark.parametrize(("path", "history_field"), [(CHAT, "messages"), (RESPONSES, "input")])
@pytest.mark.parametrize(
    ("turns", "prompt"),
    [
        ([("user", "Ann", "yes"), ("user", "Bob", "no")], "<user>Ann: yes<user>Bob: no"),
        ([("user", "User", "a"), ("assistant", "Bot", "b"), ("user", None, "c")], "<user>a<assistant>b<user>c"),
        (
            [("user", None, "a"), ("assistant", "Pro", "b"), ("assistant", "Con", "c"), ("user", None, "d")],
            "<user>a<assistant>Pro: b\nCon: c<user>d",
        ),
    ],
)
def test_the_model_reads_who_speaks(endpoint, path, history_field, turns, prompt):
    messages = [{"role": role, "name": name, "content": text} for role, name, text in turns]
    assert ask(endpoint, path, **{history_field: messages}).status_code == 200
    assert last_prompt(endpoint) == f"{prompt}<assistant>"


def test_a_system_message_may_last_until_the_users_next(endpoint):
    reminder = {"role": "system", "content": "PELICAN", "clear_at": "next_user_message"}
    ask(endpoint, MESSAGES, messages=[*USER, reminder])
    assert "PELICAN" in last_prompt(endpoint)
    ask(endpoint, MESSAGES, messages=[*USER, reminder, {"role": "assistant", "content": "a"}, *USER])
    assert last_prompt(endpoint) == "<user>hi<assistant>a<user>hi<assistant>"


def test_the_effort_of_the_last_system_message_counts():
    changes = [{"role": "system", "output_config": {"effort": effort}} for effort in ("medium", "low")]
    request = MessageRequest.model_validate(
        {"messages": [*USER, *changes], "max_tokens": 9, "output_config": {"effort": "high"}}
    )
    assert request.as_conversation(parses_reasoning=True).effort == ("messages[2].output_config.effort", "low")


def test_a_tools_examples_reach_the_model():
    tool = {"name": "f", "description": "Finds.", "input_examples": [{"bird": "pelican"}]}
    request = MessageRequest.model_validate({"messages": USER, "max_tokens": 9, "tools": [tool]})
    [listed] = request.as_conversation(parses_reasoning=False).selection.listed
    assert listed.description == 'Finds.\nExample input: {"bird":"pelican"}'

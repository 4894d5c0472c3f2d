"""The request field `dspark_chat`, with which one request is enough for a question of dspark's own chats."""

import json

import pytest

from dspark.app.serving import chat_advice
from dspark.hub import catalog
from dspark.startup.settings import HttpOptions
from dspark.targets.source import open_target
from dspark_spark.http import EndpointSettings
from dspark_spark.http.own_chats import BASE_MODEL_DEFAULT_TOKENS
from dspark_spark.http.settings import ChatAdvice
from dspark_spark.requests.defaults import SamplingDefaults, check_names, read_defaults
from tests.support.settings import endpoint_settings

QWEN = "unsloth/Qwen3.5-4B-MTP-GGUF:Q4_K_M"


@pytest.fixture
def tokenizer(packed_pair):
    return open_target(str(packed_pair.target)).tokenizer()


@pytest.mark.parametrize(
    ("condition", "variables", "reasons"),
    [
        ("enable_thinking is true", "{}", False),
        ("enable_thinking is true", '{"enable_thinking": true}', True),
        ("enable_thinking is not false", "{}", True),
        ("thinking is true", "{}", False),
        ("true", "{}", True),
    ],
)
def test_the_templates_own_default_decides_whether_a_plain_request_reasons(tokenizer, condition, variables, reasons):
    template = "{{ messages[0].content }}<think>{% if not (" + condition + ") %}</think>{% endif %}"
    settings = EndpointSettings(HttpOptions(default_chat_template_kwargs=variables))
    assert chat_advice.is_reasoning_default(settings, tokenizer.with_template(template)) is reasons


def test_the_advised_sampling_yields_to_what_the_request_has(serve_with):
    advice = ChatAdvice({"temperature": 0.8, "top_k": 40}, "A demonstration.")
    with serve_with(EndpointSettings(chat_advice=advice)) as endpoint:
        assert "dspark_chat" not in endpoint.chat().json()
        for fields in ({}, {"top_k": 5}, {"temperature": 0.5}):
            assert endpoint.chat(dspark_chat=True, **fields).json()["dspark_chat"]["note"] == "A demonstration."
        sampling = [(request.params.temperature, request.params.top_k) for request in endpoint.engine.requests]
    assert sampling == [(1, 0), (0.8, 40), (0.8, 5), (0.5, 0)]


@pytest.mark.parametrize(
    ("options", "default_top_p"),
    [({}, 0.95), ({"reasoning_budget": 0}, 0.8), ({"default_chat_template_kwargs": '{"enable_thinking": false}'}, 0.8)],
)
def test_the_makers_sampling_follows_the_reasoning_switch_and_spares_the_api(
    serve_with, tokenizer, options, default_top_p
):
    reasons = chat_advice.is_reasoning_default(endpoint_settings(**options), tokenizer)
    advice = chat_advice.advise(QWEN, "auto", SamplingDefaults(), reasons_by_default=reasons)
    with serve_with(endpoint_settings(chat_advice=advice, **options)) as endpoint:
        endpoint.chat()
        for fields in ({}, {"enable_thinking": True}, {"enable_thinking": False}, {"temperature": 0.5}):
            endpoint.chat(dspark_chat=True, **fields)
        params = [request.params for request in endpoint.engine.requests]
    sampling = [(one.top_p, one.top_k, one.presence_penalty) for one in params]
    assert sampling == [(1, 0, 0), (default_top_p, 20, 1.5), (0.95, 20, 1.5), (0.8, 20, 1.5), (1, 0, 0)]


@pytest.mark.parametrize(
    ("name", "files", "typed", "advised"),
    [
        (QWEN, {"top_k": 5}, {}, {"temperature", "top_k", "top_p", "presence_penalty"}),
        ("qwen3.5-4b-q8_0", {}, {}, {"temperature", "top_k", "top_p", "presence_penalty"}),
        ("qwen3.5-4b-q8_0", {"top_k": 5}, {}, set()),
        ("qwen3.5-4b-q8_0", {"presence_penalty": 0}, {}, {"temperature", "top_k", "top_p"}),
        (QWEN, {}, {"presence_penalty": 0}, {"temperature", "top_k", "top_p"}),
        (QWEN, {}, {"temperature": 1}, set()),
    ],
)
def test_the_makers_sampling_yields_to_the_operator_and_to_a_copys_files(name, files, typed, advised):
    advice = chat_advice.advise(name, "auto", read_defaults(files, "model", typed))
    assert all(one.keys() == advised for one in (advice.sampling, *advice.sampling_by_reasoning.values()))


def test_a_request_may_have_all_sampling_of_the_catalog():
    for model in catalog.read():
        for sampling in filter(None, (model.sampling, model.sampling_without_reasoning)):
            check_names(sampling, model.name)
            assert read_defaults(sampling, model.name).is_sampling_chosen


@pytest.mark.parametrize(("max_tokens", "is_full"), [(5, False), (None, True), (10_000, True)])
@pytest.mark.parametrize("include_usage", [True, False])
def test_a_stream_says_whether_the_context_has_cut_it_off(endpoint, max_tokens, is_full, include_usage):
    endpoint.engine.script = [b"x" * 300]
    options = {"include_usage": include_usage}
    events = endpoint.chat(dspark_chat=True, max_tokens=max_tokens, stream=True, stream_options=options).text
    facts = json.loads(events.split("data: ")[-2])["dspark_chat"]
    assert facts["is_context_full"] == is_full
    assert facts["max_model_len"] == endpoint.engine.max_context


def test_only_a_model_without_a_template_continues_the_plain_text(endpoint, monkeypatch):
    endpoint.engine.max_context = 1000
    texts = {"system": "A tale.", "user": "Once", "assistant": " upon"}
    messages = [{"role": role, "content": texts[role]} for role in ("system", "user", "assistant", "user")]
    assert endpoint.chat(dspark_chat=True, messages=messages).json()["dspark_chat"]["is_base_model"]
    monkeypatch.setattr(endpoint.tokenizer, "template_source", "a template")
    assert not endpoint.chat(dspark_chat=True, messages=messages).json()["dspark_chat"]["is_base_model"]
    plain, templated = endpoint.engine.requests
    assert plain.prompt_ids == tuple(endpoint.tokenizer.encode("A tale.\nOnce upon\nOnce", add_special=True))
    assert plain.params.max_tokens == BASE_MODEL_DEFAULT_TOKENS
    assert b"<user>" in endpoint.tokenizer.decode_bytes(templated.prompt_ids)


def test_each_tokens_origin_comes_with_its_length(endpoint):
    (choice,) = endpoint.chat(dspark_chat=True, dspark_token_origins=True).json()["choices"]
    assert choice["dspark"]["token_bytes"] == [1, 1, 0]

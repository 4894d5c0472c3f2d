"""Sampling parameters that a request leaves out come from the model's generation config and the operator's."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from dspark.app.serving import chat_advice, default_pair, endpoints
from dspark.errors import UserError
from dspark.models.files.gguf_container import GgufContainer
from dspark.random_models.gguf_writer import new_gguf
from dspark.startup.settings import HttpOptions
from dspark.startup.speculative import DEFAULT_DRAFTER
from dspark.targets.generation_config import generation_config
from dspark_spark.http import EndpointSettings
from dspark_spark.requests.defaults import SamplingDefaults, read_defaults

MODEL = {
    "bos_token_id": 1,
    "do_sample": True,
    "temperature": 0.6,
    "top_k": 20,
    "top_p": 0.95,
    "min_p": None,
    "repetition_penalty": 1.05,
    "max_new_tokens": 12,
}


@pytest.fixture
def folder(tmp_path: Path) -> str:
    (tmp_path / "generation_config.json").write_text(json.dumps(MODEL))
    return str(tmp_path)


def test_a_request_gets_what_it_names_and_the_defaults_for_the_rest(serve_with: Callable[..., Any]) -> None:
    with serve_with(EndpointSettings(defaults=read_defaults(MODEL, "model"))) as endpoint:
        endpoint.chat()
        endpoint.chat(temperature=0.9, top_p=1.0, top_k=-1, repetition_penalty=1.0, max_tokens=33)
        endpoint.complete()
        left, named, text = (request.params for request in endpoint.engine.requests)
    assert (left.temperature, left.top_p, left.top_k, left.min_p) == (0.6, 0.95, 20, 0.0)
    assert (left.repetition_penalty, left.max_tokens) == (1.05, 12)
    assert (named.temperature, named.top_p, named.top_k) == (0.9, 1.0, 0)
    assert (named.repetition_penalty, named.max_tokens) == (1.0, 33)
    assert text.max_tokens == 12


def test_the_operator_wins_over_the_model(folder: str, capsys: pytest.CaptureFixture[str]) -> None:
    chosen = endpoints.read_and_print_sampling_defaults(folder, "auto", '{"temperature": 0.1, "max_tokens": 5}')
    assert chosen == SamplingDefaults(0.1, 0.95, 20, 0.0, 1.05, 5)
    said = capsys.readouterr().out
    assert said.count("\n") == 1
    assert "temperature 0.1, top_p 0.95, top_k 20, repetition_penalty 1.05, max_tokens 5" in said


def test_a_gguf_has_the_defaults_of_its_directory(folder: str, tmp_path: Path) -> None:
    with new_gguf(tmp_path / "model.gguf", "llama") as writer:
        writer.add_sampling_temp(MODEL["temperature"])
        writer.add_sampling_top_p(MODEL["top_p"])
        writer.add_sampling_top_k(MODEL["top_k"])
        writer.add_sampling_penalty_repeat(MODEL["repetition_penalty"])
        writer.add_sampling_min_p(0.05)
        writer.add_sampling_mirostat(0)
    expected = endpoints.read_and_print_sampling_defaults(folder, "auto", '{"min_p": 0.05, "max_new_tokens": null}')
    assert endpoints.read_and_print_sampling_defaults(str(tmp_path / "model.gguf"), "auto", "{}") == expected
    assert generation_config("vllm", str(tmp_path / "model.gguf")) == {}

    opened = GgufContainer(tmp_path / "model.gguf")
    with patch("dspark.targets.generation_config.GgufContainer", side_effect=AssertionError("it is read again")):
        assert endpoints.read_and_print_sampling_defaults(str(opened.path), "auto", "{}", gguf=opened) == expected


def test_whose_recommendations_are_taken(folder: str, tmp_path: Path) -> None:
    plain = tmp_path / "plain"
    plain.mkdir()
    assert generation_config("auto", folder) == MODEL
    assert generation_config(folder, "embedded") == MODEL
    assert generation_config("vllm", folder) == {}
    assert generation_config("auto", str(plain)) == {}
    embedded = endpoints.read_and_print_sampling_defaults("embedded", "auto", "{}")
    assert embedded.temperature < 1
    assert embedded.max_tokens is not None
    assert endpoints.read_and_print_sampling_defaults("embedded", "vllm", "{}") == SamplingDefaults()


@pytest.mark.parametrize(
    ("config", "override", "words"),
    [
        ("auto", "{", "--override-generation-config"),
        ("auto", "[]", "--override-generation-config: give a JSON object"),
        ("auto", '{"temprature": 1}', "--override-generation-config: temprature .*temperature"),
        ("auto", '{"temperature": 3}', "--override-generation-config: temperature 3"),
        ("/nonexistent", "{}", "--generation-config /nonexistent: .*generation_config.json"),
    ],
)
def test_a_wrong_value_is_named(folder: str, config: str, override: str, words: str) -> None:
    with pytest.raises(UserError, match=words):
        endpoints.read_and_print_sampling_defaults(folder, config, override)


def test_single_options_win_over_the_json_and_the_model(folder, serve_with):
    values = {"temperature": 0, "top_k": 0, "min_p": 0.1, "presence_penalty": 1.5, "frequency_penalty": -1}
    http = HttpOptions(
        override_generation_config='{"temperature": 2, "top_p": 0.5}', max_tokens=5, repeat_penalty=2, **values
    )
    defaults = endpoints.read_and_print_sampling_defaults(folder, "auto", endpoints.merge_sampling_options(http))
    with serve_with(endpoints.endpoint_settings(http, defaults, {})) as endpoint:
        endpoint.chat()
        endpoint.chat(repetition_penalty=1.2)
        plain, penalized = (request.params for request in endpoint.engine.requests)
    expected = values | {"top_p": 0.5, "max_tokens": 5, "repetition_penalty": 2, "repetition_window": 64}
    assert {name: getattr(plain, name) for name in expected} == expected
    assert (penalized.repetition_penalty, penalized.repetition_window) == (1.2, None)


def test_the_advice_for_chat_clients_leaves_the_defaults_of_the_api_alone(serve_with):
    defaults = read_defaults({"max_new_tokens": 9, "top_p": None}, "model")
    advice = chat_advice.advise("org/Model", "auto", defaults)
    with serve_with(EndpointSettings(defaults=defaults, chat_advice=advice)) as endpoint:
        published = endpoint.get("/props").json()["dspark_chat"]
        endpoint.chat()
        endpoint.chat(**published["sampling"])
        plain, advised = (request.params for request in endpoint.engine.requests)
    assert published["note"] is None
    assert (plain.temperature, plain.top_k, plain.top_p, plain.min_p) == (1, 0, 1, 0)
    assert (advised.temperature, advised.top_k, advised.top_p, advised.min_p) == (0.8, 40, 0.95, 0.05)


@pytest.mark.parametrize(
    ("source", "config", "typed"),
    [
        ("auto", {"top_k": 20}, {}),
        ("auto", {"do_sample": False}, {}),
        ("auto", {}, {"temperature": 1}),
        ("vllm", {}, {}),
    ],
)
def test_no_sampling_is_advised_against_a_choice(source, config, typed):
    assert chat_advice.advise("org/Model", source, read_defaults(config, "model", typed)).sampling == {}


@pytest.mark.parametrize(("free_gib", "expected"), [(8, "(2.8 GB)"), (1, "whether a better one fits")])
def test_the_named_default_model_keeps_its_sampling_and_points_to_a_better_one(monkeypatch, free_gib, expected):
    monkeypatch.setattr("dspark.process.memory.host_memory.free_bytes", lambda: free_gib << 30)
    advice = chat_advice.advise(default_pair.TARGET, "auto", SamplingDefaults())
    unnamed = generation_config(str(DEFAULT_DRAFTER), default_pair.TARGET)
    assert advice.sampling == {"temperature": unnamed["temperature"], "top_p": unnamed["top_p"]}
    assert expected in advice.note

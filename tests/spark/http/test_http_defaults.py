"""Sampling parameters that a request leaves out come from the model's generation config and the operator's."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dspark.app.serving import endpoints
from dspark.errors import UserError
from dspark.random_models.gguf_writer import new_gguf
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
    chosen = endpoints.sampling_defaults(folder, "auto", '{"temperature": 0.1, "max_tokens": 5}')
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
        writer.add_sampling_mirostat(2)
    expected = endpoints.sampling_defaults(folder, "auto", '{"min_p": 0.05, "max_new_tokens": null}')
    assert endpoints.sampling_defaults(str(tmp_path / "model.gguf"), "auto", "{}") == expected
    assert generation_config("vllm", str(tmp_path / "model.gguf")) == {}


def test_whose_recommendations_are_taken(folder: str, tmp_path: Path) -> None:
    plain = tmp_path / "plain"
    plain.mkdir()
    assert generation_config("auto", folder) == MODEL
    assert generation_config(folder, "embedded") == MODEL
    assert generation_config("vllm", folder) == {}
    assert generation_config("auto", str(plain)) == {}
    embedded = endpoints.sampling_defaults("embedded", "auto", "{}")
    assert embedded.temperature < 1
    assert embedded.max_tokens is not None
    assert endpoints.sampling_defaults("embedded", "vllm", "{}") == SamplingDefaults()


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
        endpoints.sampling_defaults(folder, config, override)

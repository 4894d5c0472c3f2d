"""A server says at its start when it cannot chat."""

import shutil

import pytest

from dspark.app.serving import endpoints, standalone
from dspark.startup.settings import DecodingOptions, HttpOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.requests.defaults import SamplingDefaults


@pytest.mark.parametrize("has_template", [True, False])
def test_a_model_without_a_chat_template_is_warned_of(tiny_pair, tmp_path, monkeypatch, capsys, has_template):
    folder = shutil.copytree(tiny_pair.target, tmp_path / "mine")
    if not has_template:
        (folder / "tokenizer_config.json").unlink()
    monkeypatch.setattr(endpoints, "listen", lambda *_: None)
    machine = ModelOptions(str(folder), dtype="fp32", threads=1, slots=1, max_context=32)
    spark = standalone.load_spark(machine, VerifierOptions(decoding=DecodingOptions('{"num_speculative_tokens": 0}')))
    endpoints.serve_endpoint(spark, endpoints.BoundEndpoint(HttpOptions(), []), SamplingDefaults())
    assert ("has no chat template, so dspark's chats continue your text" in capsys.readouterr().out) != has_template


def test_an_unknown_format_of_calls_is_warned_of(tiny_pair, tmp_path, monkeypatch, capsys):
    folder = shutil.copytree(tiny_pair.target, tmp_path / "mine")
    (folder / "chat_template.jinja").write_text("Call {{ tools }} in Morse code. {{ messages[-1].content }}")
    monkeypatch.setattr(endpoints, "listen", lambda *_: None)
    machine = ModelOptions(str(folder), dtype="fp32", threads=1, slots=1, max_context=32)
    spark = standalone.load_spark(machine, VerifierOptions(decoding=DecodingOptions('{"num_speculative_tokens": 0}')))
    endpoints.serve_endpoint(spark, endpoints.BoundEndpoint(HttpOptions(), []), SamplingDefaults())
    assert "warning: the chat template has a format of tool calls" in capsys.readouterr().out

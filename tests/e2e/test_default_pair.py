"""What a bare `dspark serve` starts. The last test downloads the model."""

import json

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli, console
from dspark.app.serving import endpoints, process_setup
from dspark.app.serving.default_pair import TARGET, choose
from dspark.errors import UserError
from dspark.startup.settings import HttpOptions, ModelOptions
from dspark.startup.speculative import DEFAULT_DRAFTER, EMBEDDED_DRAFTER
from tests.e2e.served_model import serving

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("words", "target", "quantization"),
    [
        ([], TARGET, "int8"),
        (["--quantization", "none"], TARGET, "none"),
        (["--dtype", "fp32"], TARGET, "none"),
        (["mine"], "mine", "none"),
        (["--config", "options.yaml"], "filed", "none"),
        (
            ["--speculative-config", json.dumps({"method": "dspark", "model": str(EMBEDDED_DRAFTER)})],
            "embedded",
            "none",
        ),
        (["--speculative-config", json.dumps({"method": "dspark", "model": str(DEFAULT_DRAFTER)})], TARGET, "int8"),
    ],
)
def test_only_a_model_that_nobody_named_is_quantised(words, target, quantization, monkeypatch, tmp_path):
    seen = []

    def prepare(machine):
        seen.append((machine.target, machine.quantization))
        raise typer.Exit

    monkeypatch.chdir(tmp_path)
    (tmp_path / "options.yaml").write_text("target: filed")
    monkeypatch.setattr("dspark.startup.settings.LogOptions.start", lambda *_: None)
    monkeypatch.setattr(endpoints, "open_endpoint", lambda http, **_: endpoints.BoundEndpoint(http, []))
    monkeypatch.setattr("dspark.app.roles.public.register", lambda request, endpoint, target: endpoint)
    monkeypatch.setattr("dspark.hub.hub._cached", lambda *_: tmp_path)
    monkeypatch.setattr("dspark.hub.hub._pin_cached", lambda *_: None)
    monkeypatch.setattr(process_setup, "prepare", prepare)
    CliRunner().invoke(cli.app, ["serve", *words], catch_exceptions=False)
    assert seen == [(target, quantization)]


def test_without_a_hub_the_embedded_model_serves(monkeypatch):
    def unreachable(*_):
        raise OSError("no route")

    said = []
    monkeypatch.setattr(console, "say", said.append)
    monkeypatch.setattr("dspark.hub.hub._cached", lambda *_: None)
    monkeypatch.setattr("dspark.hub.hub._on_hub", unreachable)
    assert choose(ModelOptions(TARGET), HttpOptions(), '{"method": "dspark"}', lambda _: False) == (
        ModelOptions("embedded"),
        HttpOptions(),
    )
    assert f"hf download {TARGET}" in said[0]
    monkeypatch.setattr("dspark.process.installation.packages.has", lambda name: False)
    with pytest.raises(UserError, match="no route"):
        choose(ModelOptions(TARGET), HttpOptions(), '{"method": "dspark"}', lambda _: False)


@pytest.mark.parametrize("target", [TARGET, "org/Other"])
def test_naming_the_default_model_says_what_that_changes(monkeypatch, target):
    said = []
    monkeypatch.setattr(console, "say", said.append)
    choose(ModelOptions(target), HttpOptions(), "{}", lambda name: name == "model")
    assert any("leave out this name" in line for line in said) == (target == TARGET)


def test_it_answers_sensibly_with_accepted_drafts():
    with serving("--draft-deadline-ms", "60000", target=()) as served:
        assert [model.id for model in served.client.models.list()] == [TARGET]
        for name, question, wanted in ((TARGET, "What is 17 + 25?", "42"), (TARGET, "Where is Rome?", "Italy")):
            messages = [{"role": "user", "content": question}]
            answer = served.client.chat.completions.create(model=name, messages=messages, temperature=0, max_tokens=40)
            assert wanted in answer.choices[0].message.content
            assert answer.speculation["accepted"] > 0

"""Which engine takes a model, and that start-up asks once."""

import json
from collections import Counter
from copy import replace

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.doctor import machine as doctor
from dspark.app.serving import (
    cores,
    endpoints,
    local_worker,
    model_setup,
    process_setup,
    standalone,
)
from dspark.errors import UserError
from dspark.models.files import gguf_container
from dspark.native import step_library
from dspark.startup.settings import ModelOptions
from dspark.startup.siblings import SiblingDraftModel
from dspark.targets import outline, source
from tests.support.settings import worker_settings

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="no compiled pass")


@pytest.fixture(autouse=True)
def unprepared(monkeypatch):
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    monkeypatch.setattr(cores, "fast_bf16", lambda: False)


@pytest.mark.parametrize(
    ("pair", "options", "chosen"),
    [
        ("packed_pair", {}, ("packed", "packed", "PackedTarget")),
        ("packed_pair", {"dtype": "fp32"}, ("packed", "fp32", "PackedTarget")),
        ("packed_pair", {"dtype": "bf16"}, ("torch", "bf16", "TorchTarget")),
        ("packed_pair", {"engine": "torch"}, ("torch", "fp32", "TorchTarget")),
        ("packed_pair", {"engine": "packed", "kv_cache_dtype": "int8"}, ("packed", "packed", "PackedTarget")),
        ("tiny_pair", {}, ("torch", "fp32", "TorchTarget")),
    ],
)
def test_the_first_engine_that_can_takes_it_and_loads_what_it_described(request, pair, options, chosen):
    engine = model_setup.open_engine(ModelOptions(str(request.getfixturevalue(pair).target), threads=1, **options))
    model = engine.load(16)
    assert (engine.name, engine.dtype, type(model).__name__) == chosen
    assert model.description == replace(engine.description, layout=model.description.layout)
    assert f"; {engine.portable_kernels or engine.kernels}; {engine.dtype}; " in model.description.layout


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"engine": "torch", "dtype": "packed16"}, "--dtype packed16 needs packed weights, which torch does not run"),
        ({"engine": "torch", "quantization": "int8"}, "--quantization int8 needs packed weights"),
        ({"engine": "torch", "kv_cache_dtype": "int8"}, "--kv-cache-dtype int8 needs packed weights"),
        ({"engine": "packed", "dtype": "bf16"}, "--engine packed: it does not compute in bf16"),
        ({"engine": "packed", "device": "cuda"}, "--engine packed: it runs on CPUs only"),
        ({"dtype": "bf16", "quantization": "int4"}, "--quantization int4 does not go with --dtype bf16"),
    ],
)
def test_contradictions_are_refused_before_any_file_is_read(options, text):
    with pytest.raises(UserError, match=f"^{text}"):
        process_setup.prepare(ModelOptions("no such target", **options))


def test_doctor_lists_the_engines_and_a_file_of_options_names_one(monkeypatch, tmp_path):
    monkeypatch.setattr(doctor, "_check_transports", lambda report: None)
    assert doctor.examine().choices["engines_in_order"] == ["packed", "torch"]
    (tmp_path / "c.yaml").write_text("engine: pakced")
    result = CliRunner().invoke(cli.app, ["worker", "--config", str(tmp_path / "c.yaml")])
    assert "line 1: engine: use 'auto' or 'packed' or 'cuda' or 'torch'" in str(result.exception)
    monkeypatch.setattr(step_library, "library", lambda: None)
    report = doctor.examine(engine="packed")
    assert (report.usable, "need the compiled library" in report.findings[-1]) == (False, True)


def test_a_named_engine_has_no_stand_in(tiny_pair):
    with pytest.raises(UserError, match=r"^--engine packed: .* multiples of 32"):
        model_setup.open_engine(ModelOptions(str(tiny_pair.target), engine="packed"))


def test_a_draft_model_that_no_engine_takes_is_refused_as_a_draft_model(sibling_pair, tmp_path):
    config = json.loads((sibling_pair.drafter / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(config | {"attention_bias": True}))
    with pytest.raises(UserError, match=r"^the draft model .*attention_bias"):
        standalone.resolve_drafter(str(sibling_pair.target), json.dumps({"model": str(tmp_path)}))


def test_a_worker_runs_its_draft_model_on_the_named_engine(sibling_pair):
    from dspark_workers.server import find_drafter

    settings = worker_settings("", str(sibling_pair.target), sibling_pair.drafter, dtype="fp32", engine="torch")
    _, _, spec, loading = find_drafter(settings)
    assert spec.engine(loading.options).name == "torch"


@pytest.mark.expensive_except("draft model-*")
@pytest.mark.parametrize("role", [["serve"], ["spark", "--worker", "tcp://127.0.0.1:9"]])
@pytest.mark.parametrize("drafter", ["shipped", "method", "draft model", "sibling"])
@pytest.mark.system
def test_start_up_opens_target_and_drafter_once(monkeypatch, sibling_pair, role, drafter):
    opened = Counter()

    def count(kind, name):
        def counted(self, *args, original=kind.__init__):
            original(self, *args)
            opened[str(name(self))] += 1

        monkeypatch.setattr(kind, "__init__", counted)

    def end(spark, *_, **__):
        assert spark.engine.link is not None
        spark.engine.link.close()
        raise typer.Exit(7)

    count(gguf_container.GgufContainer, lambda one: "embedded")
    count(source.DirectorySource, lambda one: one.path)
    monkeypatch.setattr(outline, "find_files", lambda *_: pytest.fail("the target was opened as an outline"))
    monkeypatch.setattr(endpoints, "serve_endpoint", end)
    for name in ("start", "wait_ready"):
        monkeypatch.setattr(local_worker.LocalWorker, name, lambda *_: None)
    monkeypatch.setattr(local_worker, "stop_all", lambda workers, drains: None)
    names = ["embedded"] if drafter in ("shipped", "method") else [str(sibling_pair.target), str(sibling_pair.drafter)]
    config = json.dumps({"draft model": {"model": names[-1]}, "method": {"method": "dspark"}}.get(drafter, {}))
    monkeypatch.setattr(
        "dspark.startup.drafter_choice.list_draft_models", lambda _: [SiblingDraftModel(names[-1], 1, ())]
    )
    words = [*role, names[0], "--speculative-config", config, "--port=0", "--threads=1", "--fixed-depth"]
    result = CliRunner().invoke(cli.app, words)
    assert result.exit_code == 7, (result.output, result.exception)
    assert opened == dict.fromkeys(names, 1)

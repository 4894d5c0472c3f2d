"""`dspark ls --suggest`, and its catalog against files that have the published models' shapes."""

import json
import re
from copy import replace

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.serving import chat_advice, default_pair
from dspark.app.storage import suggestions
from dspark.hub import catalog
from dspark.models.engines import register
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import llama_install, offload
from dspark.process.hardware import nvidia
from dspark.process.memory import host_memory
from dspark.random_models import published_sizes, random_gguf
from dspark.startup.memory_use import GIB
from dspark.targets.source import locate
from dspark_spark.requests.defaults import SamplingDefaults
from tests.dspark.hub.other_programs import home  # noqa: F401 (a fixture)


@pytest.mark.parametrize(("free_gib", "largest"), [(2, "360M"), (5, "Qwen3.5-4B"), (14, "gpt-oss"), (28, "35B")])
def test_the_suggestions_follow_the_free_memory(free_gib, largest):
    assert largest in suggestions.suggest(suggestions.FreeModelMemory(free_gib * GIB))[0].model.name


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize(
    ("ram_gib", "vram_gib", "expected"),
    [(2, 0, []), (8, 0, ["qwen3.5:4b"]), (24, 0, ["qwen3.5:4b"]), (32, 0, ["qwen3.6:35b"]), (6, 11, ["gemma4:12b"])],
)
def test_one_model_that_is_fast_on_this_machine_is_recommended_first(ram_gib, vram_gib, expected):
    gpus = [EngineDevice("CUDA0", "", "gpu", vram_gib * GIB, vram_gib * GIB, "CUDA")] if vram_gib else []
    machine = suggestions.FreeModelMemory(ram_gib * GIB, gpus)
    fitting = suggestions.suggest(machine)
    listed = suggestions.as_json(machine, fitting)["suggestions"]
    assert [model["short_name"] for model in listed if model["recommended"]] == expected
    assert re.findall(r"GOOD FOR\n\* (\S+)", suggestions.as_text(machine, fitting)) == expected


@pytest.mark.parametrize("has_run", [False, True])
def test_a_tested_model_is_named_beside_an_untested_recommendation(monkeypatch, has_run):
    models = tuple(replace(model, has_run=has_run) for model in catalog.read())
    monkeypatch.setattr(catalog, "read", lambda: models)
    monkeypatch.setattr(host_memory, "free_bytes", lambda: 8 * GIB)
    machine = suggestions.FreeModelMemory(8 * GIB)
    listing = suggestions.as_text(machine, suggestions.suggest(machine))
    note = chat_advice.advise(default_pair.TARGET, "auto", SamplingDefaults()).note
    for text in (listing, note):
        assert ("SmolLM2-1.7B-Instruct" in text) != has_run


def test_an_ngram_table_counts_as_download_but_not_as_memory():
    (qwen4,) = (
        one.model for one in suggestions.suggest(suggestions.FreeModelMemory(28 * GIB)) if "Qwen4" in one.model.name
    )
    assert qwen4.download_bytes > 28 * GIB
    assert not qwen4.has_run


def test_a_machine_without_memory_gets_a_remedy():
    machine = suggestions.FreeModelMemory(0)
    assert "Close other programs" in suggestions.as_text(machine, suggestions.suggest(machine))


def test_a_card_counts_before_llama_cpp_is_installed(monkeypatch):
    monkeypatch.delenv(nvidia.VISIBLE, raising=False)
    monkeypatch.setattr(nvidia, "list_gpus", lambda: [{"index": "0", "uuid": "a", "free": 11 * GIB, "total": 12 * GIB}])
    monkeypatch.setattr(host_memory, "free_bytes", lambda: 16 * GIB)
    monkeypatch.setattr(llama_install, "built_for_gpus", lambda: False)
    monkeypatch.setattr(llama_install, "detect_backend", lambda: llama_install.CUDA)
    report = json.loads(CliRunner().invoke(app, ["ls", "--suggest", "--json"]).stdout)
    found = {model["name"]: (model["runs_on"], model["tested"]) for model in report["suggestions"]}
    assert found["unsloth/Qwen3.6-35B-A3B-MTP-GGUF:UD-Q4_K_M"] == ("GPU+CPU", False)
    assert found["unsloth/Qwen3.5-9B-MTP-GGUF:Q4_K_M"] == ("GPU", False)
    assert found["HuggingFaceTB/SmolLM2-360M-Instruct"] == ("CPU", True)
    assert "`dspark install llama`" in CliRunner().invoke(app, ["ls", "--suggest"]).stdout


@pytest.mark.parametrize(("name", "base_name"), [("Bonsai-2-9B", "Qwen3.5-9B"), ("Bonsai-2.5-27B", "Qwen3.8-27B")])
def test_bonsai_is_suggested_with_a_caveat_and_the_caches_of_its_base(name, base_name):
    (model,) = (
        one.model for one in suggestions.suggest(suggestions.FreeModelMemory(12 * GIB)) if name in one.model.name
    )
    (base,) = (one for one in catalog.read() if base_name in one.name)
    assert "quality disputed" in model.about
    assert (model.has_run, model.layers, model.footprint) == (False, base.layers, base.footprint)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [one for one in catalog.read() if not re.search("SmolLM|Bonsai|Inkling", one.name)],
    ids=lambda one: one.name,
)
def test_the_catalog_agrees_with_the_engine(model, tmp_path):
    (name,) = (name for name in published_sizes.MODELS if name in model.name.lower())
    path = tmp_path / "model.gguf"
    random_gguf.write(path, random_gguf.published_sizes_of(name, None), "Q4_K_M", lambda line: None, hollow=True)
    engine = register.choose(locate(str(path)).source, ModelEngineOptions(dtype="packed", role="verifier"))
    footprint = engine.footprint()
    assert model.footprint == {field: getattr(footprint, field) for field in model.footprint}
    assert model.layers == engine.description.layers
    tolerance = 0.05 if model.name.endswith(("Q4_K_M", "MXFP4")) else 0.1  # the written file is in Q4_K_M
    assert model.download_bytes == pytest.approx(path.stat().st_size, rel=tolerance)
    loaded_bytes = model.download_bytes - model.on_disk_bytes
    expert_bytes = sum(offload.list_expert_bytes(engine))
    assert model.expert_fraction * loaded_bytes == pytest.approx(expert_bytes, rel=0.01)

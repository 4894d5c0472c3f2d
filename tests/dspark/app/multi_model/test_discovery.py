"""Which models are offered, under which names, and which options are refused."""

import json
import os
import re
import shutil

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.multi_model import folder_models, gateway, scan_cache
from dspark.app.multi_model.discovery import ModelDiscovery
from dspark.app.multi_model.options import ModelSection, MultiModelOptions
from dspark.app.storage import hub_items
from dspark.errors import UserError
from dspark.models.engines.llama_cpp import library
from tests.dspark.app.multi_model.stores import cache_files, gguf_header
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.dspark.hub.other_programs import OWN_HOST, home, pulled, put  # noqa: F401 (a fixture)


def list_names(sections=(), **options):
    return sorted(
        model.name for model in ModelDiscovery(MultiModelOptions(**options), sections).scan() if not model.is_refused
    )


def find_names(discovery, name):
    return [model.name for model in discovery.find(name) if not model.is_refused]


def test_a_folder_offers_its_complete_models_and_none_of_their_companions(tmp_path, packed_pair):
    models = ["one.gguf", "my modèle.gguf", "split-00001-of-00002.gguf", "split-00002-of-00002.gguf", "eyes/x.gguf"]
    models += ["two/q4.gguf", "two/q8.gguf", os.fsdecode(b"caf\xe9.gguf")]
    others = ["._one.gguf", "mmproj-one.gguf", "eyes/mmproj.gguf", "half-00001-of-00002.gguf", "new.gguf.part"]
    for name in [*models, *others, "broken/config.json", "broken/model.safetensors"]:
        put(tmp_path / name)
    (tmp_path / "checkpoint").symlink_to(packed_pair.target)
    (tmp_path / "drafter").symlink_to(packed_pair.drafter)
    (tmp_path / "dangling.gguf").symlink_to("nowhere")
    expected = ["caf\ufffd", "checkpoint", "eyes", "my modèle", "one", "split", "two/q4", "two/q8"]
    assert list_names(models_dir=tmp_path) == expected


def test_the_stores_are_listed_without_asking_the_hub(hub, home):  # noqa: F811
    repositories = {
        "Tiny": hub.files,
        "Encoder": hub.files | {"config.json": b'{"architectures": ["BertModel"]}'},
        "Begun": {"config.json": hub.files["config.json"]},
        "Tiny-GGUF": {"tiny-Q8_0.gguf": b"GGUF", "mmproj-F16.gguf": b"GGUF"},
    }
    for repository, files in repositories.items():
        cache_files(hub.cache, f"org/{repository}", files)
    pulled(home / ".ollama" / "models")
    assert list_names(all_models=True) == ["org/Tiny", "org/Tiny-GGUF:Q8_0", "tiny:1b"]
    sections = [ModelSection("org/Tiny"), ModelSection("fast", "tiny:1b"), ModelSection("org/Absent")]
    assert list_names(sections) == ["fast", "org/Tiny"]
    assert list_names(sections, all_models=True) == ["fast", "org/Tiny", "org/Tiny-GGUF:Q8_0", "tiny:1b"]
    assert hub.asked == []


def test_a_folder_offers_models_at_any_depth(tmp_path, packed_pair, monkeypatch):
    for name in ("maker/one-GGUF/one.gguf", "maker/one-GGUF/MTP/head.gguf", "a/b/c/d/e/q4.gguf", "a/b/c/d/e/q8.gguf"):
        put(tmp_path / name)
    (tmp_path / "maker" / "tuned").symlink_to(packed_pair.target)
    (tmp_path / "maker" / "loop").symlink_to(tmp_path)
    expected = ["a/b/c/d/e/q4", "a/b/c/d/e/q8", "maker/one-GGUF", "maker/tuned"]
    assert list_names(models_dir=tmp_path) == expected
    discovery = ModelDiscovery(MultiModelOptions(models_dir=tmp_path), [])
    assert [find_names(discovery, name.upper()) for name in expected] == [[name] for name in expected]
    monkeypatch.setattr(folder_models, "MAX_NESTED_FOLDERS", 1)
    discovery.scan()
    assert discovery.folder.skipped_folder


def test_a_nested_folder_leaves_its_name_to_the_cache(hub, home):  # noqa: F811
    snapshot = cache_files(hub.cache, "org/Tiny", hub.files)
    put(home / "models" / "org" / "Tiny" / "copy.gguf")
    discovery = ModelDiscovery(MultiModelOptions(all_models=True, models_dir=home / "models"), [])
    assert [model.path for model in discovery.find("org/Tiny")] == [snapshot]
    assert [model.is_refused for model in discovery.scan()] == [False, True]


@pytest.mark.parametrize("name", ["tiny", "Tiny", "tiny:1b", "org/Tiny-1B", "org/tiny-1b"])
def test_a_section_without_files_keeps_its_names(hub, home, name):  # noqa: F811
    cache_files(hub.cache, "org/Tiny-1B", hub.files)
    sections = [ModelSection("tiny", str(home / "unmounted"), ["org/Tiny-1B"])]
    discovery = ModelDiscovery(MultiModelOptions(all_models=True), sections)
    assert [(model.name, model.is_refused) for model in discovery.find(name)] == [("tiny", True)]
    assert all(model.is_refused for model in discovery.scan())


@pytest.mark.parametrize("section", [None, ModelSection("tiny"), ModelSection("mine", "tiny")])
@pytest.mark.parametrize("is_in_models_dir", [True, False])
def test_a_name_does_not_pass_on_when_its_files_vanish(hub, home, monkeypatch, section, is_in_models_dir):  # noqa: F811
    cache_files(hub.cache, "org/Tiny-1B", hub.files)
    file = put(home / "models" / "tiny" / "mine.gguf")
    monkeypatch.chdir(home if is_in_models_dir else home / "models")
    options = MultiModelOptions(all_models=True, models_dir=home / "models" if is_in_models_dir else None)
    discovery = ModelDiscovery(options, [section] if section else [])
    name = section.name if section else "tiny"
    if not (section or is_in_models_dir):  # a request never names a path
        assert find_names(discovery, name) == ["org/Tiny-1B"]
        return
    assert [model.path for model in discovery.find(name)] == [file]
    shutil.rmtree(file.parent)
    assert find_names(discovery, name) == []
    put(file)
    assert [model.path for model in discovery.find(name)] == [file]


def test_every_name_of_a_model_gets_its_section(hub, home):  # noqa: F811
    cache_files(hub.cache, "org/Tiny-3B-GGUF", {"m-Q8_0.gguf": b"GGUF"})
    pulled(home / ".ollama" / "models", f"{OWN_HOST}/library/other/latest")
    of_hub = ModelSection("tiny:3b")
    of_ollama = ModelSection("Other")
    for all_models in (True, False):
        discovery = ModelDiscovery(MultiModelOptions(all_models=all_models), [of_hub, of_ollama])
        for name in ("tiny:3b", "org/Tiny-3B-GGUF", "org/Tiny-3B-GGUF:q8_0", "other", "other:latest"):
            assert [model.section for model in discovery.find(name)] == [of_ollama if "other" in name else of_hub], name


def test_a_gguf_that_needs_llama_cpp_is_offered_once_that_is_installed(tmp_path, monkeypatch):
    monkeypatch.setattr(scan_cache, "SETTLED_AFTER_NS", 0)
    monkeypatch.delenv(library.SWITCH, raising=False)
    (tmp_path / "olmo.gguf").write_bytes(gguf_header("olmo2", notes="x" * 100_000))
    monkeypatch.setattr(library, "obstacle", lambda: "it is not installed")
    discovery = ModelDiscovery(MultiModelOptions(models_dir=tmp_path), [])
    assert "install llama`" in discovery.scan()[0].summary.refusal
    monkeypatch.setattr(library, "obstacle", lambda: None)
    assert find_names(discovery, "olmo") == ["olmo"]


def test_only_what_is_named_or_has_changed_is_read(hub, home, monkeypatch):  # noqa: F811
    monkeypatch.setattr(scan_cache, "SETTLED_AFTER_NS", 0)
    for number in range(5):
        cache_files(hub.cache, f"org/M{number}-1B", hub.files)
    read = []
    list_repository = hub_items.list_repository
    monkeypatch.setattr(hub_items, "list_repository", lambda name: read.append(name) or list_repository(name))
    discovery = ModelDiscovery(MultiModelOptions(all_models=True), [])
    for name in ("org/M1-1B", "m1:1b", "org/m1-1b", "org/Absent", "absent"):
        discovery.find(name)
    assert read == ["org/M1-1B"]
    discovery.scan()
    read.clear()
    folder = hub.cache / "models--org--M2-1B"
    os.utime(next(folder.glob("snapshots/*")), (1, 1))
    assert len(discovery.scan()) == 5
    assert read == ["org/M2-1B"]
    cache_files(hub.cache, "org/M2-1B", {"m-Q8_0.gguf": b"GGUF"})
    put(hub.cache / "models--org--M3-1B" / "refs" / "main", "another commit")
    names = [model.name for model in discovery.scan() if not model.is_refused]
    assert sorted(names) == ["org/M0-1B", "org/M1-1B", "org/M2-1B", "org/M2-1B:Q8_0", "org/M4-1B"]


@pytest.mark.parametrize(
    ("words", "config", "message"),
    [
        ("--models-max 2", {}, "--models-max needs a server of several models"),
        ("--sleep-idle-seconds 60", {}, "--sleep-idle-seconds needs a server of several models"),
        ("--all-models org/Tiny", {}, "leave out 'org/Tiny'"),
        ("--all-models -d --drafter x", {}, "--drafter belongs to one model"),
        ('--all-models -sc {"model":"x"}', {}, "--speculative-config belongs to one model"),
        ("--all-models", {"alias": "x"}, "--served-model-name belongs to one model"),
        ("--all-models -dp 2", {}, "--data-parallel-size 2 does not work with several models"),
        ("--all-models --invite", {}, "--invite does not work with several models"),
        ("--models-dir absent", {}, "--models-dir absent: No such file"),
        ("", {"models": {"a": {"api-key": "x"}}}, "models.a: --api-key holds for the whole server"),
        ("", {"models": {"a": {"compute": "always"}}}, "models.a: --compute always does not work"),
        ("", {"models": {"a": {"slots": "many"}}}, "models.a.slots: "),
        ("", {"models": ["a"]}, "not a list: write `models: {NAME: {target: MODEL}}`"),
        ("", {"models": {"qwen3.5": "a.gguf"}}, "not one value: write `qwen3.5: {target: MODEL}`"),
        ("", {"models": None}, "models: it has no value"),
        ("", {"models": {}}, "models: it has no value"),
        ("--models-dir .", {"models": {"twin": {"slots": 1}}}, "twin stands for several models"),
    ],
)
def test_what_cannot_apply_is_refused_at_the_start(words, config, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dspark.process.output.logs.configure", lambda *arguments: None)
    monkeypatch.setattr(gateway.endpoints, "listen", lambda *arguments, **options: None)
    put(tmp_path / "config.json", json.dumps(config))
    put(tmp_path / "twin.gguf")
    put(tmp_path / "twin" / "other.gguf")
    with pytest.raises(UserError, match=re.escape(message)):
        CliRunner().invoke(app, ["serve", "--port=0", "--config=config.json", *words.split()], catch_exceptions=False)

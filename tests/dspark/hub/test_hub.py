"""Targets by their hub name: the real client and its cache, against a hub on loopback."""

import hashlib
import json
from pathlib import PureWindowsPath

import pytest

from dspark.drafters import draft_model
from dspark.hub import hub_api
from dspark.hub.hub import locate, locate_drafter
from dspark.hub.hub_cache import cached_snapshot
from dspark.models.config import ModelConfigError
from dspark.models.files import safetensors_file
from dspark.models.files.weight_files import INDEX, PHRASES, SINGLE
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import hf_config, write_target
from dspark.targets.generation_config import generation_config
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.hub.local_hub import COMMIT

INDEX_OF_TWO = json.dumps({"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}).encode()


@pytest.mark.parametrize("variable", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
def test_a_timeout_of_years_is_no_error(hub, monkeypatch, variable):
    monkeypatch.setattr(f"huggingface_hub.constants.{variable}", 1_500_000_000)
    assert open_target("org/Tiny").name == "org/Tiny"
    assert hub.downloads


def test_a_model_is_downloaded_once(hub, tmp_path, capsys):
    hub.files |= {"consolidated.safetensors": b"copy", "generation_config.json": b'{"top_k": 7}'}
    source = open_target("org/Tiny")
    assert (source.name, source.identity()) == ("org/Tiny", open_target(str(tmp_path / "original")).identity())
    assert "downloading org/Tiny (1 MB)" in capsys.readouterr().err
    hub.asked.clear()
    assert open_target("org/Tiny").tokenizer().has_chat_template
    assert generation_config("auto", "org/Tiny") == {"top_k": 7}
    assert hub.asked == []


def test_an_embedding_model_gets_its_modules_also_in_a_snapshot_that_lacks_them(hub):
    kinds = {"Transformer": "", "Pooling": "1_Pooling"}
    modules = [{"type": f"sentence_transformers.models.{kind}", "path": path} for kind, path in kinds.items()]
    hub.files |= {"modules.json": json.dumps(modules).encode(), "1_Pooling/config.json": b'{"pooling_mode": "cls"}'}
    snapshot = locate("org/Tiny").download()
    (snapshot / "1_Pooling" / "config.json").unlink()
    assert (open_target("org/Tiny").path / "1_Pooling" / "config.json").is_file()
    hub.asked.clear()
    open_target("org/Tiny")
    assert hub.asked == []


def test_a_drafter_is_downloaded_once(hub, tiny_pair, tmp_path, monkeypatch):
    hub.files = {file.name: file.read_bytes() for file in tiny_pair.drafter.iterdir()}
    assert (locate_drafter("org/Tiny").download() / "model.safetensors").read_bytes() == hub.files["model.safetensors"]
    hub.asked.clear()
    monkeypatch.chdir(tmp_path)
    assert locate_drafter("org/Tiny").download().is_dir()
    assert not locate_drafter("original/checkpoint").download().exists()
    assert hub.asked == []


def test_a_draft_model_keeps_its_name_in_a_path_of_windows(hub):
    assert draft_model.sizes(PureWindowsPath("org/Tiny")) == open_target("org/Tiny").config


def test_a_drafters_phrases_come_with_it(hub, tiny_pair):
    hub.files = {file.name: file.read_bytes() for file in tiny_pair.drafter.iterdir()} | {PHRASES: b"packed"}
    assert (locate_drafter("org/Tiny").download() / PHRASES).read_bytes() == b"packed"


def test_an_interrupted_download_goes_on(hub):
    del hub.files["model.safetensors"]
    hub.files |= {INDEX: INDEX_OF_TWO, "1.safetensors": b"1", "2.safetensors": b"2"}
    source = open_target("org/Tiny")
    (source.path / "2.safetensors").unlink()
    with pytest.raises(ModelConfigError, match=r"2\.safetensors is missing"):
        source.identity()
    assert (open_target("org/Tiny").path / "2.safetensors").read_bytes() == b"2"


def test_an_unknown_family_is_refused_before_its_weights_come(hub):
    hub.files["config.json"] = json.dumps(hf_config("MixtralForCausalLM")).encode()
    with pytest.raises(ModelConfigError, match=r"^architectures"):
        open_target("org/Tiny")
    assert not any("safetensors" in path for path in hub.asked)


@pytest.mark.parametrize(
    ("status", "remedy"),
    [((404, "RepoNotFound"), "check the name"), ((403, "GatedRepo"), "accept"), ((403, ""), "hf download org/Tiny ")],
)
def test_a_refusal_is_one_line_with_the_next_command(hub, status, remedy):
    hub.status = status
    with pytest.raises(ModelConfigError, match=f"^--target org/Tiny: .*{remedy}.*$"):
        open_target("org/Tiny")


def test_paths_never_go_to_the_hub(hub, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_target(tmp_path / "org" / "Tiny")
    assert open_target("org/Tiny").name == "tiny"
    for missing in ("./model", "models/missing.gguf", "a/b/c"):
        with pytest.raises(ModelConfigError, match="there is no file or folder"):
            open_target(missing)
    assert hub.asked == []


@pytest.mark.parametrize("opened", [open_target, open_outline])
def test_an_index_that_outlived_its_shards_is_not_obeyed(hub, tmp_path, opened):
    hub.files |= {INDEX: INDEX_OF_TWO, "1.safetensors": b"1"}
    assert opened("org/Tiny").identity() == open_target(str(tmp_path / "original")).identity()


def test_the_hub_is_asked_once_whether_an_index_is_stale(hub):
    del hub.files[SINGLE]
    hub.files |= {INDEX: INDEX_OF_TWO, "1.safetensors": b"1", "2.safetensors": b"2"}
    open_outline("org/Tiny").files.weights()
    hub.asked.clear()
    assert (open_outline("org/Tiny").files.weights(), hub.asked) == (["1.safetensors", "2.safetensors"], [])


def test_a_repository_with_both_layouts_gives_the_shards(hub):
    """Earlier releases did the same, and their identity of the target must match."""
    hub.files |= {INDEX: INDEX_OF_TWO, "1.safetensors": b"1", "2.safetensors": b"2"}
    assert sorted(file.name for file in open_target("org/Tiny").path.glob("*.safetensors")) == [
        "1.safetensors",
        "2.safetensors",
    ]


def test_weights_that_another_tool_has_put_into_the_snapshot_do_not_count(hub):
    source = open_target("org/Tiny")
    identity = source.identity()
    (source.path / "consolidated.safetensors").write_bytes(b"a copy in another layout")
    assert open_target("org/Tiny").identity() == open_outline(str(source.path)).identity() == identity


@pytest.mark.parametrize("places", [[], {"a": 1}, {"a": ["x"]}, {"a": "x" * 300}], ids=lambda places: str(places)[:12])
def test_an_index_without_names_of_files_is_refused(hub, places):
    hub.files = {"config.json": hub.files["config.json"], "1.safetensors": b"1"}
    hub.files[INDEX] = json.dumps({"weight_map": places}).encode()
    with pytest.raises(ModelConfigError, match=r"index\.json: weight_map does not name a file"):
        open_target("org/Tiny")


MIRRORS = {
    "size only in lfs": lambda entry: entry.pop("size"),
    "size of the pointer": lambda entry: entry.update(size=134),
    "no size": lambda entry: (entry.pop("size"), entry["lfs"].update(size=None)),
    "no digest": lambda entry: entry["lfs"].update(sha256=None),
    "lfs without a field": lambda entry: entry["lfs"].pop("pointerSize"),
    "name only": lambda entry: [entry.pop(field) for field in ("size", "lfs", "blobId")],
}


@pytest.mark.parametrize("mirror", MIRRORS)
def test_a_mirror_may_leave_out_any_field_of_a_file(hub, mirror):
    weights = hub.files[SINGLE]

    def edit(info):
        entry = next(entry for entry in info["siblings"] if entry["rfilename"] == SINGLE)
        entry["lfs"] = {"size": len(weights), "sha256": hashlib.sha256(weights).hexdigest(), "pointerSize": 134}
        MIRRORS[mirror](entry)

    hub.edit_listing = edit
    assert (open_target("org/Tiny").path / SINGLE).read_bytes() == weights


@pytest.mark.parametrize("field", ["sha", "siblings"])
def test_a_listing_without_commit_or_files_is_named_as_the_cause(hub, field):
    hub.edit_listing = lambda info: info.pop(field)
    with pytest.raises(ModelConfigError, match=r"listing lacks the commit or the files.*hf download"):
        open_target("org/Tiny")


def test_an_empty_reference_names_no_snapshot(hub):
    snapshot = open_target("org/Tiny").path
    (hub_api.folder_of("org/Tiny") / "refs" / "main").write_text("")
    assert cached_snapshot("org/Tiny") is None
    assert open_target("org/Tiny").path == snapshot


def test_a_rank_that_has_opened_the_reference_reads_it_whole(hub):
    reference = open_target("org/Tiny").path.parents[1] / "refs" / "main"
    reference.write_text("an older commit")
    (reference.parents[1] / "snapshots" / COMMIT / SINGLE).unlink()
    with reference.open() as opened:
        open_target("org/Tiny")
        assert opened.read() == "an older commit"
    assert reference.read_text() == COMMIT
    assert list(reference.parent.iterdir()) == [reference]


@pytest.mark.parametrize("has_both", [True, False])
def test_mistrals_vocabulary_is_fetched_where_there_is_no_other(hub, has_both):
    hub.files["tekken.json"] = hub.files["tokenizer.json"] if has_both else hub.files.pop("tokenizer.json")
    assert (locate("org/Tiny").download() / "tekken.json").is_file() != has_both
    hub.asked.clear()
    assert (locate("org/Tiny").download().name, hub.asked) == (COMMIT, [])


def test_a_shard_with_only_a_vision_tower_is_not_downloaded_and_still_counts_for_the_identity(hub, tmp_path):
    whole = tiny_hybrid.write(tmp_path / "whole")
    tensors = safetensors_file.map_raw_tensors(whole / SINGLE)
    places = {name: "2.safetensors" if "visual" in name else "1.safetensors" for name in tensors}
    for file in set(places.values()):
        safetensors_file.write(whole / file, {name: tensors[name] for name in tensors if places[name] == file})
    (whole / SINGLE).unlink()
    (whole / INDEX).write_text(json.dumps({"weight_map": places}))
    hub.files = {file.name: file.read_bytes() for file in whole.iterdir()}
    snapshot = open_target("org/Tiny").path
    assert [name for name in hub.downloads if name.endswith(".safetensors")] == ["1.safetensors"]
    hub.asked.clear()
    sources = [open_target(str(where)) for where in ("org/Tiny", snapshot, whole)]
    assert len({(source.identity(), len(list(source.stored()))) for source in sources}) == 1
    assert open_outline(str(snapshot)).identity() == sources[0].identity()  # as a worker opens it after an update
    assert hub.asked == []

"""A cache that is damaged, full or read-only; the hub is the one on loopback."""

import errno
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import hf_hub_download
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.models.config import ModelConfigError
from dspark.targets.source import open_target

WEIGHTS = "model.safetensors"
DAMAGES = {"cut": lambda data: data[: len(data) // 2], "zeroed": lambda data: data[:-9000].ljust(len(data), b"\0")}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", [WEIGHTS, "tokenizer.json", "config.json"])
def test_doctor_names_a_damaged_file_and_the_command_that_mends_it(hub, name, damage):
    file = open_target("org/Tiny").path / name
    assert CliRunner().invoke(app, ["doctor", "org/Tiny"]).exit_code == 0
    file.write_bytes(DAMAGES[damage](hub.files[name]))
    result = CliRunner().invoke(app, ["doctor", "org/Tiny"])
    assert (result.exit_code, f"{name}: its digest is not the hub's" in result.output) == (1, True)
    *_, repository, named, _, commit, force = result.output.split("`")[1].split()
    hf_hub_download(repository, named, revision=commit, force_download=force == "--force-download")
    assert file.read_bytes() == hub.files[name]


def test_a_config_that_was_edited_in_the_cache_is_used_as_it_is(hub):
    file = open_target("org/Tiny").path / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"max_position_embeddings": 777}))
    hub.asked.clear()
    assert (open_target("org/Tiny").config.max_context, hub.asked) == (777, [])


def test_a_missing_tokenizer_config_is_fetched_and_asked_for_once(hub):
    file = open_target("org/Tiny").path / "tokenizer_config.json"
    file.unlink()
    assert open_target("org/Tiny").tokenizer().has_chat_template
    file.unlink()
    del hub.files[file.name]
    open_target("org/Tiny")
    hub.asked.clear()
    assert (open_target("org/Tiny").tokenizer().has_chat_template, hub.asked) == (False, [])


def test_a_full_or_read_only_cache_is_not_blamed_on_the_network(hub, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=0))
    with pytest.raises(ModelConfigError, match=r"the cache \S+ is full .*HF_HUB_CACHE"):
        open_target("org/Tiny")

    def read_only(path, **_):
        raise OSError(errno.EROFS, "Read-only file system", str(path))

    monkeypatch.setattr(Path, "mkdir", read_only)
    with pytest.raises(ModelConfigError, match=r"cannot be written \(Read-only.*HF_HUB_CACHE"):
        open_target("org/Tiny")


def test_a_directory_of_ones_own(tiny_pair, tmp_path):
    folder = shutil.copytree(tiny_pair.target, tmp_path / "mine")
    assert CliRunner().invoke(app, ["doctor", str(folder)]).exit_code == 0
    data = (folder / WEIGHTS).read_bytes()
    (folder / WEIGHTS).write_bytes(data[: len(data) // 2].ljust(len(data), b"\0"))
    (folder / "tokenizer.json").write_text('{"version": "1.')
    shown = CliRunner().invoke(app, ["doctor", str(folder)]).output
    assert ("is all zeros" in shown, "tokenizer.json: is no whole tokenizer" in shown) == (True, True)
    with pytest.raises(ModelConfigError, match=r"tokenizer\.json is no whole tokenizer"):
        open_target(str(folder)).tokenizer()

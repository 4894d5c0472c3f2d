"""A cache that is damaged, full or read-only; the hub is the one on loopback."""

import errno
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.models.config import ModelConfigError
from dspark.targets.loading import load_for_serving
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


@pytest.mark.parametrize("dtype", ["packed", "fp32"])
def test_zeroed_weights_of_ones_own_are_not_served(packed_pair, tmp_path, dtype):
    folder = shutil.copytree(packed_pair.target, tmp_path / "mine")
    data = (folder / WEIGHTS).read_bytes()
    (folder / WEIGHTS).write_bytes(DAMAGES["zeroed"](data))
    with pytest.raises(ModelConfigError, match=r"mine is damaged, its \S+ is all zeros"):
        load_for_serving(open_target(str(folder)), device="cpu", dtype=dtype)


@pytest.mark.parametrize(
    ("edit", "warned"),
    [
        (
            lambda t: {"model.layers.1.mlp.up_proj.weight": torch.zeros_like(t["model.layers.1.mlp.up_proj.weight"])},
            True,
        ),
        (
            lambda t: {
                "model.layers.1.mlp.down_proj.weight": torch.zeros_like(t["model.layers.1.mlp.down_proj.weight"])
            },
            False,
        ),
        (lambda _: {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.zeros(16)}, False),
        (lambda t: {name: tensor.double() for name, tensor in t.items()}, False),
    ],
    ids=["a layer", "a layer switched off", "never read", "F64"],
)
def test_what_may_be_a_makers_intent_is_served(packed_pair, tmp_path, caplog, edit, warned):
    folder = shutil.copytree(packed_pair.target, tmp_path / "mine")
    tensors = load_file(packed_pair.target / WEIGHTS)
    save_file(tensors | edit(tensors), folder / WEIGHTS)
    load_for_serving(open_target(str(folder)), device="cpu", dtype="fp32")
    assert ("may be damaged, its model.layers.1.mlp.up_proj.weight is all zeros" in caplog.text) == warned

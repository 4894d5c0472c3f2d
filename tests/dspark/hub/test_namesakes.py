"""Copies of the catalog's models under other names, and the advice when Ollama's copy cannot be read."""

import json
import re

import gguf
import numpy as np
import pytest

from dspark.app.storage.stored_models import inspect_foreign_model
from dspark.hub import catalog, family_names
from dspark.hub.stores import ModelStore
from dspark.models.config import ModelConfigError
from dspark.targets.source import open_target
from tests.dspark.hub.other_programs import OWN_HOST, put

QWEN = "unsloth/Qwen3.5-4B-MTP-GGUF:Q4_K_M"
LARGER_QWEN = "unsloth/Qwen3.5-9B-MTP-GGUF:Q4_K_M"


@pytest.mark.parametrize(
    "name",
    [
        "qwen3.5:4b",
        "qwen3.5:4b-q8_0",
        "Qwen/Qwen3.5-4B",
        "hf.co/unsloth/Qwen3.5-4B-GGUF:Q8_0",
        "qwen/qwen3.5-4b@q4_k_m",
        "qwen3.5-4b-ud-q4_k_xl",
        "qwen3.5-4b.bf16",
    ],
)
def test_a_copy_is_recognised(name):
    assert family_names.find_catalog_equivalent(name).name == QWEN


@pytest.mark.parametrize(
    "name", ["Qwen/Qwen3.5-4B-Base", "qwen3.5:14b", "qwen3:4b", "me/Qwen3.5-4B-Poet", "qwen3.5", ""]
)
def test_another_model_is_no_copy(name):
    assert family_names.find_catalog_equivalent(name) is None


def test_every_entry_is_its_own_namesake():
    assert tuple(family_names.find_catalog_equivalent(model.name) for model in catalog.read()) == catalog.read()


def write_unreadable_model(home, name, layers):
    """Write a model with a vision tower in its file, which is a mark of Ollama's own layout, and return that file."""
    root = home / ".ollama" / "models"
    listed = [
        {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{blob}"} for kind, blob in layers
    ]
    put(root / "manifests" / OWN_HOST / "library" / name.replace(":", "/"), json.dumps({"layers": listed}))
    file = put(root / "blobs" / "sha256-own")
    writer = gguf.GGUFWriter(file, "qwen35")
    for tensor in ("token_embd.weight", "v.patch_embed.weight"):
        writer.add_tensor(tensor, np.ones((4, 4), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return file


@pytest.mark.parametrize(
    "layers",
    [[("model", "own")], [("tensor", "own")], [("model", "own")] * 2, [("model", "missing")]],
    ids=["own layout", "no GGUF", "several parts", "missing"],
)
@pytest.mark.parametrize(
    ("name", "offered"),
    [
        ("qwen3.5:4b", [QWEN]),
        ("qwen3.5:9b-q8_0", [LARGER_QWEN]),
        ("qwen3.5:latest", [QWEN, LARGER_QWEN]),
        ("qwen3.5:2b", [QWEN, LARGER_QWEN]),
        ("unheard-of:2b", []),
    ],
)
def test_a_refusal_names_the_catalogs_copy(home, layers, name, offered):
    file = write_unreadable_model(home, name, layers)
    with pytest.raises(ModelConfigError) as error:
        open_target(name.removesuffix(":latest"))
    in_listings = inspect_foreign_model(name, file, ModelStore.OLLAMA).summary.refusal
    for refusal in (str(error.value), in_listings):
        assert re.findall(r"(\S+) \([\d.]+ GB\)", refusal) == offered

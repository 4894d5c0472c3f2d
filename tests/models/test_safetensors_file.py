"""Safetensors files read in place: the library's own tensors, and files that are broken."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from dspark.models.config import ModelConfigError
from dspark.models.files import safetensors_file
from dspark.models.files.stored_tensor import as_floats

TENSORS = {
    "half": torch.randn(3, 64).to(torch.float16),
    "brain": torch.randn(5, 32).to(torch.bfloat16),
    "norm": torch.randn(32),
    "one": torch.tensor([0.5], dtype=torch.bfloat16),
    "map": torch.tensor([4, 5, 9]),
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    save_file(TENSORS, tmp_path / "model.safetensors", metadata={"format": "pt"})
    return tmp_path / "model.safetensors"


def test_tensors_are_the_librarys(file: Path) -> None:
    floats = frozenset(TENSORS) - {"map"}
    found = dict(safetensors_file.stored(file, floats))
    assert found.keys() == floats
    for name in floats:
        assert found[name].shape == tuple(TENSORS[name].shape)
        assert np.array_equal(as_floats(found[name]).reshape(-1), TENSORS[name].float().reshape(-1).numpy())
    assert safetensors_file.names(file) == sorted(TENSORS, key=safetensors_file.names(file).index)
    found_map = safetensors_file.integers(file, "map")
    assert found_map is not None
    assert found_map.tolist() == [4, 5, 9]
    assert safetensors_file.integers(file, "absent") is None


def test_other_types_are_named(file: Path) -> None:
    with pytest.raises(ModelConfigError, match="map is stored as I64"):
        list(safetensors_file.stored(file))
    with pytest.raises(ModelConfigError, match="not as integers"):
        safetensors_file.integers(file, "norm")


def test_files_that_are_not_whole_say_so(file: Path) -> None:
    whole = file.read_bytes()
    length = int.from_bytes(whole[:8], "little")
    header = json.loads(whole[8 : 8 + length])
    header["norm"]["data_offsets"] = [5, 1 << 40]
    beyond = json.dumps(header).encode()
    for content in (
        b"",
        whole[:7],
        whole[:40],
        (1 << 63).to_bytes(8, "little") + whole[8:],
        whole[:8] + b"x" * length,
        whole[: 8 + length + 10],
        len(beyond).to_bytes(8, "little") + beyond + whole[8 + length :],
    ):
        file.write_bytes(content)
        with pytest.raises(ModelConfigError, match="not a whole safetensors file"):
            dict(safetensors_file.stored(file, frozenset(TENSORS) - {"map"}))

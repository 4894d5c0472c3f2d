"""Safetensors files read in place: the library's own tensors, and files that are broken."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from dspark.models.config import ModelConfigError
from dspark.models.files import safetensors_file
from dspark.models.files.stored_tensor import StoredTensor, as_floats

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


def with_header(file: Path, header: object, size: int = 4096) -> Path:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    file.write_bytes(len(text).to_bytes(8, "little") + text + bytes(size))
    return file


def entry(dtype: object = "BF16", shape: object = (32, 64), offsets: object = (0, 4096)) -> dict[str, object]:
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


@pytest.mark.parametrize(
    ("header", "said"),
    [
        ({"w": entry(shape=(32, 262144))}, r"w has 4096 bytes for BF16 \[32, 262144\]"),
        ({"w": entry(shape=(32, 32))}, "w has 4096 bytes"),
        ({"w": entry("F64", (32, 32))}, "w has 4096 bytes"),
        ({"w": entry(shape=(-32, -64))}, "w has no valid"),
        ({"w": entry(shape=(32.0, 64))}, "w has no valid"),
        ({"w": entry(offsets=(0,))}, "w has no valid"),
        ({"w": entry(dtype=["BF16"])}, "w has no valid"),
        ({"w": None}, "w has no valid"),
        ({"w": entry(offsets=(8, 4104))}, "w lies outside"),
        ({"w": entry(shape=(0, 1 << 70), offsets=(0, 0))}, "w has a shape that no array"),
        ({"w": entry(shape=(32, 0), offsets=(0, 0))}, "w is empty"),
        ({"v": entry(), "w": entry()}, "w shares bytes with v"),
        ({"w:Q8_0": entry("U8", (32, 34 * 1024))}, "w:Q8_0 has 4096 bytes"),
        ({"w:Q8_0": entry("U8", (32, 128))}, "w:Q8_0 is no matrix of whole blocks"),
        ({"w:Q4_0": entry("U8", (18,), (0, 18))}, "w:Q4_0 is no matrix of whole blocks"),
        ([], "no JSON object"),
        pytest.param(b"[" * 100_000, "no JSON object", id="nested"),
    ],
)
def test_a_damaged_header_names_file_and_tensor(file: Path, header: object, said: str) -> None:
    with pytest.raises(ModelConfigError, match=f"^{file}.*{said}.*: download it again$"):
        dict(safetensors_file.stored(with_header(file, header)))


def test_integers_have_the_bytes_of_their_shape(file: Path) -> None:
    with pytest.raises(ModelConfigError, match=r"d2t has 4096 bytes for I64 \[513\]"):
        safetensors_file.integers(with_header(file, {"d2t": entry("I64", (513,))}), "d2t")


def test_a_tensor_that_an_index_promised_is_missed_by_name(file: Path) -> None:
    with pytest.raises(ModelConfigError, match=f"{file} lacks the tensor absent"):
        dict(safetensors_file.stored(file, frozenset({"absent"})))


@pytest.mark.parametrize(
    ("kind", "data", "shape"),
    [(30, (32, 128), (32, 262144)), (30, (16, 256), (32, 64)), (12, (32, 72), (32, 128)), (99, (1, 4), (1, 1))],
    ids=["too few bytes", "other rows", "half a block", "no format"],
)
def test_no_reader_can_hand_on_bytes_that_do_not_fit_their_shape(kind, data, shape) -> None:
    with pytest.raises(ModelConfigError, match="is no tensor"):
        StoredTensor(kind, np.zeros(data, np.uint8), shape)

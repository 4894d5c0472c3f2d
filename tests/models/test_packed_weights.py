"""Products of packed weights: every format and every set of instructions against the library's own dequantisation."""

from __future__ import annotations

import gguf
import numpy as np
import pytest

from dspark.models.config import ModelConfigError
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.packed import step_library
from dspark.models.packed.weights import Panels, best_instructions

Kind = gguf.GGMLQuantizationType
pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")

OUTPUTS, INPUTS, ROWS = 53, 768, 11
FLOATS = (Kind.F32, Kind.F16, Kind.BF16)
# Formats that the library can write itself; blocks of the others are made of random codes.
WRITTEN = (Kind.Q8_0, Kind.Q4_0, Kind.Q4_1, Kind.Q5_0, Kind.Q5_1)
SCALED_TWICE = {Kind.Q4_K: (144, (0, 2)), Kind.Q5_K: (176, (0, 2)), Kind.Q6_K: (210, (208,))}


def stored(kind: Kind) -> tuple[StoredTensor, np.ndarray]:
    """A random matrix as a file has it, and its values."""
    rng = np.random.default_rng(int(kind))
    if kind in SCALED_TWICE:
        size, halves = SCALED_TWICE[kind]
        data = rng.integers(0, 256, (OUTPUTS, INPUTS // 256, size), dtype=np.uint8)
        for place in halves:
            data[..., place : place + 2] = np.array([rng.uniform(0.001, 0.02)], np.float16).view(np.uint8)
        data = data.reshape(OUTPUTS, -1)
    else:
        data = gguf.quantize(rng.standard_normal((OUTPUTS, INPUTS)).astype(np.float32), kind)
    values = gguf.dequantize(data, kind).reshape(OUTPUTS, INPUTS)
    return StoredTensor(int(kind), data.view(np.uint8).reshape(OUTPUTS, -1), (OUTPUTS, INPUTS)), values


def activations() -> np.ndarray:
    return np.random.default_rng(1).standard_normal((ROWS, INPUTS)).astype(np.float32)


def relative_error(found: np.ndarray, wanted: np.ndarray) -> float:
    return float(np.linalg.norm(found - wanted) / np.linalg.norm(wanted))


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", [*FLOATS, *WRITTEN, *SCALED_TWICE], ids=lambda kind: kind.name)
def test_products_are_those_of_the_stored_values(kind: Kind, instructions: str) -> None:
    tensor, values = stored(kind)
    panels = Panels({"w": tensor}, instructions)
    x = activations()
    found = panels.product(panels.matrix("w"), x)
    assert relative_error(found, x @ values.T) < (2e-6 if kind in FLOATS else 1e-4)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", [*WRITTEN, *SCALED_TWICE], ids=lambda kind: kind.name)
def test_narrow_activations_cost_a_percent(kind: Kind, instructions: str) -> None:
    tensor, values = stored(kind)
    panels = Panels({"w": tensor}, instructions)
    x = activations()
    found = panels.product(panels.matrix("w", narrow=True), x)
    assert 1e-4 < relative_error(found, x @ values.T) < (0.012 if kind == Kind.Q8_0 else 0.01)


def extremes(kind: Kind) -> tuple[StoredTensor, np.ndarray]:
    """Outputs whose codes are all one byte, among them the lowest and the highest, and outputs of mixed extremes."""
    tensor, _ = stored(kind)
    codes = {Kind.Q8_0: slice(2, 34), Kind.Q4_0: slice(2, 18), Kind.Q5_1: slice(4, 24), Kind.Q6_K: slice(0, 192)}[kind]
    blocks = tensor.data.reshape(OUTPUTS, -1, gguf.GGML_QUANT_SIZES[kind][1])[..., codes]
    ends = np.array([0x00, 0xFF, 0x7F, 0x80], np.uint8)
    blocks[:] = np.random.default_rng(2).choice(ends, blocks.shape)
    blocks[:4] = ends[:, None, None]
    return tensor, gguf.dequantize(tensor.data, kind).reshape(OUTPUTS, INPUTS)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", [Kind.Q8_0, Kind.Q4_0, Kind.Q5_1, Kind.Q6_K], ids=lambda kind: kind.name)
def test_no_weights_and_activations_overflow_a_sum_of_bytes(kind: Kind, instructions: str) -> None:
    """The identity tells what the activations were rounded to; beyond that rounding, products must be exact."""
    tensor, values = extremes(kind)
    eye_kind = Kind.Q8_0 if kind == Kind.Q8_0 else Kind.Q4_0
    eye = gguf.quantize(np.eye(INPUTS, dtype=np.float32) * (127 if kind == Kind.Q8_0 else 8), eye_kind)
    panels = Panels({"w": tensor, "eye": StoredTensor(int(eye_kind), eye, (INPUTS, INPUTS))}, instructions)
    rng, place = np.random.default_rng(3), np.arange(INPUTS) % 32
    level = np.array([place < count for count in range(1, 33)], np.float32)
    x = np.concatenate([level, -level, *(level * rng.uniform(low, 1, level.shape) for low in (0.9, 0.5, 0, -1))])
    rounded = panels.product(panels.matrix("eye", narrow=True), x) / gguf.dequantize(eye, eye_kind)[0, 0]
    assert np.abs(rounded - x).max() < 0.02
    found = panels.product(panels.matrix("w", narrow=True), x)
    assert (
        np.abs(found - rounded @ values.T) <= 1e-4 * np.abs(rounded).sum(1)[:, None] * np.abs(values).max(1) + 1e-3
    ).all()


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("narrow", [False, True])
@pytest.mark.parametrize("kind", [Kind.BF16, Kind.Q8_0, Kind.Q4_0, Kind.Q4_1, Kind.Q5_1, Kind.Q4_K, Kind.Q6_K])
def test_a_row_has_the_same_bits_in_any_company(kind: Kind, narrow: bool, instructions: str) -> None:
    panels = Panels({"w": stored(kind)[0]}, instructions)
    weight, x = panels.matrix("w", narrow=narrow), activations()
    together = panels.product(weight, x, threads=3)
    for first in range(ROWS):
        for count in range(1, 9):
            part = panels.product(weight, x[first : first + count])
            assert part.tobytes() == together[first : first + count].tobytes()


@pytest.mark.parametrize("kind", [Kind.Q8_0, Kind.Q4_0, Kind.Q4_1])
def test_a_value_that_is_no_number_reaches_every_output_of_its_row_alone(kind: Kind) -> None:
    panels = Panels({"w": stored(kind)[0]})
    for bad in (np.nan, np.inf, -np.inf):
        x = activations()
        x[2, 5] = bad
        for narrow in (False, True):
            found = panels.product(panels.matrix("w", narrow=narrow), x)
            assert np.isnan(found[2]).all()
            assert np.isfinite(np.delete(found, 2, axis=0)).all()


def test_rotary_rows_become_neighbours_unless_they_are() -> None:
    values = np.arange(16 * 32, dtype=np.float32).reshape(16, 32)
    data = values.view(np.uint8).reshape(16, -1)
    x = np.eye(32, dtype=np.float32)
    halves = Panels({"w": StoredTensor(0, data, (16, 32))})
    pairs = Panels({"w": StoredTensor(0, data, (16, 32), paired=True)})
    order = [0, 4, 1, 5, 2, 6, 3, 7, 8, 12, 9, 13, 10, 14, 11, 15]
    assert np.array_equal(halves.product(halves.matrix("w", heads=2), x), values[order].T)
    assert np.array_equal(pairs.product(pairs.matrix("w", heads=2), x), values.T)


@pytest.mark.parametrize("kind", [Kind.Q2_K, Kind.Q3_K, Kind.IQ4_NL, Kind.IQ4_XS], ids=lambda kind: kind.name)
def test_formats_without_code_keep_their_values_in_fp32(kind) -> None:
    weights, size = gguf.GGML_QUANT_SIZES[kind]
    data = np.random.default_rng(2).integers(0, 60, (OUTPUTS, INPUTS // weights * size), dtype=np.uint8)
    panels, x = Panels({"w": StoredTensor(int(kind), data, (OUTPUTS, INPUTS))}), activations()
    assert relative_error(panels.product(panels.matrix("w"), x), x @ gguf.dequantize(data, kind).T) < 2e-6


def test_formats_that_nobody_reads_are_refused_by_name() -> None:
    data = np.zeros((8, 292), np.uint8)
    with pytest.raises(ModelConfigError, match="blk is stored in GGUF format 15"):
        Panels({"blk": StoredTensor(15, data, (8, 256))})


def test_instructions_that_compute_something_else_are_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    assert best_instructions() == step_library.usable_instructions()[-1]

    def wrong(instructions: str) -> np.ndarray:
        return np.full(3, 100) * (1 if instructions == "plain" else 1.01)

    monkeypatch.setattr("dspark.models.packed.weights._known_products", wrong)
    assert best_instructions.__wrapped__() == "plain"

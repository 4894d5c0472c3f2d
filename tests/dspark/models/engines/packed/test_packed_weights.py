"""Products of packed weights: every format and every set of instructions against the library's own dequantisation."""

import re
import sys
from contextlib import suppress
from pathlib import Path

import gguf
import numpy as np
import pytest

from dspark.models.config import ModelConfigError
from dspark.models.engines.packed.weights import Panels, anonymous_memory, best_instructions, packed_bytes
from dspark.models.files import expert_tensors, safetensors_file
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.stored_tensor import (
    TERNARY_FORMATS,
    NewerFormat,
    StoredTensor,
    as_floats,
    block_sizes,
    from_floats,
    stored_bytes,
)
from dspark.native import step_library
from dspark.random_models.gguf_writer import new_gguf
from tests.dspark.models.engines.packed.random_weights import CODED, FLOATS, INPUTS, OUTPUTS, stored

Kind = gguf.GGMLQuantizationType
pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")

ROWS = 11
BOUNDED = (Kind.Q8_0, Kind.IQ4_NL, Kind.IQ4_XS, Kind.IQ3_XXS, Kind.IQ2_S, Kind.IQ2_XS, Kind.IQ2_XXS)
"""Their values have more than 6 bits, which costs the activations up to one."""


def named(kind: Kind) -> str:
    return kind.name


def activations() -> np.ndarray:
    return np.random.default_rng(1).standard_normal((ROWS, INPUTS)).astype(np.float32)


def relative_error(found: np.ndarray, wanted: np.ndarray) -> float:
    return float(np.linalg.norm(found - wanted) / np.linalg.norm(wanted))


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", [*FLOATS, *CODED], ids=named)
def test_products_are_those_of_the_stored_values(kind: Kind, instructions: str) -> None:
    tensor, values = stored(kind)
    panels = Panels({"w": tensor}, instructions)
    x = activations()
    found = panels.product(panels.matrix("w"), x)
    assert relative_error(found, x @ values.T) < (2e-6 if kind in FLOATS else 1e-4)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", CODED, ids=named)
def test_narrow_activations_cost_a_percent(kind: Kind, instructions: str) -> None:
    tensor, values = stored(kind)
    panels = Panels({"w": tensor}, instructions)
    x = activations()
    found = panels.product(panels.matrix("w", int8_activations=True), x)
    assert 1e-4 < relative_error(found, x @ values.T) < (0.012 if kind in BOUNDED else 0.01)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", CODED, ids=named)
def test_an_embedding_has_the_stored_values(kind: Kind, instructions: str) -> None:
    tensor, values = stored(kind)
    for narrow in (False, True):
        panels, row = Panels({"w": tensor}, instructions), np.empty(INPUTS, np.float32)
        table = panels.matrix("w", int8_activations=narrow)
        work = step_library.MatmulArgs(table, row.ctypes.data, rows=1)  # without scratch memory it multiplies nothing
        for token in (0, 9, 18, OUTPUTS - 1):
            assert panels.native.dspark_step_markov(panels.instruction_set_id, table, token, None, work, 1)
            assert np.array_equal(row, values[token])


def test_every_format_that_has_values_stays_near_its_size() -> None:
    def has_values(kind: Kind) -> bool:
        with suppress(NotImplementedError):
            return gguf.dequantize(np.zeros(gguf.GGML_QUANT_SIZES[kind][1], np.uint8), kind).size > 0
        return False

    assert set(filter(has_values, Kind)) | TERNARY_FORMATS == {*FLOATS, *CODED}
    grown = {kind.name: packed_bytes(kind, (2, 32, 512)) / stored_bytes(kind, (2, 32, 512)) for kind in CODED}
    assert {name: round(ratio, 1) for name, ratio in grown.items() if ratio > 1.05} == {
        **{"Q5_0": 1.1, "NVFP4": 1.1, "TQ2_0": 1.1, "IQ3_S": 1.3, "IQ3_XXS": 1.4, "IQ2_S": 1.4, "TQ1_0": 1.4},
        **{"IQ2_XS": 1.5, "IQ1_S": 1.5, "IQ2_XXS": 1.7, "IQ1_M": 2.0, "PTQ1_0": 1.2},
    }


CODES = {
    **dict.fromkeys([Kind.Q8_0, Kind.Q4_0, Kind.IQ4_NL, NewerFormat.PQ2_0], slice(2, None)),
    **dict.fromkeys([Kind.IQ3_S, Kind.IQ3_XXS, Kind.IQ2_S, Kind.IQ1_S], slice(2, None)),
    Kind.Q5_1: slice(4, None),
    Kind.Q6_K: slice(192),
    Kind.Q3_K: slice(96),
    Kind.Q2_K: slice(16, 80),
    Kind.IQ4_XS: slice(8, None),
    Kind.MXFP4: slice(1, None),
    Kind.NVFP4: slice(4, None),
}


def extremes(kind: Kind) -> tuple[StoredTensor, np.ndarray]:
    """Outputs whose codes are all one byte, among them the lowest and the highest, and outputs of mixed extremes."""
    tensor, _ = stored(kind)
    blocks = tensor.data.reshape(OUTPUTS, -1, block_sizes(kind)[1])[..., CODES[kind]]
    ends = np.array([0x00, 0xFF, 0x7F, 0x80], np.uint8)
    blocks[:] = np.random.default_rng(2).choice(ends, blocks.shape)
    blocks[:4] = ends[:, None, None]
    return tensor, as_floats(tensor)


def flat_activations() -> np.ndarray:
    """Blocks whose first inputs are all near their largest."""
    rng, place = np.random.default_rng(3), np.arange(INPUTS) % 32
    level = np.array([place < count for count in range(1, 33)], np.float32)
    return np.concatenate([level, -level, *(level * rng.uniform(low, 1, level.shape) for low in (0.9, 0.5, 0, -1))])


def identity_like(kind: Kind) -> StoredTensor:
    """Return an identity matrix in a format that gets the same form of activations as `kind`."""
    if kind == Kind.Q6_K:
        data, at = np.zeros((INPUTS, INPUTS // 256, 210), np.uint8), np.arange(INPUTS)
        data[..., 128:192], data[..., 192:208], data[..., 209] = 0xAA, 1, 0x3C  # codes of 32, and scales of 1
        data[at, at // 256, at % 256 // 128 * 64 + at % 64] = 1 << at % 128 // 64 * 4
    else:
        kind, code = (Kind.Q8_0, 127) if kind in BOUNDED else (Kind.Q4_0, 8)
        data = gguf.quantize(np.eye(INPUTS, dtype=np.float32) * code, kind)
    return StoredTensor(int(kind), data.reshape(INPUTS, -1), (INPUTS, INPUTS))


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", CODES, ids=named)
def test_no_weights_and_activations_overflow_a_sum_of_bytes(kind: Kind, instructions: str) -> None:
    """The identity tells what the activations were rounded to; beyond that rounding, products must be exact."""
    tensor, values = extremes(kind)
    panels = Panels({"w": tensor, "eye": identity_like(kind)}, instructions)
    x, eye = flat_activations(), panels.matrix("eye", int8_activations=True)
    rounded = panels.product(eye, x) / panels.product(panels.matrix("eye"), np.eye(1, INPUTS, dtype=np.float32))[0, 0]
    assert np.abs(rounded - x).max() < 0.02
    found = panels.product(panels.matrix("w", int8_activations=True), x)
    assert (
        np.abs(found - rounded @ values.T) <= 1e-4 * np.abs(rounded).sum(1)[:, None] * np.abs(values).max(1) + 1e-3
    ).all()


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_the_largest_weights_of_q4_k_overflow_no_sum_of_eight_blocks(instructions: str) -> None:
    data = np.full((OUTPUTS, INPUTS // 256, 144), 0xFF, np.uint8)
    data[..., :4] = np.array([2**-10, 2**-8], np.float16).view(np.uint8)
    tensor = StoredTensor(int(Kind.Q4_K), data.reshape(OUTPUTS, -1), (OUTPUTS, INPUTS))
    panels, x, weight = Panels({"w": tensor}, instructions), flat_activations(), 63 * (15 * 2**-10 - 2**-8)
    found = panels.product(panels.matrix("w", int8_activations=True), x) / weight
    assert (np.abs(found.T - x.sum(1)) < 0.02 * np.abs(x).sum(1)).all()


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("spread", [0, 1, 3, 10])
def test_blocks_of_unlike_sizes_cost_q4_k_little_more_than_their_own_rounding(spread: int, instructions: str) -> None:
    """Where eight of them share a unit for their scales, that adds up to 6 %."""
    tensor, values = stored(Kind.Q4_K)
    panels, rng = Panels({"w": tensor}, instructions), np.random.default_rng(4)
    blocks = rng.standard_normal((400, INPUTS // 32, 32)) * np.exp(rng.uniform(-spread, spread, (400, INPUTS // 32, 1)))
    blocks /= np.abs(blocks).max((1, 2), keepdims=True)
    scales = np.abs(blocks).max(2, keepdims=True) / 127
    x, rounded = blocks.reshape(-1, INPUTS), (np.round(blocks / scales) * scales).reshape(-1, INPUTS)
    found, weights = panels.product(panels.matrix("w", int8_activations=True), x), np.linalg.norm(values, axis=1)
    wanted = x @ values.T / weights
    assert relative_error(found / weights, wanted) < 1.2 * relative_error(rounded @ values.T / weights, wanted)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("narrow", [False, True])
@pytest.mark.parametrize("kind", [Kind.BF16, *CODED], ids=named)
def test_a_row_has_the_same_bits_in_any_company(kind: Kind, narrow: bool, instructions: str) -> None:
    panels = Panels({"w": stored(kind)[0]}, instructions)
    weight, x = panels.matrix("w", int8_activations=narrow), activations()
    together = panels.product(weight, x, threads=3)
    for first in range(ROWS):
        for count in range(1, 9):
            part = panels.product(weight, x[first : first + count])
            assert part.tobytes() == together[first : first + count].tobytes()


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("kind", CODED, ids=named)
def test_a_row_of_a_long_prompt_has_the_bits_of_a_row_alone(kind: Kind, instructions: str) -> None:
    """The rows fill two chunks and end within a tile. Formats with short blocks also end within a strip."""
    inputs = INPUTS + block_sizes(kind)[0]
    panels = Panels({"w": stored(kind, inputs=inputs)[0]}, instructions)
    weight = panels.matrix("w", int8_activations=True)
    x = np.random.default_rng(1).standard_normal((131, inputs)).astype(np.float32)
    alone = np.concatenate([panels.product(weight, row[None]) for row in x])
    assert panels.product(weight, x, threads=2).tobytes() == alone.tobytes()


@pytest.mark.parametrize(
    "kind", [Kind.Q8_0, Kind.Q4_0, Kind.Q4_1, Kind.Q2_K, Kind.Q4_K, Kind.Q6_K, Kind.MXFP4, NewerFormat.PQ2_0], ids=named
)
def test_a_value_that_is_no_number_reaches_every_output_of_its_row_alone(kind: Kind) -> None:
    panels = Panels({"w": stored(kind)[0]})
    for bad in (np.nan, np.inf, -np.inf):
        x = activations()
        x[2, 5] = bad
        for narrow in (False, True):
            found = panels.product(panels.matrix("w", int8_activations=narrow), x)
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


@pytest.mark.parametrize(("kind", "becomes"), [(Kind.IQ4_XS, None), (Kind.BF16, Kind.Q8_0), (Kind.Q3_K, Kind.F32)])
@pytest.mark.parametrize("heads", [0, 7])
def test_a_matrix_is_the_same_in_pieces(kind, becomes, heads, monkeypatch) -> None:
    data = np.tile(stored(kind)[0].data, (7, 1))[: 7 * 48]
    tensor, found = StoredTensor(int(kind), data, (len(data), INPUTS), packed_kind=becomes), []
    for piece in (1 << 30, 1):
        monkeypatch.setattr("dspark.models.engines.packed.weights._PIECE_BYTES", piece)
        panels = Panels({"w": tensor})
        found.append(panels.product(panels.matrix("w", heads), activations()))
    assert found[0].any()
    assert np.array_equal(*found)


def resident_bytes(file: Path) -> int:
    """Return the resident size of this process's mapping of the file."""
    return 1024 * int(
        re.search(rf"{re.escape(str(file))}\n(?s:.*?)Rss: +(\d+)", Path("/proc/self/smaps").read_text())[1]
    )


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    ("container", "form"),
    [("gguf", "whole"), ("gguf", "half of each expert"), *(("safetensors", form) for form in ("transposed", "MXFP4"))],
)
def test_a_file_leaves_the_process_while_it_is_packed(container, form, tmp_path, monkeypatch) -> None:
    file, values = tmp_path / f"w.{container}", np.ones((4096, 1024), np.float32)
    if container == "gguf":
        with new_gguf(file, "llama") as writer:
            writer.add_tensor("w", values)
    else:
        safetensors_file.write(file, {"w": from_floats(values)})
    tensor = GgufContainer(file).stored("w") if container == "gguf" else dict(safetensors_file.stored(file))["w"]
    experts, data = StoredTensor(0, tensor.data.reshape(128, -1), (128, 32, 1024)), tensor.data
    if form == "half of each expert":
        tensor = expert_tensors.joined(experts, 128, slice(16))
    elif form == "transposed":
        tensor = expert_tensors.joined(expert_tensors.outputs_first(experts), 128)
    elif form == "MXFP4":
        blocks = safetensors_file.RawTensor("U8", (128, 256, 32, 16), experts.data)
        scales = safetensors_file.RawTensor("U8", (128, 256, 32), np.zeros((128, 256 * 32), np.uint8))
        tensor = expert_tensors.joined(expert_tensors.from_mxfp4("w", (blocks, scales)), 128)
    panels, pack, seen = Panels({"w": tensor}), Panels._pack, []
    monkeypatch.setattr("dspark.models.engines.packed.weights._PIECE_BYTES", 1 << 21)
    monkeypatch.setattr(Panels, "_pack", lambda *arguments: (pack(*arguments), seen.append(resident_bytes(file))))
    panels.matrix("w")
    assert max(seen) < values.nbytes / 2
    assert resident_bytes(file) == 0
    assert data.tobytes() == values.tobytes()
    assert resident_bytes(file) >= values.nbytes


def test_each_byte_of_a_file_is_read_ahead_once(tmp_path, monkeypatch) -> None:
    file = tmp_path / "w.safetensors"
    safetensors_file.write(file, dict.fromkeys("abc", from_floats(np.ones((200, 1024), np.float32))))
    requests = []
    monkeypatch.setattr("dspark.system.read_ahead", lambda _memory, _base, begin, end: requests.append(end - begin))
    panels = Panels(dict(safetensors_file.stored(file)))
    for name in "cab":
        panels.matrix(name)
    assert sum(requests) == file.stat().st_size


def test_memory_that_is_no_file_keeps_its_contents() -> None:
    data = np.frombuffer(anonymous_memory(1 << 16), np.uint8).reshape(32, -1)
    data[:] = 1
    data.flags.writeable = False
    Panels({"w": StoredTensor(0, data, (32, 512))}).matrix("w")
    assert data.all()


def test_formats_that_nobody_reads_are_refused_by_name() -> None:
    data = np.zeros((8, 292), np.uint8)
    with pytest.raises(ModelConfigError, match="blk is stored in GGUF format 15"):
        Panels({"blk": StoredTensor(15, data, (8, 256))})


def test_instructions_that_compute_something_else_are_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    best = step_library.usable_instructions()[-1]
    assert best_instructions() in ({best, "neon_dotprod"} if best == "neon_i8mm" else {best})

    def wrong(instructions: str) -> np.ndarray:
        return np.full(3, 100) * (1 if instructions == "plain" else 1.01)

    monkeypatch.setattr("dspark.models.engines.packed.weights._run_test_matmuls", wrong)
    assert best_instructions.__wrapped__() == "plain"

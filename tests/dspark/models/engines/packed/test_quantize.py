"""A target in floats that is quantised while it is loaded, and the targets for which that is refused."""

from pathlib import Path

import gguf
import numpy as np
import pytest
import torch

from dspark.app.serving import standalone
from dspark.models.config import ModelConfigError
from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.quantize import convert_rows
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models.tiny_pair import write_target
from dspark.startup.settings import DecodingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.targets.loading import PACKED, PACKED16, load_for_serving
from dspark.targets.source import GgufSource, open_target
from dspark_spark.http.settings import digest_settings
from tests.dspark.models.stored import from_tensor

needs_library = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
TOKENS = [(7 * i) % 251 for i in range(40)]


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> TargetSource:
    return open_target(str(write_target(tmp_path_factory.mktemp("floats"), scale=0.12, head_dim=32)))


def logits(model: PackedTarget) -> np.ndarray:
    return model.forward(model.new_cache(1, 64), [Segment(0, 0, TOKENS)]).logits.copy()


def by_the_library(source: TargetSource, layers: gguf.GGMLQuantizationType) -> dict[str, StoredTensor]:
    """Every matrix quantised whole by the gguf library, as a file would have it."""
    stored = dict(source.stored())
    for name, tensor in stored.items():
        if len(tensor.shape) == 2:
            kind = layers if ".layers." in name else gguf.GGMLQuantizationType.Q8_0
            data = gguf.quantize(as_floats(tensor), kind).view(np.uint8)
            stored[name] = StoredTensor(int(kind), data, tensor.shape)
    return stored


@needs_library
@pytest.mark.parametrize(("how", "kind"), [("int8", "Q8_0"), ("int4", "Q4_1")])
def test_a_quantised_target_is_that_of_a_quantised_file(
    source: TargetSource, how: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # So few values at once that every matrix is quantised in several pieces, the last one shorter.
    monkeypatch.setattr("dspark.models.engines.packed.quantize._CHUNK_WEIGHTS", 64 * 7)
    model, used = load_for_serving(source, device="cpu", dtype=PACKED16, quantization=how)
    assert used == PACKED16
    assert isinstance(model, PackedTarget)
    wanted = PackedTarget(
        source.config, by_the_library(source, gguf.GGMLQuantizationType[kind]), int8_activations=False
    )
    assert np.array_equal(logits(model), logits(wanted))
    floats = PackedTarget(source.config, dict(source.stored()), int8_activations=False)
    assert not np.array_equal(logits(model), logits(floats))


@needs_library
@pytest.mark.parametrize(
    ("option", "formats"), [("quantization", ("none", "int8", "int4")), ("kv_cache_dtype", ("auto", "f16", "int8"))]
)
def test_the_fingerprint_names_the_format(source: TargetSource, option, formats) -> None:
    seen = set()
    for how in formats:
        machine = ModelOptions(str(source.path), dtype=PACKED, max_context=64, **{option: how})
        facts = standalone.load_spark(
            machine, VerifierOptions(decoding=DecodingOptions('{"num_speculative_tokens": 0}'))
        ).facts
        assert facts[option] == how
        seen.add(digest_settings(facts))
    assert len(seen) == 3


def test_norms_stay_and_every_float_is_taken(source: TargetSource) -> None:
    for dtype in (torch.float32, torch.float16, torch.bfloat16):
        tensors = [
            ("model.layers.0.mlp.up_proj.weight", from_tensor(torch.ones(8, 32, dtype=dtype))),
            ("model.norm.weight", from_tensor(torch.ones(32, dtype=dtype))),
        ]
        matrix, norm = (tensor for _, tensor in quantize.quantized(tensors, "int4"))
        assert matrix.packed_kind == gguf.GGMLQuantizationType.Q4_1
        assert norm is tensors[1][1]


@needs_library
def test_a_file_that_is_quantised_already_is_refused(embedded: GgufSource) -> None:
    with pytest.raises(ModelConfigError, match=r"--quantization int8: .* quantised already \(Q\d_\d\): leave"):
        load_for_serving(embedded, device="cpu", dtype=PACKED, quantization="int8")


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_other_dtypes_are_refused_with_both_options(source: TargetSource, dtype: str) -> None:
    with pytest.raises(ModelConfigError, match=f"--quantization int4 .*--dtype {dtype}: use --dtype packed"):
        load_for_serving(source, device="cpu", dtype=dtype, quantization="int4")


def test_sizes_that_cannot_be_packed_are_refused(tmp_path: Path) -> None:
    small = open_target(str(write_target(tmp_path / "small", head_dim=16)))
    with pytest.raises(ModelConfigError, match=r"--quantization int8: .*multiples of 32"):
        load_for_serving(small, device="cpu", dtype=PACKED, quantization="int8")


@pytest.mark.parametrize("name", ["Q8_0", "Q5_1", "Q4_1"])
def test_bf16_becomes_the_bytes_that_the_gguf_library_makes(name) -> None:
    kinds, random = gguf.GGMLQuantizationType, np.random.default_rng(1)
    values = (random.normal(size=(300, 96)) * 10 ** random.uniform(-9, 3, (300, 1))).astype(np.float32)
    values[0], values[1], values[1, ::32] = 0, np.arange(96) - 47.5, 127  # nothing, and ties
    tensor = StoredTensor(int(kinds.BF16), gguf.quantize(values, kinds.BF16), values.shape)
    assert np.array_equal(convert_rows(tensor, kinds[name]), gguf.quantize(as_floats(tensor), kinds[name]))

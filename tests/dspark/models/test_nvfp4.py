"""NVFP4 as llama.cpp's converter writes it: with a `.scale` and an `.input_scale` beside each matrix."""

import gguf
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Kind

from dspark.drafters.mtp import mtp_tensors
from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import LLAMA
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.stored_tensor import as_floats
from dspark.native import step_library
from dspark.random_models import tiny_hybrid
from dspark.random_models.gguf_writer import new_gguf
from dspark.targets.source import open_target
from tests.dspark.models import gguf_files, hybrid_files
from tests.dspark.models.comparisons import error, logits
from tests.dspark.models.family_cases import CASES, random_model

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")
STAY = ("ffn_gate_inp", "conv1d")


def in_nvfp4(random, values):
    """Random blocks of this shape, the factor for each matrix that gives it about the same size, and what they mean."""
    blocks = random.integers(0, 256, (*values.shape[:-1], values.shape[-1] // 64, 36), np.uint8)
    blocks[..., :4] = random.integers(0x68, 0x7F, blocks[..., :4].shape)  # up to 448, as in real files
    blocks = blocks.reshape(*values.shape[:-1], -1)
    plain = gguf.dequantize(blocks, Kind.NVFP4)
    factors = (values.std() / plain.std() * random.uniform(0.5, 1.5, values.shape[:-2])).astype(np.float32)
    return blocks, factors.reshape(-1), plain * factors[..., None, None]


def rewritten(path, stays=STAY, change=lambda factors: factors):
    """The GGUF in NVFP4, and one with the same values in fp32."""
    file, paths = GgufContainer(path), [path.with_name(f"{name}.gguf") for name in ("nvfp4", "fp32")]
    for out in paths:
        random = np.random.default_rng(0)
        with new_gguf(out, file.required("general.architecture")) as writer:
            for key, field in gguf.GGUFReader(path).fields.items():
                if not key.startswith(("GGUF.", "general.")):
                    writer.add_key_value(key, field.contents(), *field.types)
            for name, tensor in file.tensors.items():
                values, stem = np.array(tensor.data), name.removesuffix("weight")
                if values.ndim < 2 or values.shape[-1] % 64 or any(word in name for word in stays):
                    writer.add_tensor(name, values)
                    continue
                blocks, factors, values = in_nvfp4(random, values)
                if f"{stem}scale" in file.tensors:  # Gemma 4's own has the factors in it
                    writer.add_tensor(name, *((blocks, None, Kind.NVFP4) if out == paths[0] else (floats_of(blocks),)))
                elif out == paths[0]:
                    writer.add_tensor(name, blocks, raw_dtype=Kind.NVFP4)
                    writer.add_tensor(f"{stem}scale", change(factors))
                    writer.add_tensor(f"{stem}input_scale", np.full_like(factors, 0.01))
                else:
                    writer.add_tensor(name, values)
                if stem.endswith("attn_k.") and out == paths[0]:
                    writer.add_tensor(f"{stem}k_scale", np.float32([0.03]))
    return [open_target(str(out)) for out in paths]


def floats_of(blocks):
    return gguf.dequantize(blocks, Kind.NVFP4)


def write_qwen(folder, experts, joined=False):
    sizes = {"moe_intermediate_size": 64, "shared_expert_intermediate_size": 64} if experts else {}
    directory = tiny_hybrid.write(folder / "qwen", experts=experts, intermediate_size=128, **sizes)
    head = open_target(str(directory)).config.head_dim
    metadata = {"rope.dimension_sections": [len(range(axis, head // 8, 3)) for axis in range(3)] + [0]}
    metadata["attention.value_length"] = head
    vocabulary = gguf_files.vocabulary_with([f"<|{n}|>" for n in range(31)], "qwen35", None, 256)
    return hybrid_files.write_gguf(
        directory, folder / "m.gguf", joined=joined, metadata=metadata, vocabulary=vocabulary
    )


@pytest.mark.expensive_except("False")
@pytest.mark.parametrize("experts", [False, True])
def test_every_engine_computes_what_the_file_means(tmp_path, experts):
    coded, floats = rewritten(write_qwen(tmp_path, experts, joined=experts))
    wanted = logits(floats, engine="packed", dtype="fp32")
    assert error(logits(coded, engine="packed", dtype="packed16"), wanted) < 3e-3
    for engine in ("packed", "torch"):
        assert error(logits(coded, engine=engine, dtype="fp32"), wanted) < 1e-4
    own, same = (mtp_tensors.in_gguf(one.file) | dict(one.file.outside_layers()) for one in (coded, floats))
    assert {own[name].kind for name in ("model.join.weight", "lm_head.weight")} == {Kind.NVFP4}
    assert all(np.array_equal(as_floats(own[name]), as_floats(same[name])) for name in same)


@pytest.mark.system
def test_gemma_4_keeps_the_factors_of_its_experts_in_a_tensor_of_its_own(tmp_path):
    case = CASES["gemma4-experts"]
    case = case._replace(fields=case.fields | {"moe_intermediate_size": 64})
    gguf_files.convert(
        random_model(case), tmp_path / "m.gguf", "gemma4", case.gguf | {"expert_feed_forward_length": 64}
    )
    coded, floats = rewritten(tmp_path / "m.gguf")
    assert error(logits(coded, dtype="packed16"), logits(floats, dtype="fp32")) < 3e-3


@pytest.mark.expensive
@pytest.mark.system
@pytest.mark.parametrize("experts", [False, True])
def test_llama_cpp_agrees(tmp_path, with_llama_cpp, experts):
    """Its activations of 8 bits cause an error of 0.016. Factors that are a fifth too large would cause 0.4."""
    coded, _ = rewritten(write_qwen(tmp_path, experts), (*STAY, "token_embd", "blk.4."))
    assert error(logits(coded, engine="packed", dtype="packed16"), logits(coded, engine=LLAMA)) < 0.05


@pytest.mark.parametrize("change", [lambda factors: np.tile(factors, 2), lambda factors: factors * np.nan])
def test_factors_that_do_not_fit_are_refused(tmp_path, change):
    with pytest.raises(ModelConfigError, match=r"\.scale is not one number for each matrix"):
        logits(rewritten(write_qwen(tmp_path, False), change=change)[0])

"""Whatever changes the bytes of a stored prefix must change `Description.layout`, to which its files are bound.

If the known bits change, raise `arithmetic.VERSION`, and only then record them anew with
`python -m tests.dspark.models.engines.test_arithmetic`. If only the bits with an 8-bit KV cache change, and not
Qwen4's, raise `arithmetic.BYTE_ATTENTION_VERSION` instead, and if only those with the default KV cache,
`INT16_ATTENTION_VERSION`. If only the 8-bit ones of the model with key biases change, raise `KV_TRANSFORM_VERSION` or
`KEY_BIAS_VERSION`, and if only those of the recurrent models, `DELTA_NET_VERSION`. `tests/dspark/native/bit_matrix.py`
and `dspark doctor` have known bits too.
"""

import hashlib
import json
import math
import tempfile
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from safetensors.numpy import save_file

from dspark.models.engines import arithmetic, register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed import engine, weights
from dspark.models.families import from_hf
from dspark.models.segments import FINAL_NORM, Segment
from dspark.models.shapes import target_shapes
from dspark.native.step_library import usable_instructions
from dspark.process.installation.packages import torch_version
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import hf_config
from dspark.targets.source import open_target
from tests.dspark.models import tiny_qwen4
from tests.support.tiny_gguf import write_gguf

pytestmark = pytest.mark.skipif(not usable_instructions(), reason="no compiled pass")

SIZES = {"head_dim": 32, "max_position_embeddings": 4096}
CONFIGS = {
    "dense": hf_config(**SIZES),
    "window": hf_config("Qwen3ForCausalLM", use_sliding_window=True, sliding_window=64, max_window_layers=1, **SIZES),
    "key biases": hf_config("Qwen2ForCausalLM", **SIZES),
    "recurrent MoE": {"architectures": ["Qwen3_5MoeForCausalLM"], **tiny_hybrid.text_config(experts=True)},
}
OPTIONS = [
    {},
    {"dtype": "fp32"},
    {"quantization": "int8"},
    {"quantization": "int8", "dtype": "packed16"},
    {"quantization": "int4"},
]
FLOAT_CACHES = [{**options, "kv_cache_dtype": "f16"} for options in OPTIONS]
BYTE_CACHE = {"kv_cache_dtype": "int8"}
TOKENS = [n * n % 251 for n in range(544)]  # more than one of attention's spans

KNOWN_VERSIONS = (1, 2, 1, 1, 2, 2)
KNOWN_BITS = {
    "dense": ("09ef6e472a2dbe1a", "c243c79a31f5a45f", "49127b8de448dc88"),
    "window": ("083d70b91232dd95", "1300be80bfed88c6", "d3b2563b8b7fee8b"),
    "key biases": ("6b365124c8d243d6", "dd297f5e5dccd01e", "c2c84f564db7a6cc"),
    "recurrent MoE": ("b004deaf025ed240", "e2c65b9a06c97c04", "93e1fc72b20ebc9e"),
    "Qwen4": ("0278728ed39eb6f0", "66f12a35bd71a1e2", "8a4974303ddb06b0"),
}
"""Three digests of each model's files: with `FLOAT_CACHES`, with `BYTE_CACHE`, and with the default options."""


def make_weights(name, shape):
    """Return weights that depend on no random generator."""
    integers = np.frombuffer(hashlib.shake_128(name.encode()).digest(2 * math.prod(shape)), "<i2")
    values = integers.reshape(shape).astype(np.float32) / 2**17
    if name.endswith("k_proj.bias"):
        return 64 * values  # large enough to be centred
    return 1 + values if "norm" in name else values


def write_qwen4(folder):
    model = tiny_qwen4.random_model()
    for name, weight in model.named_parameters():
        weight.numpy()[...] = make_weights(name, tuple(weight.shape))
    model.save_pretrained(folder)
    return folder


def write_model(folder, name):
    if name == "Qwen4":
        return write_qwen4(folder)
    config = CONFIGS[name]
    if name == "recurrent MoE":
        tensors = tiny_hybrid.tensors(config, mtp=False)
        shapes = {tensor.replace(".language_model", ""): values.shape for tensor, values in tensors.items()}
    else:
        shapes = target_shapes(from_hf(config))
    (folder / "config.json").write_text(json.dumps(config))
    save_file({tensor: make_weights(tensor, shape) for tensor, shape in shapes.items()}, folder / "model.safetensors")
    return folder


def load(path, positions=1024, **options):
    return register.choose(open_target(str(path)), ModelEngineOptions(threads=1, **options)).load(positions)


def load_packed(path, instructions="plain", **options):
    with (
        patch.object(weights, "best_instructions", lambda: instructions),
        patch.object(engine, "best_instructions", lambda: instructions),
    ):
        return load(path, engine="packed", **options)


def digest_saved_bytes(path, instructions, all_options):
    """Digest the KV entries, the state and the taps that the disk tier would store, under each of the options."""
    digest = hashlib.sha256()
    for options in all_options:
        model = load_packed(path, instructions, **options)
        cache = model.new_cache(1, 1024)
        for start in range(0, len(TOKENS), 256):
            chunk = TOKENS[start : start + 256]
            result = model.forward(cache, [Segment(0, start, chunk)], tap_layers=(1, FINAL_NORM), logit_rows=[0])
            assert np.isfinite(result.logits).all()
            digest.update(result.taps.tobytes())
            digest.update(b"".join(model.save_kv(cache, 0, start + len(chunk), start)))
        if model.description.saves_states:
            digest.update(b"".join(model.save_state(cache, 0, len(TOKENS))))
    return digest.hexdigest()[:16]


def all_digests(path, instructions):
    return tuple(digest_saved_bytes(path, instructions, options) for options in (FLOAT_CACHES, [BYTE_CACHE], [{}]))


@pytest.mark.parametrize("name", KNOWN_BITS)
def test_this_version_of_the_arithmetic_has_known_bits(tmp_path, name):
    found = all_digests(write_model(tmp_path, name), weights.best_instructions())
    assert (arithmetic.ALL_VERSIONS, found) == (KNOWN_VERSIONS, KNOWN_BITS[name])


def test_each_fact_of_the_arithmetic_changes_the_layout(tmp_path, monkeypatch):
    path = write_model(tmp_path, "window")
    changes = [*OPTIONS, BYTE_CACHE, {"positions": 64}]  # short slots keep no ring
    layouts = [load_packed(path, **change).description.layout for change in changes]
    monkeypatch.setattr(arithmetic, "BYTE_ATTENTION_VERSION", 999)
    layouts.append(load_packed(path, **BYTE_CACHE).description.layout)
    monkeypatch.setattr(arithmetic, "LABEL", "the next version")
    layouts.append(load_packed(path).description.layout)
    assert len(set(layouts)) == len(layouts)


def test_only_the_default_has_integers_and_their_version(tmp_path, monkeypatch):
    path = write_model(tmp_path, "dense")
    monkeypatch.setattr(arithmetic, "INT16_ATTENTION_VERSION", 999)
    default = load_packed(path)
    assert default.int16_kv
    assert "16-bit attention 999" in default.description.layout
    for change in ({"kv_cache_dtype": "f16"}, BYTE_CACHE, {"dtype": "packed16"}):
        other = load_packed(path, **change)
        assert not other.int16_kv
        assert "16-bit attention" not in other.description.layout


@pytest.mark.parametrize(("name", "addition"), [("dense", ""), ("key biases", ", KV transforms 1, key biases 2")])
def test_only_a_model_with_kv_transforms_has_their_version(tmp_path, name, addition):
    path = write_model(tmp_path, name)
    assert f"panels of 16, 8-bit attention 2{addition};" in load_packed(path, **BYTE_CACHE).description.layout
    assert "panels of 16;" in load_packed(path, kv_cache_dtype="f16").description.layout


def test_transforms_without_key_biases_keep_the_layout_of_0_8_0(tmp_path, monkeypatch):
    monkeypatch.setattr("dspark.models.engines.packed.kv_transforms._has_outliers", lambda variance: True)
    assert ", KV transforms 1;" in load_packed(write_model(tmp_path, "dense"), **BYTE_CACHE).description.layout


def test_the_layout_on_torch_does_not_follow_the_timing_of_arms_sets(tmp_path, monkeypatch):
    monkeypatch.setattr("dspark.native.step_library.usable_instructions", lambda: ("neon_dotprod", "neon_i8mm"))
    monkeypatch.setattr("dspark.models.engines.on_torch.engine.best_instructions", lambda: "neon_dotprod")
    source = open_target(str(write_model(tmp_path, "dense")))
    assert register.choose(source, ModelEngineOptions(engine="torch", dtype="fp32")).kernels == "neon_i8mm"


@pytest.mark.parametrize("instructions", usable_instructions())
def test_every_instruction_set_has_the_layout_that_avx2_had_in_0_8_0(tmp_path, instructions):
    layout = load_packed(write_model(tmp_path, "dense"), instructions).description.layout
    assert (
        layout == "dspark 0.5.0.dev0; packed 16, panels of 16, 16-bit attention 1; avx2; packed; none; auto; window 0"
    )


@pytest.mark.parametrize("options", [{"engine": "packed"}, {"engine": "torch", "dtype": "fp32"}])
def test_a_recurrent_model_has_the_version_of_its_layers(tmp_path, options):
    assert ", Gated DeltaNet 2;" in load(write_model(tmp_path, "recurrent MoE"), **options).description.layout


def test_what_changes_no_bit_leaves_the_layout_as_it_was_released(tmp_path, monkeypatch):
    path = write_model(tmp_path, "window")
    monkeypatch.setattr("dspark.native.step_library.INTERFACE", 999)
    packed = load_packed(path, positions=2048, kv_cache_dtype="f16").description.layout
    assert packed == "dspark 0.5.0.dev0; packed 16, panels of 16; avx2; packed; none; auto; window 64"
    sparse = load_packed(write_model(tmp_path / "sparse", "Qwen4"), **BYTE_CACHE).description.layout
    assert sparse == "dspark 0.5.0.dev0; packed 16, panels of 16, Gated DeltaNet 2; avx2; packed; none; int8; window 0"
    on_torch = load(path, engine="torch", dtype="fp32").description.layout
    kernels = weights.best_instructions()
    assert on_torch == f"dspark 0.5.0.dev0; torch {torch_version()} on cpu; {kernels}; fp32; none; auto; window 0"


@pytest.mark.usefixtures("with_llama_cpp")
def test_the_options_of_llama_cpp_change_the_layout(tmp_path):
    path = write_gguf(tmp_path / "model.gguf")
    changes = [{}, {"cache_type_k": "f32"}, {"cache_type_v": "f32"}, {"flash_attn": "off"}, {"positions": 32}]
    layouts = {load(path, engine="llama.cpp", **change).description.layout for change in changes}
    assert len(layouts) == len(changes)


if __name__ == "__main__":
    for model_name in KNOWN_BITS:
        with tempfile.TemporaryDirectory() as temporary:
            bits = all_digests(write_model(Path(temporary), model_name), weights.best_instructions())
        print(f"    {model_name!r}: {bits},".replace("'", '"'))

"""Builds a tiny network of each model family, with the same pseudo-random weights on every machine.

`dspark doctor` runs these networks, and compares their outputs with known results, to find faulty CPU kernels.

The weights come from a hash of their names, and pass only through operations that IEEE 754 defines exactly. So they
depend neither on NumPy's generators nor on any library's float functions. Nothing is written to disk.
"""

import hashlib
import math
from copy import replace
from typing import Any

import numpy as np
from gguf import GGMLQuantizationType as Format

from dspark.models.config import DecoderConfig
from dspark.models.families import from_hf
from dspark.models.files.ngram_table import NgramHash, NgramTable
from dspark.models.files.stored_tensor import NewerFormat, StoredTensor, block_sizes
from dspark.models.shapes import target_shapes

VOCAB_SIZE = 64
_ORIGINAL_CONTEXT = {"original_max_position_embeddings": 128}
_YARN = {"rope_type": "yarn", "factor": 4.0, **_ORIGINAL_CONTEXT}
_LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, **_ORIGINAL_CONTEXT}
_LONGROPE = {"type": "longrope", "short_factor": [1 + pair / 8 for pair in range(32)], "long_factor": [9.0] * 32}
_WINDOW = {"sliding_window": 24, "layer_types": ["sliding_attention", "full_attention"]}
_EXPERTS = {"num_experts": 3, "num_experts_per_tok": 2}
_DELTA_NET = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_key_heads": 1,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 64,
    "partial_rotary_factor": 0.25,
}
_QWEN4 = _DELTA_NET | {"hc_count": 2, "indexer_n_heads": 4, "indexer_head_dim": 32, "indexer_budget": 16}
_NGRAMS = {"ple_layer_ids": [1], "heads_per_ngram": 1, "eos_token_id": 3}

FAMILY_FIELDS: dict[str, dict[str, Any]] = {
    "Llama": {"rope_scaling": _LLAMA3, "rope_theta": 5e5},
    "Mistral": {"sliding_window": 24},
    "Qwen2": {"rope_theta": 1e6},
    "Qwen3": {"rope_scaling": _YARN, "tie_word_embeddings": True},
    "Qwen2Moe": _EXPERTS,
    "Qwen3Moe": _EXPERTS | {"norm_topk_prob": True},
    "Qwen3_5": _DELTA_NET,
    "Qwen3_5Moe": _DELTA_NET | _EXPERTS,
    "Qwen4": _QWEN4,
    "Qwen4Moe": _QWEN4 | _EXPERTS | _NGRAMS | {"output_gate_type": "sigmoid"},
    "SmolLM3": {"no_rope_layers": [1, 0]},
    "Gemma3": _WINDOW | {"rope_scaling": {"rope_type": "linear", "factor": 4.0}},
    "Gemma4": _WINDOW
    | _EXPERTS
    | {"global_head_dim": 128, "enable_moe_block": True, "top_k_experts": 2, "final_logit_softcapping": 3.0},
    "Phi3": {"rope_scaling": _LONGROPE, "original_max_position_embeddings": 768},
    "Granite": {"embedding_multiplier": 3.0, "attention_multiplier": 0.1, "residual_multiplier": 0.3},
    "GptOss": _WINDOW | {"num_local_experts": 3, "num_experts_per_tok": 2, "rope_scaling": _YARN, "swiglu_limit": 1.0},
    "MuseGlimmer": _WINDOW | {"post_norm_eps": 0.5, "final_logit_softcapping": 3.0},
}
"""The fields of each family's config.json besides the sizes. The key is the architecture without `ForCausalLM`."""

# Random bytes are a valid quantised block, except that its scales could be huge or NaN. So for each format, this table
# has the offsets of the bytes that hold the scales' exponents, and a small value for those bytes.
_SCALE_BYTES: dict[int, tuple[tuple[int, ...], int]] = {
    Format.Q8_0: ((1,), 0x14),
    Format.Q4_0: ((1,), 0x24),
    Format.Q4_1: ((1, 3), 0x20),
    Format.Q5_0: ((1,), 0x20),
    Format.Q5_1: ((1, 3), 0x1C),
    Format.Q2_K: ((81, 83), 0x1C),
    Format.Q3_K: ((109,), 0x18),
    Format.Q4_K: ((1, 3), 0x0C),
    Format.Q5_K: ((1, 3), 0x08),
    Format.Q6_K: ((209,), 0x04),
    Format.IQ4_NL: ((1,), 0x14),
    Format.IQ4_XS: ((1,), 0x04),
    Format.IQ3_S: ((1,), 0x10),
    Format.IQ3_XXS: ((1,), 0x10),
    Format.IQ2_S: ((1,), 0x14),
    Format.IQ2_XS: ((1,), 0x14),
    Format.IQ2_XXS: ((1,), 0x14),
    Format.IQ1_S: ((1,), 0x20),
    Format.IQ1_M: ((55,), 0x20),
    Format.TQ1_0: ((53,), 0x2C),
    Format.TQ2_0: ((65,), 0x2C),
    Format.MXFP4: ((0,), 0x78),
    Format.NVFP4: ((0, 1, 2, 3), 0x10),
    NewerFormat.Q2_0: ((1,), 0x2C),
    NewerFormat.PQ2_0: ((1,), 0x2C),
    NewerFormat.PTQ1_0: ((27,), 0x2C),
}
QUANTIZED_FORMATS = tuple(_SCALE_BYTES)
_FLOAT_MATRICES = ("mlp.router", "conv1d", "in_proj_a", "in_proj_b", "mixer.inject")
"""The small matrices that model files do not quantise."""


def make_config(family: str, width: int) -> DecoderConfig:
    """Return a config of two layers, in which all large matrices have `width` inputs, a multiple of 64."""
    width_keys = ("hidden_size", "intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size")
    fields: dict[str, Any] = {
        "architectures": [f"{family}ForCausalLM"],
        "vocab_size": VOCAB_SIZE,
        "num_hidden_layers": 2,
        "max_position_embeddings": 1024,
        "head_dim": 64,
        "num_attention_heads": width // 64,
        "num_key_value_heads": 1,
        "linear_num_value_heads": width // 64,
        **dict.fromkeys((*width_keys, "hc_lowrank", "hidden_size_per_layer_input"), width),
    }
    fields |= FAMILY_FIELDS[family]
    if family == "MuseGlimmer":  # it exists only inside a multimodal model
        fields = {"architectures": [f"{family}ForConditionalGeneration"], "text_config": fields}
    # With so few spare positions, a sliding window's ring buffer wraps several times in a short text.
    return replace(from_hf(fields), ring_spare_tokens=72)


def make_tensors(config: DecoderConfig, matrix_format: int) -> dict[str, StoredTensor]:
    """Return all tensors of a network, with the large matrices in the GGUF format `matrix_format`."""
    tensors = {}
    for name, shape in target_shapes(config).items():
        is_large = len(shape) == 2 and not name.removesuffix(".weight").endswith(_FLOAT_MATRICES)
        tensors[name] = _make_tensor(name, shape, matrix_format if is_large else Format.F32)
    return tensors


def make_ngram_table(config: DecoderConfig) -> NgramTable | None:
    """Return the n-gram embedding table, or None if the config has none."""
    if (ngrams := config.ngrams) is None:
        return None
    multipliers = [1_000_003 + 2 * index for index in range(ngrams.size)]
    constants = NgramHash(multipliers, head_rows=[61] * ngrams.heads, head_offsets=[0] * ngrams.heads)
    return NgramTable(ngrams, constants, [_make_tensor("n-grams", (61, ngrams.head_dim), Format.F32)])


def _make_tensor(name: str, shape: tuple[int, ...], tensor_format: int) -> StoredTensor:
    if tensor_format in _SCALE_BYTES:
        data = _make_blocks(name, math.prod(shape), tensor_format)
    else:
        data = _encode_floats(_make_floats(name, math.prod(shape)), tensor_format)
    return StoredTensor(int(tensor_format), data.view(np.uint8).reshape(*shape[:-1], -1), shape)


def _make_blocks(name: str, weight_count: int, tensor_format: int) -> np.ndarray:
    block_weights, block_bytes = block_sizes(tensor_format)
    blocks = _hash_bytes(name, weight_count // block_weights * block_bytes).reshape(-1, block_bytes).copy()
    offsets, exponent = _SCALE_BYTES[tensor_format]
    # Random signs (0x80) keep the weights' mean near zero. FP4's scales have no sign.
    random_bits = 0x01 if tensor_format in (Format.MXFP4, Format.NVFP4) else 0x81
    blocks[:, offsets] = blocks[:, offsets] & random_bits | exponent
    return blocks


def _make_floats(name: str, count: int) -> np.ndarray:
    noise = _hash_bytes(name, 2 * count).view("<i2").astype(np.float32) / 2**15
    if "norm" in name or "scal" in name:
        return 1 + noise / 4
    if name.endswith("decay.weight"):
        return -np.abs(noise)
    if name.endswith("k_proj.bias"):  # large enough for an 8-bit KV cache to centre the keys
        return 8 * noise
    return noise / 8


def _encode_floats(values: np.ndarray, tensor_format: int) -> np.ndarray:
    if tensor_format == Format.BF16:
        return (values.view(np.uint32) >> 16).astype(np.uint16)
    return values.astype(np.float16 if tensor_format == Format.F16 else np.float32)


def _hash_bytes(name: str, count: int) -> np.ndarray:
    return np.frombuffer(hashlib.shake_128(name.encode()).digest(count), np.uint8)

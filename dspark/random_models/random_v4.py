"""Writes a checkpoint with the tensors and sizes of DeepSeek-V4's built-in drafter, and random weights.

It lets `dspark doctor` and tests run the drafter without a download. The configs here are that of V4-Flash and
a small version of it. The drafter has three layers (`STAGES`). *Codes* are raw FP8 or FP4 values.
"""

import json
import math
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from dspark.drafters.deepseek_v4 import config, tensors
from dspark.models.files import safetensors_file
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.weight_files import INDEX

STAGES = 3
FLASH: Mapping[str, Any] = {
    "model_type": "deepseek_v4",
    "vocab_size": 129_280,
    "hidden_size": 4096,
    "num_hidden_layers": 43,
    "max_position_embeddings": 65_536,
    "num_attention_heads": 64,
    "head_dim": 512,
    "qk_rope_head_dim": 64,
    "q_lora_rank": 1024,
    "o_groups": 8,
    "o_lora_rank": 1024,
    "sliding_window": 128,
    "n_routed_experts": 256,
    "num_experts_per_tok": 6,
    "moe_intermediate_size": 2048,
    "routed_scaling_factor": 1.5,
    "swiglu_limit": 10.0,
    "rms_norm_eps": 1e-6,
    "rope_theta": 10_000.0,
    "hc_mult": 4,
    "hc_sinkhorn_iters": 20,
    "hc_eps": 1e-6,
    "dspark_target_layer_ids": [40, 41, 42],
    "dspark_block_size": 5,
    "dspark_markov_rank": 256,
    "dspark_noise_token_id": 128_799,
}
SMALL = {
    **FLASH,
    **dict.fromkeys(("hidden_size", "moe_intermediate_size"), 256),
    **dict.fromkeys(("head_dim", "q_lora_rank", "o_lora_rank", "dspark_markov_rank"), 128),
    **{"vocab_size": 1024, "dspark_noise_token_id": 1023, "num_attention_heads": 2, "o_groups": 2},
    **{"n_routed_experts": 16, "num_experts_per_tok": 2},
}
"""The smallest sizes that dspark's CPU kernels support."""


_POOL_LENGTH = 4_194_301
"""The length of the cyclic pool of random values that tensors are cut from. It is prime, so no rows are equal."""
_RMS_OF_CODES = {"FP8": 100.0, "FP4": 2.9}
"""The root mean square of uniformly random codes, from which a matrix's scale is chosen."""


def write(directory: Path, fields: Mapping[str, Any], log: Callable[[str], None]) -> None:
    """Write the checkpoint of the config `fields` as five shards."""
    expected_tensors = tensors.expected_tensors(config.from_json(fields, STAGES))
    prefixes = [tensors.EMBEDDING, tensors.HEAD, *(f"mtp.{stage}." for stage in range(STAGES))]
    random = np.random.default_rng(0)
    weight_map: dict[str, str] = {}
    directory.mkdir(parents=True, exist_ok=True)
    for number, prefix in enumerate(prefixes, 1):
        file = f"model-{number:05}-of-{len(prefixes):05}.safetensors"
        log(f"writing {directory / file}")
        shard: dict[str, RawTensor] = {}
        for name in (name for name in expected_tensors if name.startswith(prefix)):
            shard |= _random_tensors(name, expected_tensors[name], random)
        safetensors_file.write(directory / file, shard)
        weight_map |= dict.fromkeys(shard, file)
    (directory / INDEX).write_text(json.dumps({"weight_map": weight_map}))
    (directory / "tiktoken.model").write_text("IQ== 0\n")  # the drafter only hashes the vocabulary
    (directory / "config.json").write_text(json.dumps(fields, indent=1))


def _random_tensors(name: str, entry: tensors.ExpectedV4Tensor, random: np.random.Generator) -> dict[str, RawTensor]:
    """Return a random tensor with any scales. A matrix preserves its input's magnitude, and a norm is near 1."""
    (dtype, shape), *scales = tensors.in_file(name, entry).values()
    magnitude = 1 / math.sqrt(entry.shape[1]) if len(entry.shape) == 2 else 0.01
    mean = 1.0 if "norm" in name else 0.0
    pool = _code_pool(entry.format) if scales else _float_pool(entry.format, magnitude, mean)
    start = random.integers(_POOL_LENGTH)
    count = math.prod(shape)
    data = pool[start : start + count]
    if len(data) < count:
        data = np.resize(pool[start : start + _POOL_LENGTH], count)
    raw_tensors = {name: RawTensor(dtype, shape, data.view(np.uint8).reshape(shape[0], -1))}
    for scale_dtype, scale_shape in scales:
        biased_exponent = 127 + round(math.log2(magnitude / _RMS_OF_CODES[entry.format]))
        raw_tensors[tensors.scale_of(name)] = RawTensor(
            scale_dtype, scale_shape, random.integers(biased_exponent - 1, biased_exponent + 1, scale_shape, np.uint8)
        )
    return raw_tensors


@cache
def _code_pool(code_format: str) -> np.ndarray:
    """Return a pool of random codes, repeated three times so that an expert's matrix is a view and takes no memory."""
    codes = np.random.default_rng(1).integers(0, 256, _POOL_LENGTH, np.uint8)
    if code_format == "FP8":
        codes[codes & 127 == 127] = 0  # these codes are NaN
    return np.tile(codes, 3)


@cache
def _float_pool(float_format: str, standard_deviation: float, mean: float) -> np.ndarray:
    """Return a pool of random floats, repeated twice so that a slice can wrap around."""
    values = np.random.default_rng(2).standard_normal(_POOL_LENGTH, np.float32) * standard_deviation + mean
    return np.tile(values if float_format == "F32" else bf16_bits(values), 2)


def bf16_bits(values: np.ndarray) -> np.ndarray:
    """Truncate fp32 values to bf16, and return their bits."""
    return (values.view(np.uint32) >> 16).astype(np.uint16)

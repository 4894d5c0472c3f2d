"""Small checkpoints in the layouts of DeepSeek-V4 and V4.1, and inputs for their networks."""

import json
import zlib

import numpy as np
import torch

from dspark.drafters.deepseek_v4 import config, tensors
from dspark.models.engines.on_torch.coded.formats import decode_fp4, decode_fp8
from dspark.models.files import safetensors_file
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.weight_files import INDEX

KNOWN = {
    "architectures": ["DeepseekV4ForCausalLM"],
    "model_type": "deepseek_v4",
    "vocab_size": 96,
    "hidden_size": 32,
    "num_hidden_layers": 4,
    "max_position_embeddings": 4096,
    "num_attention_heads": 4,
    "num_key_value_heads": 1,
    "head_dim": 80,
    "qk_rope_head_dim": 16,
    "q_lora_rank": 24,
    "o_groups": 2,
    "o_lora_rank": 12,
    "sliding_window": 8,
    "n_routed_experts": 8,
    "num_experts_per_tok": 3,
    "n_shared_experts": 1,
    "moe_intermediate_size": 16,
    "routed_scaling_factor": 1.5,
    "scoring_func": "sqrtsoftplus",
    "swiglu_limit": 1.0,
    "rms_norm_eps": 1e-6,
    "rope_theta": 10000.0,
    "hc_mult": 4,
    "hc_sinkhorn_iters": 20,
    "hc_eps": 1e-6,
    "dtype": "bfloat16",
    "num_nextn_predict_layers": 1,
    "compress_ratios": [0, 0, 4, 128, 0, 0, 0],
    "rope_scaling": {"type": "yarn", "factor": 16, "original_max_position_embeddings": 256},
    "dspark_target_layer_ids": [1, 2, 3],
    "dspark_block_size": 5,
    "dspark_markov_rank": 8,
    "dspark_noise_token_id": 95,
    "dspark_round_keys": False,
}
"""The sizes of the known answers, with the target's fields that must not be obeyed."""
CODED = KNOWN | {"hidden_size": 160, "q_lora_rank": 136, "o_lora_rank": 128, "moe_intermediate_size": 64}
"""Its FP8 matrices have several tiles, the last of them cut."""


def as_v41(fields):
    """The config.json of a V4.1 with these sizes. Its target has other experts than its drafter."""
    own = {f"dspark_{name}": fields[name] for name in ("n_routed_experts", "num_experts_per_tok")}
    others = {"head_dim": 96, "rms_norm_eps": 1e-20, "n_routed_experts": 24, "num_experts_per_tok": 6}
    text = {name: value for name, value in fields.items() if name != "architectures"} | own | others
    return {
        "architectures": ["DeepseekV41ForCausalLM"],
        "model_type": "deepseek_v41",
        "quantization_config": {"quant_method": "fp8", "weight_block_size": [32, 32]},
        "text_config": text | {"model_type": "deepseek_v41_text"},
    }


KNOWN_V41, CODED_V41 = as_v41(KNOWN), as_v41(CODED)


def generator(name):
    return np.random.RandomState(zlib.crc32(name.encode()))


def values(name, shape):
    noise = generator(name).standard_normal(shape)
    return noise / np.sqrt(shape[1]) if len(shape) == 2 else 1 + noise / 4 if "norm" in name else noise / 2


def raw(array, dtype="F32"):
    tensor = torch.as_tensor(array).to({"F32": torch.float32, "BF16": torch.bfloat16}[dtype]).contiguous()
    return RawTensor(dtype, tuple(tensor.shape), tensor.view(torch.uint8).numpy().reshape(len(tensor), -1))


def in_floats(c):
    """Each tensor is a function of its name."""
    return {name: raw(values(name, entry.shape)) for name, entry in tensors.expected_tensors(c).items()}


def as_published(c, without=()):
    """Random codes and scales, which give matrices of the size of `values`."""
    stored = {}
    for name, entry in tensors.expected_tensors(c).items():
        if name in without:
            continue
        if entry.format in ("F32", "BF16"):
            stored[name] = raw(values(name, entry.shape), entry.format)
            continue
        (_, (dtype, shape)), (scale, (scale_dtype, tiles)) = tensors.in_file(name, entry).items()
        codes = generator(name).randint(0, 256, shape, np.uint8)
        if entry.format == "FP8":
            codes &= 0xBF  # below 2, and no NaN
        power = 127 - round(np.log2(entry.shape[1]) / 2) - (2 if entry.format == "FP4" else 0)
        stored[name] = RawTensor(dtype, shape, codes)
        stored[scale] = RawTensor(scale_dtype, tiles, generator(scale).randint(power - 1, power + 2, tiles, np.uint8))
    return stored


def decoded(stored, tile=128):
    """The same values in fp32."""

    def floats(name, tensor):
        if tensor.dtype in ("F32", "BF16"):
            dtype = torch.float32 if tensor.dtype == "F32" else torch.bfloat16
            return torch.from_numpy(tensor.data.copy()).view(dtype).view(tensor.shape).float()
        coded = tensor.data, stored[tensors.scale_of(name)].data
        return decode_fp4(*coded) if tensor.dtype == "I8" else decode_fp8(*coded, tile)

    return {name: floats(name, tensor) for name, tensor in stored.items() if not name.endswith(".scale")}


def write_shards(directory, shards):
    directory.mkdir(parents=True, exist_ok=True)
    places = {}
    for number, shard in enumerate(shards, 1):
        file = f"model-{number:05}-of-{len(shards):05}.safetensors"
        safetensors_file.write(directory / file, shard)
        places |= dict.fromkeys(shard, file)
    (directory / INDEX).write_text(json.dumps({"weight_map": places}))


def by_stage(stored):
    return [{name: one for name, one in stored.items() if name.startswith(f"mtp.{stage}.")} for stage in range(3)]


def write_model(directory, fields=CODED, edit=lambda stored: None, layer_bytes=64):
    """A target that no family of ours computes, in the order of DeepSeek's shards: 1, 5, 6, 7 and 8 are a worker's."""
    stored = as_published(config.from_json(CODED_V41 if "text_config" in fields else CODED, 3))
    edit(stored)
    layers = [
        {f"layers.{n}.ffn.gate.tid2eid": RawTensor("I8", (layer_bytes,), np.full((layer_bytes, 1), n, np.uint8))}
        for n in range(3)
    ]
    first, last = ({name: stored[name]} if name in stored else {} for name in (tensors.EMBEDDING, tensors.HEAD))
    write_shards(directory, [first, *layers, last | {"norm.weight": raw(np.ones(160))}, *by_stage(stored)])
    (directory / "config.json").write_text(json.dumps(fields))
    (directory / "tiktoken.model").write_text("IQ== 0\n")
    return directory


def taps_for(c, rows=20, seed=0):
    return torch.from_numpy(np.round(8 * np.random.RandomState(seed).standard_normal((rows, c.tap_width))) / 8).float()


def block_after(net, length, piece=None):
    contexts, taps, piece = net.new_contexts(2, 64), taps_for(net.config)[:length], piece or length
    for first in range(0, length, piece):
        contexts.extend(1, first, taps[first : first + piece])
    return contexts.blocks([(1, length, 7)], [net.config.block_size])[0]


def awkward_keys(width):
    x = torch.randn(64, width, generator=torch.Generator().manual_seed(0)) * 10.0 ** torch.linspace(-8, 4, 64)[:, None]
    x *= 10.0 ** -(torch.arange(width) % 48 / 7)  # subnormal codes too
    x[0], x[1, :4] = 0, torch.tensor([448, 17, 19, 2.0**-10])  # the largest code, and ties
    x[2, :3] = torch.tensor([449, 3 * 2.0**-9, -(2.0**-9)])  # the next scale
    return x

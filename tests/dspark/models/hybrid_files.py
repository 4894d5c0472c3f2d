"""The tiny Qwen3.5 of `dspark.random_models.tiny_hybrid` as a GGUF, changed as llama.cpp's converter changes it.

`test_beside_llama_cpp.py` has the converter itself.
"""

import json
import re

import gguf
import numpy as np

from dspark.models.files import safetensors_file
from dspark.models.files.stored_tensor import as_floats
from tests.dspark.models.gguf_files import write_converted

_HEAD = {"fc": "eh_proj", "pre_fc_norm_embedding": "enorm", "pre_fc_norm_hidden": "hnorm", "norm": "shared_head_norm"}
_JOINED = {
    "attn_qkv_gate": ("attn_qkv", "attn_gate"),
    "ssm_beta_alpha": ("ssm_beta", "ssm_alpha"),
    "attn_qkv": ("attn_q", "attn_k", "attn_v"),
    "ffn_gate_up_exps": ("ffn_gate_exps", "ffn_up_exps"),
}
KEYS = {
    "expert_count": "num_experts",
    "expert_used_count": "num_experts_per_tok",
    "expert_feed_forward_length": "moe_intermediate_size",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
    "full_attention_interval": "full_attention_interval",
    "ssm.conv_kernel": "linear_conv_kernel_dim",
    "ssm.state_size": "linear_key_head_dim",
    "ssm.group_count": "linear_num_key_heads",
    "ssm.time_step_rank": "linear_num_value_heads",
}


def write_gguf(directory, path, *, joined=False, keep=lambda name: True, metadata=(), **rest):
    """Convert a multimodal directory with its MTP head. With `joined`, fuse every tensor that the converter can."""
    config = json.loads((directory / "config.json").read_text())["text_config"]
    architecture, layers = "qwen35moe" if "num_experts" in config else "qwen35", config["num_hidden_layers"]
    keys = {key: config[field] for key, field in KEYS.items() if field in config}
    keys |= {"block_count": layers + 1, "nextn_predict_layers": 1, "rope.dimension_count": config["head_dim"] // 4}
    keys["rope.dimension_sections"] = [*config["rope_parameters"]["mrope_section"], 0]
    keys["ssm.inner_size"] = config["linear_num_value_heads"] * config["linear_value_head_dim"]
    names, tensors = gguf.get_tensor_name_map(gguf.MODEL_ARCH.QWEN35MOE, layers + 1), {}
    dense = gguf.get_tensor_name_map(gguf.MODEL_ARCH.QWEN35, layers + 1)
    for name, values in _converted(directory, config):
        tensors[dense.get_name(name, [".weight", ".bias"]) or names.get_name(name, [".weight"]) or name] = values
    for layer in range(layers + 1) if joined else ():
        for whole, parts in _JOINED.items():
            if f"blk.{layer}.{parts[0]}.weight" in tensors:
                halves = [tensors.pop(f"blk.{layer}.{part}.weight") for part in parts]
                tensors[f"blk.{layer}.{whole}.weight"] = np.concatenate(halves, -2)
    kept = [(name, values) for name, values in tensors.items() if keep(name)]
    return write_converted(path, architecture, config, kept, keys | dict(metadata), **rest)


def _converted(directory, config):
    layers, apart = config["num_hidden_layers"], {}
    for name, stored in safetensors_file.stored(directory / "model.safetensors"):
        values, name = as_floats(stored).reshape(stored.shape), name.replace(".language_model", "")
        name = re.sub(r"^mtp\.(\w+)\.weight", lambda found: f"blk.{layers}.nextn.{_HEAD[found[1]]}.weight", name)
        name = name.replace("mtp.layers.0", f"model.layers.{layers}")
        if "linear_attn" in name:
            values = tiled(name, values.squeeze(), config)
            yield name.replace("dt_bias", "dt_proj.bias"), -np.exp(values) if "A_log" in name else values
        elif re.search(r"experts\.\d", name):
            apart.setdefault(re.sub(r"experts\.\d", "experts", name), []).append(values)
        elif name.endswith("gate_up_proj"):
            yield from zip(
                (name.replace("gate_up_proj", f"{n}_proj.weight") for n in ("gate", "up")),
                np.split(values, 2, 1),
                strict=True,
            )
        elif "visual" not in name:
            yield name.removesuffix(".weight") + ".weight", values + name.endswith("norm.weight")
    yield from ((name, np.stack(matrices)) for name, matrices in apart.items())


def tiled(name, values, config):
    """The first value head of every key head comes first, then the second of each."""
    heads, size = config["linear_num_value_heads"], config["linear_value_head_dim"]
    order = np.arange(heads).reshape(config["linear_num_key_heads"], -1).T.ravel()
    rows = (order[:, None] * size + np.arange(size)).ravel()
    if "out_proj" in name:
        return values[:, rows]
    if len(values) == heads:
        return values[order]
    before = len(values) - len(rows)
    return values if "norm" in name else np.concatenate([values[:before], values[before + rows]])

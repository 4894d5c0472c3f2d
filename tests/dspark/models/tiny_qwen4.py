"""A tiny random Qwen4, as transformers makes and saves it. Its sizes let the compiled pass run it.

From position 35 on, attention drops blocks. `TOKENS` has the end token at several places, which cuts the n-grams.
"""

import re

import gguf
import numpy as np
import torch
import transformers

from dspark.models.files.ngram_table import GGUF_TABLE
from dspark.random_models import tiny_hybrid
from dspark.random_models.gguf_writer import new_gguf
from tests.dspark.models import gguf_files, hybrid_files

END_ID = 256
TOKENS = [END_ID if n in (20, 57, 58, 101) else (37 * n * n + 11 * n + 5) % 251 for n in range(150)]
SIZES = {
    "vocab_size": 288,
    "hidden_size": 64,
    "num_hidden_layers": 4,
    "layer_types": ["linear_attention", "full_attention", "linear_attention", "full_attention"],
    "max_position_embeddings": 8192,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "eos_token_id": END_ID,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e4,
        "partial_rotary_factor": 0.5,
        "mrope_section": [3, 3, 2],
        "mrope_interleaved": True,
    },
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "output_gate_type": "sigmoid",
    "hc_count": 4,
    "hc_lowrank": 32,
    # With the published four heads, many blocks score exactly zero, and transformers has no rule for ties.
    "indexer_n_heads": 16,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 32,
    "indexer_budget": 32,
    "indexer_compress_ratio": 4,
}
EXPERTS = {
    "num_experts": 6,
    "num_experts_per_tok": 3,
    "moe_intermediate_size": 64,
    "shared_expert_intermediate_size": 64,
}
TABLE = {"ple_layer_ids": [3], "heads_per_ngram": 2, "ple_embed_dim": 128, "ngram_vocab_size_base": 200}
TABLE |= {"split_ngram_parts": 16}  # so that shard_10 sorts before shard_2
VARIANTS = {
    "experts": ("qwen4_moe_text", EXPERTS | TABLE),
    "no-table": ("qwen4_moe_text", EXPERTS | {"norm_topk_prob": False}),
    "dense": ("qwen4_text", {"intermediate_size": 96, "output_gate_type": None}),
    "flash-next": ("qwen4_exp_text", EXPERTS | TABLE | {"ngram_size": 2, "ple_conv_kernel_size": 3, "hc_count": 2}),
}
TWO_LAYERS = {
    "num_hidden_layers": 2,
    "layer_types": ["linear_attention", "full_attention"],
    "ple_layer_ids": [1],
    "hc_count": 2,
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "indexer_budget": 16,
}
"""Changes for a model that is quicker on the CUDA mock. Its attention drops blocks from position 19 on."""
_GGUF_KEYS = {
    "hyper_connection.count": "hc_count",
    "hyper_connection.low_rank": "hc_lowrank",
    "attention.indexer.head_count": "indexer_n_heads",
    "attention.indexer.key_length": "indexer_head_dim",
    "attention.indexer.top_k": "indexer_budget",
    "ple.ngram_size": "ngram_size",
    "ple.heads_per_ngram": "heads_per_ngram",
    "ple.conv_kernel": "ple_conv_kernel_size",
}
_GGUF_NAMES = {
    r"model\.layers": "blk",
    r"\.(hc_|input_mix_weight_)": ".",
    r"model\.hyper_connection_mixer\.": "output_hc_",
    r"attn_hyper_connection\.": "hc_attn_",
    r"mlp_hyper_connection\.": "hc_ffn_",
    r"block_inject_weight": "inject",
    r"ple\.(\w+?)(_proj)?\.": r"ple_\1.",
    r"self_attn\.indexer\.(.)_layernorm": r"indexer.\1_norm",
}
_HASH_KEYS = {
    "layer_multipliers": "ple.layer_multipliers",
    "ngram_heads_offsets": "ple.head_offsets",
    "ngram_heads_vocab_sizes": "ple.head_vocab_sizes",
}


def random_model(variant="experts", **changes):
    """Build the model in fp32. `changes` overrides fields of its config."""
    model_type, fields = VARIANTS[variant]
    config = transformers.AutoConfig.for_model(model_type, **SIZES | fields | changes)
    return randomised(transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32))


def randomised(model):
    """Draw all weights. transformers begins with neutral norms and a convolution of zeros, which hide mistakes."""
    generator = torch.Generator().manual_seed(1)
    for name, weight in model.train(False).requires_grad_(False).named_parameters():
        noise = torch.randn(weight.shape, generator=generator)
        if name.endswith("A_log"):
            weight.copy_(torch.linspace(-5, 0, len(weight)))
        elif name.endswith("linear_attn.norm.weight"):
            weight.copy_(1 + 0.3 * noise)
        elif weight.ndim == 1:
            weight.copy_(0.3 * noise)
        elif name.endswith(("embed_tokens.weight", "ngram_embedding.weight")):
            weight.copy_(noise)
        else:
            gain = 4 if any(part in name for part in ("lm_head", "weight_down", "inject", "o_proj")) else 1
            weight.copy_(gain * noise * weight.shape[-1] ** -0.5)
    return model


def write(directory, variant="experts", **changes):
    """Save the model with a byte tokenizer, and return it."""
    model = random_model(variant, **changes)
    model.save_pretrained(directory)
    tiny_hybrid._write_tokenizer(directory, model.config.vocab_size)
    return model


def write_gguf(model, path, *, metadata=(), table=None):
    """Write a MoE model as llama.cpp's converter does, but with no tensors joined.

    `metadata` overrides keys, and None leaves one out. `table` is a function that adds the n-gram table to the writer,
    in place of the model's. `test_beside_llama_cpp.py` has the converter itself.
    """
    config = model.config.to_dict() | {"eos_token_id": END_ID}
    is_recurrent = [kind == "linear_attention" for kind in config["layer_types"]]
    keys = {
        key: config[field]
        for key, field in (gguf_files.KEYS | hybrid_files.KEYS | _GGUF_KEYS).items()
        if field in config
    }
    keys |= {
        "ssm.inner_size": config["linear_num_value_heads"] * config["linear_value_head_dim"],
        "attention.recurrent_layers": is_recurrent,
        "attention.compress_ratios": [0 if one else config["indexer_compress_ratio"] for one in is_recurrent],
        "rope.dimension_count": config["head_dim"] // 2,
        "rope.dimension_sections": [3, 3, 2, 0],
    }
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.QWEN35MOE, len(is_recurrent))
    tensors = {}
    for name, values in model.state_dict().items():
        if key := _HASH_KEYS.get(name.rpartition(".")[2]):
            keys[key] = values.tolist()
        elif name.endswith("ngram_embedding.weight"):
            keys |= {"ple.layers": [config["ple_layer_ids"][0] - 1], "ple.eos_token_id": END_ID}
            keys["embedding_length_per_layer_input"] = values.shape[1]
            table = table or (lambda writer, rows=values: writer.add_tensor(GGUF_TABLE, rows.numpy()))
        else:
            for part_name, part in _converted(name, values.numpy(), config):
                tensors[names.get_name(part_name, [".weight", ".bias"]) or _own_gguf_name(part_name)] = part
    keys = {key: value for key, value in (keys | dict(metadata)).items() if value is not None}
    with new_gguf(path, "qwen4exp", keys) as writer:
        writer.add_eos_token_id(END_ID)
        for name, values in tensors.items():
            writer.add_tensor(name, np.ascontiguousarray(values))
        if table:
            table(writer)
    return path


def _own_gguf_name(name):
    """Return GGUF's name for a tensor that Qwen3.5 lacks, since the `gguf` library does not know Qwen4."""
    for pattern, replacement in _GGUF_NAMES.items():
        name = re.sub(pattern, replacement, name)
    return name


def _converted(name, values, config):
    layer = name.removeprefix("model.layers.").partition(".")[0]
    if "linear_attn" in name:
        values = hybrid_files.tiled(name, values.squeeze(), config)
        yield name.replace("dt_bias", "dt_proj.bias"), -np.exp(values) if "A_log" in name else values
    elif "index_qk_proj" in name:
        yield f"blk.{layer}.indexer.q_proj.weight", values[: -config["indexer_head_dim"]]
        yield f"blk.{layer}.indexer.k_proj.weight", values[-config["indexer_head_dim"] :]
    elif name.endswith("experts.gate_up_proj"):
        yield f"blk.{layer}.ffn_gate_up_exps.weight", values
    elif name.endswith("experts.down_proj"):
        yield f"blk.{layer}.ffn_down_exps.weight", values
    elif "hc_norm" in name:
        yield name, values.reshape(config["hc_count"], -1) + 1  # llama.cpp takes this shape too
    else:
        yield name, values + 1 if "norm" in name else values.squeeze()

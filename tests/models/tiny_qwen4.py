"""A tiny random Qwen4, as transformers makes and saves it. Its sizes let the compiled pass run it.

From position 35 on, attention drops blocks. `TOKENS` has the end token at several places, which cuts the n-grams.
"""

import torch
import transformers

from dspark.random_models import tiny_hybrid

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

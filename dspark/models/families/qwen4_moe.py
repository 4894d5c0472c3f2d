"""Reads the configuration and tensor names of Qwen4's MoE models, and of their forerunner Qwen3.8-Flash-Next.

They add experts to `qwen4.py`, which explains hyper-connections (`hc`), mixers and the indexer. Most also have an
*n-gram table*: embeddings that are looked up by a hash of the last few tokens (`config.NgramConfig`). Their files call
it PLE, for per-layer embedding.
"""

from copy import replace

from dspark.models.config import (
    BrokenConversionError,
    DecoderConfig,
    ModelConfigError,
    NgramConfig,
    UnsupportedError,
    check_sizes,
    integer,
    merged_ids,
)
from dspark.models.families import qwen2_moe, qwen3_5, qwen3_5_moe, qwen4
from dspark.models.families.family import Fields

_NGRAM_TENSORS = {
    "key_proj": "key_proj",
    "value_proj": "value_proj",
    "norm_key": "key_norm",
    "norm_query": "query_norm",
    "norm_conv": "conv_norm",
    "conv1d": "conv1d",
}
_GGUF_MIXER_PARTS = ("norm", "down", "up", "inject", "down_inject")
_GGUF_RENAMED = {
    **{f"hc_attn_{part}": f"attention_mixer.{part}" for part in _GGUF_MIXER_PARTS},
    **{f"hc_ffn_{part}": f"mlp_mixer.{part}" for part in _GGUF_MIXER_PARTS},
    **{f"output_hc_{part}.weight": f"model.head_mixer.{part}.weight" for part in ("norm", "down", "up")},
    **{f"ple_{stored.removesuffix('_proj')}": f"ngrams.{part}" for stored, part in _NGRAM_TENSORS.items()},
}
_GGUF_FIELDS = {
    "hyper_connection.count": "hc_count",
    "hyper_connection.low_rank": "hc_lowrank",
    "attention.indexer.head_count": "indexer_n_heads",
    "attention.indexer.key_length": "indexer_head_dim",
    "attention.indexer.top_k": "indexer_budget",
    "attention.compress_ratios": "compress_ratios",
    "ple.layers": "ple_layers",
    "ple.ngram_size": "ngram_size",
    "ple.heads_per_ngram": "heads_per_ngram",
    "ple.conv_kernel": "ple_conv_kernel_size",
    "ple.eos_token_id": "eos_token_id",
    "ple.image_token_id": "image_token_id",
    "embedding_length_per_layer_input": "ple_head_dim",
}
_GGUF_OPTIONAL = ("ple.layers", "ple.image_token_id")


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(
        qwen4.configure(config, raw),
        experts=replace(qwen2_moe.read_moe_config(raw), shared_gate=True),
        intermediate_size=integer(raw, "shared_expert_intermediate_size"),
        ngrams=_read_ngram_config(config, raw),
    )


def _read_ngram_config(config: DecoderConfig, raw: Fields) -> NgramConfig | None:
    layer_ids = sorted(set(raw.get("ple_layer_ids") or ()))
    if not layer_ids:
        return None
    if len(layer_ids) > 1:
        raise UnsupportedError(f"ple_layer_ids {layer_ids} is not supported: only one n-gram table is")
    end_ids = merged_ids((), raw.get("eos_token_id"))
    if not end_ids:
        raise ModelConfigError("eos_token_id is missing, and the n-gram table needs it: fetch the model again")
    size = integer(raw, "ngram_size")
    heads_per_size = integer(raw, "heads_per_ngram")
    heads = (size - 1) * heads_per_size
    width = config.hidden_size if raw.get("ple_embed_dim") is None else integer(raw, "ple_embed_dim")
    if heads < 1 or width % heads:
        raise ModelConfigError(
            f"ngram_size {size} and heads_per_ngram {heads_per_size} give {heads} heads, which do not divide "
            f"ple_embed_dim {width}: fetch the model again"
        )
    return NgramConfig(
        layer=integer({"ple_layer_ids": layer_ids[0]}, "ple_layer_ids") - 1,  # the field counts from one
        size=size,
        heads_per_size=heads_per_size,
        head_dim=width // heads,
        convolution=integer(raw, "ple_conv_kernel_size"),
        # Of several ids, transformers takes the first. llama.cpp's converter takes the last, the only id in a GGUF.
        end_id=end_ids[0],
        image_id=integer(raw, "image_token_id") if raw.get("image_token_id") else end_ids[0],
    )


def _gguf_implied(raw: Fields) -> Fields:
    """Derive the remaining fields. No size falls back on transformers' default, which the published models override."""
    has_table = bool(raw.get("ple_layers"))
    for key, field in _GGUF_FIELDS.items():
        is_table_key = key.startswith(("ple.", "embedding_length"))
        if field not in raw and key not in _GGUF_OPTIONAL and (has_table or not is_table_key):
            raise ModelConfigError(f"the GGUF metadata lacks qwen4exp.{key}")
    implied = {**qwen3_5.gguf_implied(raw), "output_gate_type": "sigmoid"}
    implied["indexer_compress_ratio"] = _read_block_tokens({**FAMILY.defaults, **raw, **implied})
    if "shared_expert_intermediate_size" not in raw:
        implied["shared_expert_intermediate_size"] = raw["intermediate_size"]
    if has_table:
        implied["ple_layer_ids"] = [layer + 1 for layer in raw["ple_layers"]]
        implied["ple_embed_dim"] = raw["ple_head_dim"] * (raw["ngram_size"] - 1) * raw["heads_per_ngram"]
    return implied


def _read_block_tokens(raw: Fields) -> int:
    """Return the indexer's block size, which a GGUF states for each layer."""
    layers = integer(raw, "num_hidden_layers")
    check_sizes(num_hidden_layers=layers)
    stated_ratios = raw["compress_ratios"]
    ratios = stated_ratios if isinstance(stated_ratios, list) else [stated_ratios] * layers
    recurrent_layers = qwen3_5.recurrent_layers(layers, raw)
    attention_ratios = {ratios[layer] for layer in range(layers) if layer not in recurrent_layers}
    if 0 in attention_ratios:
        raise BrokenConversionError(
            "qwen4exp.attention.compress_ratios is 0 for a layer with attention, as llama.cpp's converter writes it "
            "when transformers respells layer_types: use another GGUF of this model, or its safetensors"
        )
    if len(attention_ratios) > 1:
        raise UnsupportedError(f"qwen4exp.attention.compress_ratios {ratios} is not supported: only one block size is")
    return int(attention_ratios.pop())


FAMILY = replace(
    qwen4.FAMILY,
    architecture="Qwen4MoeForCausalLM",
    configure=configure,
    aliases=("Qwen4ExpForCausalLM",),
    wrappers={
        "Qwen4MoeForConditionalGeneration": "qwen4_moe_text",
        "Qwen4ExpForConditionalGeneration": "qwen4_exp_text",
    },
    defaults={
        **qwen4.FAMILY.defaults,
        "intermediate_size": 1,  # its configs have none, and `configure` replaces this placeholder
        "norm_topk_prob": True,
        "indexer_n_heads": 4,
        "ngram_size": 3,
        "heads_per_ngram": 8,
        "ple_conv_kernel_size": 4,
    },
    renamed={
        **qwen3_5_moe.FAMILY.renamed,
        **qwen4.FAMILY.renamed,
        **{f"ple.{stored}": f"ngrams.{part}" for stored, part in _NGRAM_TENSORS.items()},
    },
    gguf_architectures=("qwen4exp",),
    gguf_renamed={**qwen3_5_moe.FAMILY.gguf_renamed, **_GGUF_RENAMED},
    gguf_fields={**qwen3_5_moe.FAMILY.gguf_fields, **_GGUF_FIELDS},
    gguf_implied=_gguf_implied,
)

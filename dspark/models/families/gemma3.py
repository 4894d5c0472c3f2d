"""Reads the configuration and tensor names of Gemma 3's text model, from a config.json (`raw`) or a GGUF.

Five of six layers have a sliding window, with a separate RoPE base. The outputs of attention and MLP are normed too.
"""

from copy import replace

from dspark.models.config import DecoderConfig, UnsupportedError, positive
from dspark.models.families.family import Fields, ModelFamily, windows

DEFAULTS = {
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "max_position_embeddings": 131_072,
    "tie_word_embeddings": True,
}
"""The defaults that Gemma 3 and 4 share. Google's multimodal configs omit the fields that have their default."""
NORMS = {
    "post_attention_layernorm": "attention_output_norm",
    "pre_feedforward_layernorm": "post_attention_layernorm",
    "post_feedforward_layernorm": "mlp_output_norm",
}
GGUF_NORMS = {"post_attention_norm": "attention_output_norm", "post_ffw_norm": "mlp_output_norm"}


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    sliding_rope = (raw.get("rope_parameters") or {}).get("sliding_attention") or {}
    if sliding_rope.get("rope_type", "default") != "default":
        raise UnsupportedError("rope_parameters.sliding_attention.rope_type is not supported: only default is")
    full_attention_interval = positive(raw, "sliding_window_pattern", 6)
    return replace(
        config,
        qk_norm=True,
        gelu=True,
        output_norms=True,
        image_attention="all_layers",
        embedding_scale=config.hidden_size**0.5,
        query_scale=(config.head_dim / positive(raw, "query_pre_attn_scalar", 256)) ** 0.5,
        windows=windows(config, raw, lambda layer: (layer + 1) % full_attention_interval != 0),
        window_rope_theta=positive(sliding_rope, "rope_theta", positive(raw, "rope_local_base_freq", 1e4)),
    )


def _gguf_implied(raw: Fields) -> Fields:
    """Derive the scale of the queries, which a GGUF does not state. It differs in the 27B model, with 62 layers."""
    is_27b = raw["num_hidden_layers"] == 62
    return {"query_pre_attn_scalar": raw["hidden_size"] // raw["num_attention_heads"] if is_27b else raw["head_dim"]}


FAMILY = ModelFamily(
    "Gemma3ForCausalLM",
    configure,
    wrappers={"Gemma3ForConditionalGeneration": "gemma3_text"},
    defaults=DEFAULTS | {"vocab_size": 262_208, "rope_theta": 1e6, "sliding_window": 4096},
    activation=("hidden_activation", "gelu_pytorch_tanh"),
    renamed=NORMS,
    norm_offset=1.0,
    gguf_architectures=("gemma3",),
    gguf_renamed=GGUF_NORMS,
    gguf_implied=_gguf_implied,
)

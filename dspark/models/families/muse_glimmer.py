"""Reads the configuration and tensor names of Muse Glimmer's text model, from a config.json or a GGUF.

Three of four layers have a sliding window and RoPE, and the fourth has neither.
Like Gemma, it norms the outputs of attention and MLP, and caps its logits. Like Qwen3.5, it gates attention's output.
It also norms its embeddings, queries and keys, all without weights.
"""

from copy import replace

from dspark.models.config import DecoderConfig, ModelConfigError, UnsupportedError, check_sizes, positive
from dspark.models.families import gemma3
from dspark.models.families.family import Fields, ModelFamily, windows

_ARCHITECTURE = "MuseGlimmerForConditionalGeneration"
"""The only published architecture. transformers has no class for the text model with its LM head."""
_FULL_ATTENTION_INTERVAL = 4
_LLAMA_CPP_LOGIT_CAP = 30.0
"""The cap that llama.cpp applies if a GGUF states none."""


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    has_qk_norm_weights = bool(raw.get("qk_norm_weights"))
    return replace(
        config,
        embedding_norm=True,
        qk_norm=has_qk_norm_weights,
        weightless_qk_norm=not has_qk_norm_weights,
        query_scale=positive(raw, "qk_scale_factor"),
        attention_gate=True,
        windows=windows(config, raw, lambda layer: _slides_by_default(config, layer)),
        unrotated_layers=_find_unrotated_layers(config, raw),
        output_norms=True,
        output_norm_eps=positive(raw, "post_norm_eps"),
        logit_scale=positive(raw, "output_multiplier"),
        logit_cap=positive(raw, "final_logit_softcapping") if raw.get("final_logit_softcapping") else 0.0,
    )


def _slides_by_default(config: DecoderConfig, layer: int) -> bool:
    """Return whether a layer has a window and RoPE if config.json does not say. The last layer has neither."""
    return (config.layers - 1 - layer) % _FULL_ATTENTION_INTERVAL != 0


def _find_unrotated_layers(config: DecoderConfig, raw: Fields) -> tuple[int, ...]:
    """Read `layer_rope_theta`, which has 0 for a layer without RoPE."""
    bases = raw.get("layer_rope_theta")
    if bases is None:
        return tuple(layer for layer in range(config.layers) if not _slides_by_default(config, layer))
    if len(bases) != config.layers:
        raise ModelConfigError(f"layer_rope_theta has {len(bases)} entries for {config.layers} layers")
    # transformers documents that another base replaces rope_theta, but computes with rope_theta all the same.
    if set(bases) - {0, config.rope_theta}:
        raise UnsupportedError(f"layer_rope_theta is not supported with other values than 0 and {config.rope_theta:g}")
    return tuple(layer for layer, base in enumerate(bases) if not base)


def _gguf_implied(raw: Fields) -> Fields:
    """Derive the layers' kinds as llama.cpp does, which counts from the first layer and rotates only in a window.

    The converter adds weights to the query and key norms, and folds `qk_scale_factor` into the query norm's weights.
    """
    for key, field in (("logit_scale", "output_multiplier"), ("attention.sliding_window", "sliding_window")):
        if not raw.get(field):
            raise ModelConfigError(f"the GGUF metadata lacks muse-glimmer.{key}")
    sliding_pattern = raw["sliding_window_pattern"]
    if not isinstance(sliding_pattern, list):
        check_sizes(num_hidden_layers=raw["num_hidden_layers"])
        interval = _FULL_ATTENTION_INTERVAL if sliding_pattern is None else sliding_pattern
        sliding_pattern = [interval == 0 or (layer + 1) % interval != 0 for layer in range(raw["num_hidden_layers"])]
    rope_theta = positive(raw, "rope_theta", 1e4)
    logit_cap = raw["final_logit_softcapping"]
    return {
        "final_logit_softcapping": _LLAMA_CPP_LOGIT_CAP if logit_cap is None else logit_cap,
        "layer_types": ["sliding_attention" if is_sliding else "full_attention" for is_sliding in sliding_pattern],
        "layer_rope_theta": [rope_theta if is_sliding else 0 for is_sliding in sliding_pattern],
        "qk_norm_weights": True,
        "qk_scale_factor": 1.0,
    }


FAMILY = ModelFamily(
    _ARCHITECTURE,
    configure,
    wrappers={_ARCHITECTURE: "muse_glimmer_text"},
    handled_fields=frozenset({"final_logit_softcapping"}),
    defaults={
        "vocab_size": 202_048,
        "num_attention_heads": 32,
        "num_key_value_heads": 2,
        "head_dim": 128,
        "max_position_embeddings": 131_072,
        "sliding_window": 2048,
        "rms_norm_eps": 1e-5,
        "post_norm_eps": 1e-8,
        "qk_scale_factor": 3.87,
        "output_multiplier": 26**-0.5,
        "final_logit_softcapping": 20.0,
    },
    activation=("hidden_activation", "silu"),
    renamed={**gemma3.NORMS, "self_attn.q_proj": "self_attn.q_proj_without_gate"},
    norm_offset=1.0,
    plain_norms=("model.norm.weight",),
    gguf_architectures=("muse-glimmer",),
    gguf_paired=True,
    gguf_renamed={
        **gemma3.GGUF_NORMS,
        "attn_q": "self_attn.q_proj_without_gate",
        "attn_qkv": "self_attn.qkv_proj_without_gate",
        "attn_gate": "self_attn.gate_proj",
    },
    gguf_fields={"logit_scale": "output_multiplier"},
    gguf_implied=_gguf_implied,
)

"""Reads the configuration and tensor names of Gemma 4's text model, from a config.json or a GGUF.

It differs from Gemma 3 in these ways:

- Full-attention layers have larger heads than sliding-window layers.
- The small models (E2B, E4B) share KV entries between layers, and have per-layer embeddings.
- The large models use the key projection for values too.
- The MoE model has experts in addition to its dense MLP.
"""

from copy import replace
from typing import Any

from dspark.models import rotary
from dspark.models.config import DecoderConfig, UnsupportedError, integer, positive
from dspark.models.families import gemma3
from dspark.models.families.family import GGUF_EXPERTS, Fields, ModelFamily, experts

_PER_LAYER_INPUT_FIELD = "hidden_size_per_layer_input"
_DEFAULT_ROPE_PARAMETERS = {
    "sliding_attention": {"rope_theta": 1e4},
    "full_attention": {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6},
}


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    if raw.get("use_bidirectional_attention") not in (None, "vision"):
        raise UnsupportedError("use_bidirectional_attention is not supported: use a model that generates text")
    config = gemma3.configure(config, raw)
    # The last layer always has full attention.
    config = replace(config, windows=(*config.windows[:-1], 0) if any(config.windows[:-1]) else ())
    window_heads = (config.kv_heads, config.head_dim)
    kv_heads, head_dim = _read_full_attention_heads(config, raw)
    is_unified = "unified" in raw.get("model_type", "")
    config = replace(
        config,
        kv_heads=kv_heads,
        head_dim=head_dim,
        window_heads=window_heads,
        rope_scaling=None,
        query_scale=1.0,
        unscaled_scores=True,
        value_norm=True,
        values_from_keys=bool(raw.get("attention_k_eq_v")),
        reusing_layers=integer(raw, "num_kv_shared_layers"),
        reusing_mlp_factor=2 if raw.get("use_double_wide_mlp") else 1,
        layer_input_size=0 if is_unified or not raw[_PER_LAYER_INPUT_FIELD] else integer(raw, _PER_LAYER_INPUT_FIELD),
        layer_scalars=True,
        image_attention="window_layers" if raw.get("use_bidirectional_attention") else "causal",
        logit_cap=positive(raw, "final_logit_softcapping") if raw.get("final_logit_softcapping") else 0.0,
    )
    if raw.get("enable_moe_block"):
        config = replace(config, experts=experts(raw, "top_k_experts", "moe_intermediate_size", own_norms=True))
    return rotary.configured(config, raw)


def _read_full_attention_heads(config: DecoderConfig, raw: Fields) -> tuple[int, int]:
    """Return `kv_heads` and `head_dim` of the layers with full attention.

    Google's configs have two fields for them, whereas transformers saves the table `per_layer_config`.
    """
    head_fields: dict[str, Any] = {"num_key_value_heads": config.kv_heads, "head_dim": config.head_dim}
    if "per_layer_config" in raw:
        fields_by_layer = {int(layer): fields for layer, fields in (raw["per_layer_config"] or {}).items()}
        full_attention_fields = fields_by_layer.get(config.layers - 1, {})
        expected: list[Any] = [{} if config.window(layer) else full_attention_fields for layer in range(config.layers)]
        is_uniform = [fields_by_layer.get(layer, {}) for layer in range(config.layers)] == expected
        if full_attention_fields.keys() - head_fields.keys() or not is_uniform:
            raise UnsupportedError(
                "per_layer_config is not supported, except for the heads of all full_attention layers"
            )
        head_fields |= full_attention_fields
    else:
        head_fields["head_dim"] = raw["global_head_dim"]
        if raw.get("attention_k_eq_v") and raw.get("num_global_key_value_heads"):
            head_fields["num_key_value_heads"] = raw["num_global_key_value_heads"]
    return integer(head_fields, "num_key_value_heads"), integer(head_fields, "head_dim")


def _gguf_implied(raw: Fields) -> Fields:
    """Derive config.json's fields from a GGUF, which has lists for what differs by layer."""
    sliding_flags = raw["sliding_window_pattern"]
    kv_heads, mlp_widths = (
        value if isinstance(value, list) else [value]
        for value in (raw["num_key_value_heads"], raw["intermediate_size"])
    )
    full_attention_fields = {"num_key_value_heads": kv_heads[-1], "head_dim": raw["head_dim"]}  # as in the last layer
    return {
        "layer_types": ["sliding_attention" if is_sliding else "full_attention" for is_sliding in sliding_flags],
        "sliding_window_pattern": None,
        "head_dim": raw["window_head_dim"],
        "num_key_value_heads": kv_heads[0],
        "per_layer_config": {
            layer: full_attention_fields for layer, is_sliding in enumerate(sliding_flags) if not is_sliding
        },
        "attention_k_eq_v": f"blk.{sliding_flags.index(False)}.attn_v.weight" not in raw["tensors"],
        "intermediate_size": mlp_widths[0],
        "use_double_wide_mlp": mlp_widths[-1] != mlp_widths[0],
        "enable_moe_block": bool(raw.get("num_experts")),
        "rope_parameters": {},
        # The file does not say so, but only E2B and E4B, which have per-layer inputs, read an image causally.
        "use_bidirectional_attention": None if raw.get(_PER_LAYER_INPUT_FIELD) else "vision",
    }


FAMILY = ModelFamily(
    "Gemma4ForCausalLM",
    configure,
    aliases=("Gemma4UnifiedForCausalLM",),
    wrappers={
        "Gemma4ForConditionalGeneration": "gemma4_text",
        "Gemma4UnifiedForConditionalGeneration": "gemma4_unified_text",
    },
    handled_fields=frozenset({"final_logit_softcapping", "use_bidirectional_attention"}),
    defaults={
        **gemma3.DEFAULTS,
        "vocab_size": 262_144,
        "global_head_dim": 512,
        "sliding_window": 512,
        "num_kv_shared_layers": 0,
        "rope_parameters": _DEFAULT_ROPE_PARAMETERS,
        _PER_LAYER_INPUT_FIELD: 256,
    },
    activation=gemma3.FAMILY.activation,
    renamed={
        **gemma3.NORMS,
        "layer_scalar": "layer_scalar",
        "router.proj": "mlp.router",
        "router.scale": "router_norm",
        "router.per_expert_scale": "mlp.expert_scales",
        "experts.gate_up_proj": "mlp.experts.gate_up_proj",
        "experts.gate_proj": "mlp.experts.gate_proj",  # quantisers store each expert's three matrices apart
        "experts.up_proj": "mlp.experts.up_proj",
        "experts.down_proj": "mlp.experts.down_proj",
        "pre_feedforward_layernorm_2": "experts_input_norm",
        "post_feedforward_layernorm_1": "shared_output_norm",
        "post_feedforward_layernorm_2": "experts_output_norm",
    },
    gguf_architectures=("gemma4",),
    gguf_renamed={
        **gemma3.GGUF_NORMS,
        "layer_output_scale": "layer_scalar",
        "ffn_gate_inp.scale": "router_norm",
        "ffn_down_exps.scale": "mlp.expert_scales",
        "pre_ffw_norm_2": "experts_input_norm",
        "post_ffw_norm_1": "shared_output_norm",
        "post_ffw_norm_2": "experts_output_norm",
        "inp_gate": "per_layer_input_gate",
        "proj": "per_layer_projection",
        "post_norm": "post_per_layer_input_norm",
        "per_layer_token_embd.weight": "model.embed_tokens_per_layer.weight",
        "per_layer_model_proj.weight": "model.per_layer_model_projection.weight",
        "per_layer_proj_norm.weight": "model.per_layer_projection_norm.weight",
    },
    gguf_fields={
        **GGUF_EXPERTS,
        "expert_used_count": "top_k_experts",
        "attention.key_length_swa": "window_head_dim",
        "attention.shared_kv_layers": "num_kv_shared_layers",
        "embedding_length_per_layer_input": _PER_LAYER_INPUT_FIELD,
    },
    gguf_implied=_gguf_implied,
)

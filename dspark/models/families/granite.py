"""Reads the config of Granite 3 and 4 without Mamba layers: a dense or MoE Llama with four scaling factors."""

from copy import replace

from dspark.models.config import DecoderConfig, UnsupportedError, integer, positive
from dspark.models.families.family import GGUF_EXPERTS, Fields, ModelFamily, experts

_HYBRID = "GraniteMoeHybridForCausalLM"


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    has_rope = raw.get("rotates", True)  # only a GGUF has this field, through `gguf_fields`
    if _HYBRID in raw.get("architectures", ()):
        if set(raw.get("layer_types") or ["mamba"]) - {"attention", "full_attention"}:
            raise UnsupportedError("layer_types: Mamba layers are not supported: use a Granite without -h- in its name")
        has_rope = raw.get("position_embedding_type") == "rope"
    shared_expert_width = integer(raw, "shared_intermediate_size") if raw.get("shared_intermediate_size") else 0
    moe = experts(raw) if raw.get("num_local_experts") or raw.get("num_experts") else None
    return replace(
        config,
        experts=moe,
        intermediate_size=shared_expert_width if shared_expert_width or moe else config.intermediate_size,
        unrotated_layers=() if has_rope else tuple(range(config.layers)),
        embedding_scale=positive(raw, "embedding_multiplier", 1),
        image_embedding_scale=positive(raw, "embedding_multiplier", 1),
        query_scale=positive(raw, "attention_multiplier", 1) * config.head_dim**0.5,
        residual_scale=positive(raw, "residual_multiplier", 1),
        logit_scale=1 / positive(raw, "logits_scaling", 1),
    )


FAMILY = ModelFamily(
    "GraniteForCausalLM",
    configure,
    aliases=("GraniteMoeForCausalLM", "GraniteMoeSharedForCausalLM", _HYBRID),
    renamed={
        "block_sparse_moe.router.layer": "mlp.router",
        "block_sparse_moe.input_linear": "mlp.experts.gate_up_proj",
        "block_sparse_moe.output_linear": "mlp.experts.down_proj",
        "shared_mlp.input_linear": "mlp.gate_up_proj",
        "shared_mlp.output_linear": "mlp.down_proj",
    },
    gguf_architectures=("granite", "granitemoe"),
    gguf_paired=True,
    gguf_fields={
        **GGUF_EXPERTS,
        "expert_shared_feed_forward_length": "shared_intermediate_size",
        "embedding_scale": "embedding_multiplier",
        "attention.scale": "attention_multiplier",
        "residual_scale": "residual_multiplier",
        "logit_scale": "logits_scaling",
        "rope.scaling.finetuned": "rotates",
    },
    gguf_implied=lambda raw: {"attention_multiplier": raw.get("attention_multiplier") or raw["head_dim"] ** -0.5},
)

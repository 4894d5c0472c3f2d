"""The Qwen2-MoE family, which has routed experts, and a shared expert whose output is gated."""

from copy import replace

from dspark.models.config import DecoderConfig, MoeConfig, UnsupportedError, integer
from dspark.models.families.family import GGUF_EXPERTS, Fields, ModelFamily, experts, refuse_windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(
        config,
        qkv_bias=bool(raw.get("qkv_bias", True)),
        experts=replace(read_moe_config(raw), shared_gate=True),
        intermediate_size=integer(raw, "shared_expert_intermediate_size"),
    )


def read_moe_config(raw: Fields) -> MoeConfig:
    """Read the MoE configuration of a Qwen model. All of them have experts in every layer."""
    refuse_windows(raw)
    if raw.get("mlp_only_layers") or raw.get("decoder_sparse_step", 1) != 1:
        raise UnsupportedError("mlp_only_layers, decoder_sparse_step: layers without experts are not supported")
    return experts(raw, width="moe_intermediate_size", softmax_of_all=not raw.get("norm_topk_prob"))


FAMILY = ModelFamily(
    "Qwen2MoeForCausalLM",
    configure,
    renamed={
        "mlp.gate": "mlp.router",
        "mlp.shared_expert_gate": "mlp.shared_gate",
        **{f"mlp.shared_expert.{part}_proj": f"mlp.{part}_proj" for part in ("gate", "up", "down")},
    },
    gguf_architectures=("qwen2moe",),
    gguf_fields=GGUF_EXPERTS | {"expert_shared_feed_forward_length": "shared_expert_intermediate_size"},
)

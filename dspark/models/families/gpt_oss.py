"""Reads the config of gpt-oss: MXFP4 experts with a clamped SwiGLU, biases, attention sinks and sliding windows."""

from copy import replace

from dspark.models import rotary
from dspark.models.config import DecoderConfig, UnsupportedError, UnsupportedQuantizationError, positive
from dspark.models.families.family import GGUF_EXPERTS, Fields, ModelFamily, experts, windows

_YARN = {"rope_type": "yarn", "factor": 32.0, "truncate": False, "original_max_position_embeddings": 4096}


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    if (method := (raw.get("quantization_config") or {}).get("quant_method", "mxfp4")) != "mxfp4":
        raise UnsupportedQuantizationError(
            f"quantization_config.quant_method {method!r} is not supported: only mxfp4 is"
        )
    if raw.get("swiglu_alpha", 1.702) != 1.702:
        raise UnsupportedError("swiglu_alpha is not supported: only 1.702 is")
    if "rope_scaling" not in raw and not raw.get("rope_parameters"):
        config = rotary.configured(config, {**raw, "rope_scaling": _YARN})
    return replace(
        config,
        experts=experts(raw, biases=True, limit=positive(raw, "swiglu_limit", 7)),
        intermediate_size=0,
        qkv_bias=bool(raw["attention_bias"]),
        output_bias=bool(raw["attention_bias"]),
        sinks=True,
        windows=windows(config, raw, lambda layer: layer % 2 == 0),
    )


FAMILY = ModelFamily(
    "GptOssForCausalLM",
    configure,
    handled_fields=frozenset({"attention_bias", "quantization_config"}),
    defaults={"attention_bias": True, "rope_theta": 15e4, "rms_norm_eps": 1e-5, "head_dim": 64, "sliding_window": 128},
    renamed={
        "self_attn.sinks": "self_attn.sinks",
        "mlp.experts.gate_up_proj": "mlp.experts.alternating",  # gate and up rows alternate
        "mlp.experts.gate_up_proj_bias": "mlp.experts.alternating.bias",
        "mlp.experts.down_proj": "mlp.experts.down_proj",
        "mlp.experts.down_proj_bias": "mlp.experts.down_proj.bias",
    },
    inputs_first=True,
    gguf_architectures=("gpt-oss",),
    gguf_renamed={"attn_sinks": "self_attn.sinks", "post_attention_norm": "post_attention_layernorm"},
    gguf_fields=GGUF_EXPERTS | {"expert_feed_forward_length": "intermediate_size"},
    gguf_implied=lambda raw: {"truncate": False},  # as it was trained; the first GGUFs do not say so
)

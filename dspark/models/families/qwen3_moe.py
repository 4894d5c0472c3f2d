"""The Qwen3-MoE family, such as 30B-A3B and Qwen3-Coder. It has no shared expert."""

from copy import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import GGUF_EXPERTS, Fields, ModelFamily
from dspark.models.families.qwen2_moe import read_moe_config


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(config, qk_norm=True, experts=read_moe_config(raw), intermediate_size=0)


FAMILY = ModelFamily(
    "Qwen3MoeForCausalLM",
    configure,
    renamed={"mlp.gate": "mlp.router"},
    gguf_architectures=("qwen3moe",),
    gguf_fields=GGUF_EXPERTS,
    gguf_implied=lambda raw: {"norm_topk_prob": True},
)

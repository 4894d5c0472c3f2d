"""The MoE models of Qwen3.5 and its successors, such as 35B-A3B. They have a shared expert whose output is gated."""

from copy import replace

from dspark.models.config import DecoderConfig, integer
from dspark.models.families import qwen2_moe, qwen3_5
from dspark.models.families.family import Fields

_FUSED = {name: name for name in ("mlp.experts.gate_up_proj", "mlp.experts.down_proj")}
"""The tensors with all experts of a layer. They keep their names, but must be listed because they lack `.weight`."""


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    """Add the experts to Qwen3.5's config. The top-k routing weights always sum to 1, whatever the config says."""
    return replace(
        qwen3_5.configure(config, raw),
        experts=replace(qwen2_moe.read_moe_config(raw), shared_gate=True, softmax_of_all=False),
        intermediate_size=integer(raw, "shared_expert_intermediate_size"),
    )


FAMILY = replace(
    qwen3_5.FAMILY,
    architecture="Qwen3_5MoeForCausalLM",
    configure=configure,
    wrappers={"Qwen3_5MoeForConditionalGeneration": "qwen3_5_moe_text"},
    # Its configs have no `intermediate_size`, and `configure` replaces this one.
    defaults={**qwen3_5.FAMILY.defaults, "num_key_value_heads": 2, "intermediate_size": 1},
    renamed={**qwen3_5.FAMILY.renamed, **qwen2_moe.FAMILY.renamed, **_FUSED},
    gguf_architectures=("qwen35moe",),
    gguf_fields={**qwen3_5.FAMILY.gguf_fields, **qwen2_moe.FAMILY.gguf_fields},
)

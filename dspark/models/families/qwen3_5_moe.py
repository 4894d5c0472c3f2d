"""The MoE models of Qwen3.5 and its successors, such as 35B-A3B. They have a shared expert whose output is gated."""

from dataclasses import replace

from dspark.models.config import DecoderConfig, integer
from dspark.models.families import qwen2_moe, qwen3_5
from dspark.models.families.family import Fields

_FUSED = {name: name for name in ("mlp.experts.gate_up_proj", "mlp.experts.down_proj")}
"""All experts of a layer in one tensor, whose name does not end in `.weight`."""


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    """Its router always renormalises, whatever the config says."""
    return replace(
        qwen3_5.configure(config, raw),
        experts=replace(qwen2_moe.mixture(raw), shared_gate=True, softmax_of_all=False),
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

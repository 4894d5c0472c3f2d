"""The family of Phi-3, Phi-3.5 and Phi-4, whose files fuse the QKV projections, and the gate and up projections."""

from copy import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields, ModelFamily, windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(config, windows=windows(config, raw, lambda layer: True))


FAMILY = ModelFamily(
    "Phi3ForCausalLM",
    configure,
    defaults={"rms_norm_eps": 1e-5, "original_max_position_embeddings": 4096},
    gguf_architectures=("phi3",),
    gguf_renamed={"ffn_up": "mlp.gate_up_proj"},
)

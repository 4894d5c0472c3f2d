"""Dense Qwen3: each head of queries and keys is normed."""

from dataclasses import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields, ModelFamily
from dspark.models.families.qwen2 import upper_windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(config, qk_norm=True, windows=upper_windows(config, raw))


FAMILY = ModelFamily("Qwen3ForCausalLM", configure, gguf_architectures=("qwen3",))

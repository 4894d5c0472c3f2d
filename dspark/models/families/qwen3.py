"""The family of dense Qwen3 models: a Llama with QK norm, an RMS norm of each head of queries and keys."""

from copy import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields, ModelFamily
from dspark.models.families.qwen2 import read_qwen_windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(config, qk_norm=True, windows=read_qwen_windows(config, raw))


FAMILY = ModelFamily("Qwen3ForCausalLM", configure, gguf_architectures=("qwen3",))

"""The family of Llama 1 to 3.x, and of models with the same architecture, such as SmolLM2 and TinyLlama."""

from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields, ModelFamily, refuse_windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    refuse_windows(raw)
    return config


FAMILY = ModelFamily("LlamaForCausalLM", configure, gguf_architectures=("llama", "mistral3"), gguf_paired=True)

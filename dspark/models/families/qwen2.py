"""Qwen2 and Qwen2.5: queries, keys and values have biases."""

from dataclasses import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields, ModelFamily, windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(config, qkv_bias=True, windows=upper_windows(config, raw))


def upper_windows(config: DecoderConfig, raw: Fields) -> tuple[int, ...]:
    """Qwen's configs name a window even where they do not use it."""
    if not raw.get("use_sliding_window"):
        return ()
    return windows(config, {"sliding_window": 4096, **raw}, lambda layer: layer >= raw.get("max_window_layers", 28))


FAMILY = ModelFamily("Qwen2ForCausalLM", configure, gguf_architectures=("qwen2",))

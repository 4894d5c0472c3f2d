"""The family of Qwen2 and Qwen2.5: a Llama whose query, key and value projections have biases."""

from copy import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields, ModelFamily, windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(config, qkv_bias=True, windows=read_qwen_windows(config, raw))


def read_qwen_windows(config: DecoderConfig, raw: Fields) -> tuple[int, ...]:
    """Return the layers' sliding windows. Qwen's configs state a window size even if they do not use it."""
    if not raw.get("use_sliding_window"):
        return ()
    return windows(config, {"sliding_window": 4096, **raw}, lambda layer: layer >= raw.get("max_window_layers", 28))


FAMILY = ModelFamily("Qwen2ForCausalLM", configure, gguf_architectures=("qwen2",))

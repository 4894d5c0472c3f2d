"""Lists what dspark's packed and torch engines do with each GGUF metadata key that llama.cpp reads for their models.

A key is *applied* (in `gguf_config.py`), *harmless* or *checked*. A checked key has values that would change the
arithmetic in a way that these engines lack. They decline such a file by the key's name, so that it goes to llama.cpp
instead of being computed wrongly. `tests/dspark/models/test_gguf_keys.py` lists the harmless keys, and fails if
llama.cpp reads a key that is in none of the three groups.

The tokenizer's keys are not listed, because `dspark.targets.ignored_keys` reports every key that is not applied.
"""

from collections.abc import Callable
from typing import Any

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.families.family import Fields


def _fits_window_heads(size: int, config: DecoderConfig) -> bool:
    return all(config.layer(layer).head_dim == size for layer in range(config.layers) if config.window(layer))


def _fits_window_rope_base(base: float, config: DecoderConfig) -> bool:
    return not config.windows or base == (config.window_rope_theta or config.rope_theta)


def _fits_window_pattern(pattern: int | list[bool], config: DecoderConfig) -> bool:
    """Compare the layers that have a sliding window. A number n says that every n-th layer has none."""
    if not isinstance(pattern, list):
        pattern = [pattern == 0 or (layer + 1) % pattern != 0 for layer in range(config.layers)]
    return not config.windows or pattern == [window > 0 for window in config.windows]


def _fits_rope_amplitude(amplitude: float, config: DecoderConfig) -> bool:
    """Return whether all layers get the amplitude. Sliding-window layers with a base of their own get no scaling."""
    return amplitude == 1 or not (config.windows and config.window_rope_theta)


CHECKED: dict[str, Callable[[Any, DecoderConfig], bool]] = {
    "attention.key_length_swa": _fits_window_heads,
    "attention.sliding_window_pattern": _fits_window_pattern,
    "attention.temperature_scale": lambda scale, _: not scale,
    "attention.value_length": lambda size, config: size == config.head_dim,
    "attention.value_length_swa": _fits_window_heads,
    "expert_group_count": lambda count, _: count <= 1,
    "rope.dimension_count_swa": _fits_window_heads,
    "rope.dimension_sections": lambda counts, config: not (config.mrope_section and any(counts[3:])),
    "rope.freq_base_swa": _fits_window_rope_base,
    "rope.scaling.attn_factor": _fits_rope_amplitude,
    "rope.section_order": lambda order, _: order == "tyxz",
}
"""The checked keys, each with a test of whether the decoder computes what its value asks for."""


def check(prefix: str, metadata: Fields, config: DecoderConfig) -> None:
    """Raise ModelConfigError if `config` differs from what a checked key asks for.

    `metadata` holds the keys that begin with `prefix`, the architecture's name, with that prefix removed.
    """
    for key, is_supported in CHECKED.items():
        if key in metadata and not is_supported(metadata[key], config):
            raise ModelConfigError(f"{prefix}{key} is not supported with the value {metadata[key]!r}")

"""Computes the cos and sin tables of RoPE, and reads the RoPE scalings that lengthen a context from a config.json.

Field names and formulas follow transformers' `modeling_rope_utils`. Every engine uses these tables. They are computed
with `portable_math`, whose results are the same on all machines.
"""

import math
from collections.abc import Callable, Mapping
from copy import replace
from typing import Any

import numpy as np

from dspark.models.config import DecoderConfig, ModelConfigError, RopeScaling, UnsupportedError, positive
from dspark.native.portable_math import cos_and_sin, log, power

_ORIGINAL_CONTEXT_FIELD = "original_max_position_embeddings"
_ZERO_FREQUENCY_DIVISOR = 1e20
"""The divisor from which a frequency counts as zero, because its tiny sines would give slow subnormal products."""


def tables(
    head_dim: int, theta: float, positions: int, scaling: RopeScaling | None, first: int = 0
) -> tuple[np.ndarray, np.ndarray]:
    """Return cos and sin for the positions [first, positions), in float64, each with head_dim / 2 columns."""
    amplitude = scaling.amplitude if scaling else 1.0
    angles = np.arange(first, positions, dtype=np.float64)[:, None] * scaled_frequencies(head_dim, theta, scaling)
    cosines, sines = cos_and_sin(angles)
    return cosines * amplitude, sines * amplitude


def scaled_frequencies(head_dim: int, theta: float, scaling: RopeScaling | None) -> np.ndarray:
    """Return the angle by which each pair of a head turns from one position to the next."""
    divisors = np.array(scaling.divisors if scaling else (1.0,))
    frequencies: np.ndarray = _frequencies(head_dim, theta) / divisors
    return frequencies


def configured(config: DecoderConfig, raw: Mapping[str, Any], *, partial: bool = False) -> DecoderConfig:
    """Add the RoPE fields of a config.json to `config`. Raises ModelConfigError, and KeyError for a missing field.

    `raw` is the parsed config.json. With `partial`, the family supports `partial_rotary_factor`.
    """
    rope_parameters = raw.get("rope_parameters") or {}
    parameters = {**rope_parameters.get("full_attention", rope_parameters), **(raw.get("rope_scaling") or {})}
    rope = {  # later entries take precedence
        _ORIGINAL_CONTEXT_FIELD: config.max_context,
        **raw,
        **{name: value for name, value in parameters.items() if value is not None},
    }
    if raw.get(_ORIGINAL_CONTEXT_FIELD):
        rope[_ORIGINAL_CONTEXT_FIELD] = raw[_ORIGINAL_CONTEXT_FIELD]
    config = replace(config, rope_theta=positive(rope, "rope_theta", config.rope_theta))
    # Older configs spell the field `type`.
    rope_type = next(
        (parameters[field] for field in ("rope_type", "type") if parameters.get(field) not in (None, "default")), None
    )
    if rope_type != "proportional" and (rope.get("partial_rotary_factor") or 1.0) != 1.0:
        if not partial:
            raise UnsupportedError("partial_rotary_factor is not supported: only rotary embedding of whole heads is")
        # At least one, because 0 stands for a whole head.
        config = replace(config, rotary_dim=max(1, int(config.head_dim * positive(rope, "partial_rotary_factor"))))
    if rope_type is None:
        return config
    if rope_type not in _SCALINGS:
        raise UnsupportedError(f"rope_type {rope_type!r} is not supported: only {', '.join(_SCALINGS)} are")
    return _SCALINGS[rope_type](config, rope)


def scaled(config: DecoderConfig, divisors: np.ndarray, amplitude: float = 1.0) -> DecoderConfig:
    """Return `config` with a further scaling: a divisor for each frequency, and a factor for cos and sin."""
    if divisors.shape != (pairs := config.rotated_numbers // 2,):
        raise ModelConfigError(f"rope_scaling has {divisors.size} factors, head_dim needs {pairs}")
    divisors = np.where(divisors < _ZERO_FREQUENCY_DIVISOR, divisors, np.inf)
    if config.rope_scaling is not None:
        divisors = divisors * config.rope_scaling.divisors
        amplitude = amplitude * config.rope_scaling.amplitude
    return replace(config, rope_scaling=RopeScaling(tuple(divisors.tolist()), amplitude))


def _frequencies(head_dim: int, theta: float) -> np.ndarray:
    return np.array([power(float(theta), -dim / head_dim) for dim in range(0, head_dim, 2)])


def _blend(unscaled_fraction: np.ndarray, factor: float) -> np.ndarray:
    """Return a divisor for each frequency: it goes from `factor` to 1 as `unscaled_fraction` goes from 0 to 1."""
    clipped_fraction = unscaled_fraction.clip(0, 1)
    return np.asarray(1 / (clipped_fraction + (1 - clipped_fraction) / factor))


def _linear(config: DecoderConfig, rope: Mapping[str, Any]) -> DecoderConfig:
    return scaled(config, np.full(config.rotated_numbers // 2, positive(rope, "factor")))


def _proportional(config: DecoderConfig, rope: Mapping[str, Any]) -> DecoderConfig:
    """Apply the scaling in which only the highest frequencies rotate."""
    rotating_pairs = int(positive(rope, "partial_rotary_factor", 1) * config.head_dim // 2)
    return scaled(
        config, np.where(np.arange(config.head_dim // 2) < rotating_pairs, positive(rope, "factor", 1), np.inf)
    )


def _llama3(config: DecoderConfig, rope: Mapping[str, Any]) -> DecoderConfig:
    low = positive(rope, "low_freq_factor")
    high = positive(rope, "high_freq_factor")
    turns = positive(rope, _ORIGINAL_CONTEXT_FIELD) * _frequencies(config.rotated_numbers, config.rope_theta) / math.tau
    return scaled(config, _blend((turns - low) / max(high - low, 1e-9), positive(rope, "factor")))


def _yarn(config: DecoderConfig, rope: Mapping[str, Any]) -> DecoderConfig:
    if "short_factor" in rope:  # the first Phi-3 checkpoints call longrope by this name
        return _longrope(config, rope)
    original_context = positive(rope, _ORIGINAL_CONTEXT_FIELD)
    factor = positive(rope, "factor", config.max_context / original_context)

    def frequency_index(turns: float) -> float:
        """Return the index of the frequency that makes `turns` rotations within the original context."""
        return config.rotated_numbers * log(original_context / (turns * math.tau)) / (2 * log(config.rope_theta))

    def yarn_mscale(weight: float) -> float:
        return 1 + 0.1 * weight * log(max(factor, 1))

    low = frequency_index(positive(rope, "beta_fast", 32))
    high = frequency_index(positive(rope, "beta_slow", 1))
    if rope.get("truncate", True):
        low = math.floor(low)
        high = math.ceil(high)
    low = max(low, 0)
    high = min(high, config.rotated_numbers - 1)
    unscaled_fraction = 1 - (np.arange(config.rotated_numbers // 2) - low) / (high - low or 0.001)
    has_mscales = rope.get("mscale") and rope.get("mscale_all_dim")
    amplitude = yarn_mscale(rope["mscale"]) / yarn_mscale(rope["mscale_all_dim"]) if has_mscales else yarn_mscale(1)
    extended_config = replace(config, max_context=max(config.max_context, int(original_context * factor)))
    return scaled(extended_config, _blend(unscaled_fraction, factor), positive(rope, "attention_factor", amplitude))


def _longrope(config: DecoderConfig, rope: Mapping[str, Any]) -> DecoderConfig:
    """Apply LongRoPE within the original context. Beyond it, the model changes the angles of its cached keys too."""
    original_context = positive(rope, _ORIGINAL_CONTEXT_FIELD)
    factor = positive(rope, "factor", config.max_context / original_context)
    amplitude = positive(rope, "attention_factor", math.sqrt(1 + log(max(factor, 1)) / log(original_context)))
    return scaled(
        replace(config, max_context=int(original_context)), np.array(rope["short_factor"], np.float64), amplitude
    )


_SCALINGS: dict[str, Callable[[DecoderConfig, Mapping[str, Any]], DecoderConfig]] = {
    "linear": _linear,
    "llama3": _llama3,
    "proportional": _proportional,
    "yarn": _yarn,
    "longrope": _longrope,
}

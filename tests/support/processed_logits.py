"""The logits processors without their shortcuts, as the reference for `dspark.sampling.processors.target_row`.

``target_tickets(process(logits, policy, state))`` equals ``target_row(logits, policy, state)`` bit for bit. Only with
XTC do the two differ, by the rounding of a logarithm.
"""

import numpy as np

from dspark.sampling.logit_edits import EditState
from dspark.sampling.processors import (
    Indices,
    SamplingPolicy,
    _apply_top_n_sigma,
    _checked_peak,
    _edited,
    _survivors,
    _xtc_mixture,
    scale_logits,
)
from dspark.sampling.row import Float32s, Float64s


def process(logits: Float32s, policy: SamplingPolicy, state: EditState | None = None) -> Float64s:
    """Return the processed FP64 logits[V], shifted so that the maximum is 0. Removed tokens are ``-inf``.

    `logits` is the target's float32[V] of one position, and `state` has that position's edits, if there are any.
    Raises LogitsError for NaN, +inf, or no finite logit.
    """
    logits = _edited(logits, state)
    peak = _checked_peak(logits)
    if policy.temperature == 0:
        return _mask_all_but(np.zeros(logits.size), np.flatnonzero(logits == peak)[:1])
    logits = _apply_top_n_sigma(logits, policy.top_n_sigma)
    if policy.uses_xtc:
        weights = _xtc_mixture(logits, policy)
        with np.errstate(divide="ignore"):
            logarithms: Float64s = np.log(weights / weights.max())
        return logarithms
    scaled = scale_logits(logits, peak, policy.temperature)
    survivors = _survivors(logits, scaled, policy)
    return scaled if survivors is None else _mask_all_but(scaled, survivors)


def _mask_all_but(logits: Float64s, survivors: Indices) -> Float64s:
    kept = np.full(logits.size, -np.inf)
    kept[survivors] = logits[survivors]
    return kept

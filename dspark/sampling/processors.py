"""The logits processors of the target model: from raw logits to the distribution p that is sampled and verified.

Decoding with and without drafts both go through ``target_row``, so speculation cannot change the distribution. A *row*
is one position's logits or probabilities. ``target_row`` returns the probabilities as integers that sum to 2**60,
called *tickets*. *Edits* are the bias, the penalties and the bans. *Survivors* are the tokens that truncation leaves.
XTC ("exclude top choices") is llama.cpp's sampler that removes the likeliest tokens at random.

Invariants:

- Order: logit_bias -> penalties -> bans (min_tokens, bad words, allowed ids, grammar) -> top_n_sigma -> temperature
  -> min_p -> top_k -> top_p. The first three are ``dspark.sampling.logit_edits``; each later step sees the tokens that
  the earlier steps left, and top_p sees them renormalised.
- With XTC, the temperature comes last, after XTC, as in llama.cpp. XTC makes no random choice here. The row is the
  mixture of its two outcomes, which is the same distribution and can verify drafts like any other.
- Ties are kept in ascending id order. At least one token always survives.
- Temperature 0 is the one-hot row of the lowest-id maximum of the edited logits.
- Rows with NaN or +inf, or with only -inf, raise an error, which fails only their request.

Sources: vLLM's sampler for the order; Nguyen et al. 2407.01082 for min_p; Tang et al. 2411.07641 for top_n_sigma;
llama.cpp for the details of top_n_sigma and XTC.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dspark.native import kernels, portable_math
from dspark.sampling.apportionment import apply_temperature, softmax64, top_indices
from dspark.sampling.exponential import exponentiate
from dspark.sampling.logit_edits import EditState, PolicyError
from dspark.sampling.row import Float32s, Float64s, Int64s
from dspark.sampling.tickets import one_hot_tickets, target_tickets, tickets_from_weights

__all__ = [
    "LogitsError",
    "NothingLeftError",
    "PolicyError",
    "SamplingPolicy",
    "greedy_token",
    "process_logits",
    "target_row",
]

Indices = NDArray[np.intp]
Values = NDArray[np.floating]

# `_nucleus` sorts logits into buckets, down to 64 nats below the maximum, where a weight is 1e-28.
_BUCKETS_PER_NAT = 64.0
_LAST_BUCKET = 64 * 64
_MAX_SHORTCUT_TEMPERATURE = 0.5  # the highest temperature at which `peak_fills_nucleus` is worth trying
_NEGLIGIBLE_NATS = 18.0  # `peak_fills_nucleus` uses an upper bound for weights this many nats below the maximum
_ROUNDING = 1e-9  # a margin that is far larger than the rounding error of a sum of weights


class LogitsError(ValueError):
    """Target logits that define no distribution."""


class NothingLeftError(LogitsError):
    """The request's own edits ban every token at this position."""


@dataclass(frozen=True, slots=True)
class SamplingPolicy:
    """How target rows are processed once their logits are edited.

    Fields:
        temperature: finite, >= 0; 0 is greedy.
        top_k: most tokens that survive; 0 switches it off.
        top_p: keep the smallest most-likely set whose mass reaches this, in [0, 1]; 1 switches it off.
        min_p: keep tokens whose probability is at least this share of the largest one, in [0, 1]; 0 switches it off.
        top_n_sigma: keep logits within so many standard deviations of the largest one; 0 switches it off.
        xtc_probability: the probability with which XTC ("exclude top choices") acts, in [0, 1]; 0 switches it off.
        xtc_threshold: XTC removes all tokens that are at least this likely, except the least likely of them.

    Raises:
        PolicyError: a value out of range.
    """

    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    min_p: float = 0.0
    top_n_sigma: float = 0.0
    xtc_probability: float = 0.0
    xtc_threshold: float = 0.1

    def __post_init__(self) -> None:
        if not 0 <= self.temperature < math.inf:
            raise PolicyError(f"temperature={self.temperature} must be a finite number >= 0")
        if self.top_k < 0:
            raise PolicyError(f"top_k={self.top_k} must be >= 0 (0 switches it off)")
        if not 0 <= self.top_p <= 1:
            raise PolicyError(f"top_p={self.top_p} must be in [0, 1] (1 switches it off)")
        if not 0 <= self.min_p <= 1:
            raise PolicyError(f"min_p={self.min_p} must be in [0, 1] (0 switches it off)")
        if not 0 <= self.top_n_sigma < math.inf:
            raise PolicyError(f"top_n_sigma={self.top_n_sigma} must be a finite number >= 0 (0 switches it off)")
        for name in ("xtc_probability", "xtc_threshold"):
            if not 0 <= getattr(self, name) <= 1:
                raise PolicyError(f"{name}={getattr(self, name)} must be in [0, 1]")

    @property
    def uses_xtc(self) -> bool:
        return self.xtc_probability > 0

    @property
    def truncates(self) -> bool:
        """Whether min_p, top_k or top_p may remove tokens."""
        return self.top_k > 0 or self.top_p < 1 or self.min_p > 0

    @property
    def changes_logits(self) -> bool:
        """Whether `process_logits` may change logits that have no edits."""
        if self.temperature == 0:
            return False
        return self.temperature != 1 or self.truncates or self.top_n_sigma > 0 or self.uses_xtc


def target_row(logits: Float32s, policy: SamplingPolicy, state: EditState | None = None) -> Int64s:
    """Return p at one position, as tickets int64[V]. Raises LogitsError for NaN, +inf, or no finite logit.

    `logits` is the target's float32[V] of that position, and `state` has its edits, if there are any. XTC's mixture
    becomes tickets without a logarithm, whose last bit would depend on the machine.
    """
    if policy.temperature == 0:
        return one_hot_tickets(logits.size, greedy_token(logits, state))
    logits = _apply_top_n_sigma(_edited(logits, state), policy.top_n_sigma)
    if policy.uses_xtc:
        return tickets_from_weights(_xtc_mixture(logits, policy))
    tickets = None if policy.truncates else kernels.target_row(logits, policy.temperature)
    if tickets is not None:
        return tickets
    peak = _checked_peak(logits)
    if peak_fills_nucleus(logits, peak, policy):
        return one_hot_tickets(logits.size, int(logits.argmax()))
    scaled = scale_logits(logits, peak, policy.temperature)
    survivors = _survivors(logits, scaled, policy)
    if survivors is None:
        return target_tickets(scaled)
    survivors.sort()  # sums are taken in the order of ids
    tickets = np.zeros(logits.size, np.int64)
    tickets[survivors] = target_tickets(scaled[survivors])
    return tickets


def process_logits(logits: Float32s, policy: SamplingPolicy, state: EditState | None = None) -> Float32s | Float64s:
    """Return the logits whose softmax is `target_row`, with -inf for each removed token. Raises LogitsError.

    At temperature 0 they are only edited, as in vLLM, since a one-hot row would tell a client nothing.
    """
    logits = _edited(logits, state)
    if policy.temperature == 0:
        return logits
    logits = _apply_top_n_sigma(logits, policy.top_n_sigma)
    if policy.uses_xtc:
        with np.errstate(divide="ignore"):
            return np.log(_xtc_mixture(logits, policy))
    scaled = scale_logits(logits, _checked_peak(logits), policy.temperature)
    survivors = _survivors(logits, scaled, policy)
    if survivors is None:
        return scaled
    truncated = np.full(logits.size, -np.inf)
    truncated[survivors] = scaled[survivors]
    return truncated


def greedy_token(logits: Float32s, state: EditState | None = None) -> int:
    """Return the argmax of the edited logits, with ties to the lowest id. Raises LogitsError."""
    if state is not None and state.only_bans:
        argmax_id = int(logits.argmax())  # a NaN counts as the maximum
        if math.isfinite(logits.item(argmax_id)) and not state.bans(argmax_id):
            return argmax_id
    logits = _edited(logits, state)
    _checked_peak(logits)
    return int(logits.argmax())


def peak_fills_nucleus(logits: Float32s, peak: np.floating, policy: SamplingPolicy) -> bool:
    """Return whether the likeliest token certainly reaches top_p alone, as it mostly does at a low temperature."""
    if policy.top_p >= 1 or policy.temperature > _MAX_SHORTCUT_TEMPERATURE:
        return False
    top_logits = logits[logits >= peak - np.float32(_NEGLIGIBLE_NATS * policy.temperature)]
    negligible_mass_bound = logits.size * math.exp(1 - _NEGLIGIBLE_NATS)
    max_mass = np.exp(scale_logits(top_logits, peak, policy.temperature)).sum() + negligible_mass_bound
    return bool(max_mass * policy.top_p < 1 - _ROUNDING)


def scale_logits(logits: Float32s | Float64s, peak: float | np.floating, temperature: float) -> Float64s:
    """Return (logits - peak) / temperature."""
    # Shift before dividing: a tiny temperature would overflow otherwise.
    scaled: Float64s = np.subtract(logits, peak, dtype=np.float64)
    if temperature != 1.0:
        apply_temperature(scaled, temperature)
    return scaled


def _edited(logits: Float32s, state: EditState | None) -> Float32s:
    """Return the row after its edits. It is checked before them too, since a ban must not hide a failed pass."""
    if state is None:
        return logits
    _checked_peak(logits)
    edited = state.edit(logits)
    if edited.max() == -np.inf:
        raise NothingLeftError(
            f"after {state.generated} generated tokens, allowed_token_ids, bad_words, min_tokens, the grammar and the "
            "model's suppress_tokens together ban all tokens; lift one of them"
        )
    return edited


def _checked_peak(logits: Float32s) -> np.floating:
    peak: np.floating = logits.max()
    if peak == -np.inf:
        raise LogitsError("every target logit is -inf: the processors removed all tokens")
    if not np.isfinite(peak):
        raise LogitsError("target logits hold NaN or +inf: the forward pass failed, or a penalty went beyond FP32")
    return peak


def _apply_top_n_sigma(logits: Float32s, top_n_sigma: float) -> Float32s:
    """Return the logits after top_n_sigma. Banned tokens do not count in the standard deviation."""
    if top_n_sigma == 0:
        return logits
    peak = _checked_peak(logits)
    deviation = float(logits[logits > -np.inf].std(dtype=np.float64))
    lowest_kept = np.float64(float(peak) - top_n_sigma * deviation)
    return np.where(logits >= lowest_kept, logits, np.float32(-np.inf))


def _xtc_mixture(logits: Float32s, policy: SamplingPolicy) -> Float64s:
    """Return the probabilities [V] after min_p, top_k, top_p, XTC and the temperature, averaged over XTC's coin."""
    shifted = scale_logits(logits, _checked_peak(logits), 1.0)
    survivors = _survivors(logits, shifted, policy)
    ids = np.arange(logits.size) if survivors is None else np.sort(survivors)
    ids = ids[shifted[ids] > -np.inf]  # or a threshold of 0 would leave only a banned token
    values = shifted[ids]
    weights = softmax64(values, policy.temperature)
    top_choices = np.flatnonzero(softmax64(values) >= policy.xtc_threshold)
    if top_choices.size > 1:
        likeliest_first = top_choices[np.argsort(-values[top_choices], kind="stable")]
        values[likeliest_first[:-1]] = -np.inf
        weights *= 1 - policy.xtc_probability
        weights += policy.xtc_probability * softmax64(values, policy.temperature)
    mixture = np.zeros(logits.size)
    mixture[ids] = weights
    return mixture


def _survivors(logits: Float32s, scaled: Float64s, policy: SamplingPolicy) -> Indices | None:
    """Return the ids that min_p, then top_k, then top_p leave, or None if all three are off."""
    survivors: Indices | None = None
    if policy.min_p > 0:
        survivors = np.flatnonzero(scaled >= portable_math.log(float(policy.min_p)))
    if 0 < policy.top_k < logits.size:  # top_k can use the unscaled logits, since the temperature keeps their order
        survivors = _select_survivors(survivors, top_indices(_survivor_values(survivors, logits), policy.top_k))
    if policy.top_p < 1:
        survivors = _select_survivors(survivors, _nucleus(_survivor_values(survivors, scaled), policy.top_p))
    return survivors


def _survivor_values(survivors: Indices | None, values: Values) -> Values:
    return values if survivors is None else values[survivors]


def _select_survivors(survivors: Indices | None, chosen: Indices) -> Indices:
    return chosen if survivors is None else survivors[chosen]


def nucleus_candidates(weights: Float64s, top_p: float, vocab: int) -> Indices:
    """Return the tokens that a nucleus can contain. The others are too unlikely to matter, even all together."""
    return np.flatnonzero(weights >= (1 - top_p - _ROUNDING) / (2 * vocab))


def _nucleus(logits: Values, top_p: float) -> Indices:
    """Return the indices of the fewest likeliest tokens whose mass reaches top_p. Ties go to the lowest id.

    Buckets of equal logit width find where the mass is reached in one pass; only that bucket is sorted. A
    full sort of 49,152 logits would cost more than the rest of the row.
    """
    weights = np.array(logits, dtype=np.float64)
    exponentiate(weights)
    missing_mass = top_p * weights.sum()
    candidate_indices = nucleus_candidates(weights, top_p, logits.size)
    logits = logits.take(candidate_indices)
    weights = weights[candidate_indices]
    depths = logits * -_BUCKETS_PER_NAT
    buckets = np.minimum(depths, _LAST_BUCKET, out=depths).astype(np.intp)
    cumulative_mass = np.bincount(buckets, weights=weights).cumsum()
    cutoff_bucket = min(int(cumulative_mass.searchsorted(missing_mass)), cumulative_mass.size - 1)
    if cutoff_bucket:
        missing_mass -= cumulative_mass[cutoff_bucket - 1]
    cutoff_indices = np.flatnonzero(buckets == cutoff_bucket)
    ranked = cutoff_indices[np.argsort(-logits[cutoff_indices], kind="stable")]
    needed_count = int(weights[ranked].cumsum().searchsorted(missing_mass)) + 1
    nucleus_indices: Int64s = np.concatenate((np.flatnonzero(buckets < cutoff_bucket), ranked[:needed_count]))
    return candidate_indices.take(nucleus_indices)

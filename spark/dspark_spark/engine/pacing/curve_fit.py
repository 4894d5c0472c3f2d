"""Fits one curve through the times of forward passes of all *sizes*, which are their numbers of tokens.

The curve tells the planner what one more draft token costs. It starts from a *profile*: a few passes timed at start-up.

That cost is the difference between neighbouring sizes, which is about as large as the noise of a measurement.
So sizes are not estimated one by one. The logarithms of their times have a joint normal distribution, which a Kalman
filter updates with every measurement. One measured pass then also corrects the neighbouring sizes. The *level* is the
factor that all sizes' times share. Adding a number to every entry of the covariance makes the level more uncertain.

The prior is a mixture of these *trends*, each weighted by how well it explains the profile:

- A line that is flat up to a *knee*, because a small pass is memory-bound.
- A line with steps (*tiles*): llama.cpp's CPU kernels multiply four tokens at once, so every fourth is nearly free.
- A power below 1 for a MoE model, in which later tokens find more of their experts already read.

The curve may deviate from its trend by a *bend* (a change of slope) or a *jump* at any size, so enough measurements
can give it any shape. Deviations scale with the cost of a token, and not with constant costs such as an RPC round trip.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import combinations
from math import log
from statistics import median
from typing import NamedTuple

import numpy as np

from dspark.sampling.row import Float64s

KNEES = (1, 2, 3, 4, 6, 8)
"""The sizes at which a trend may begin to rise."""
TILE_TOKENS = 4
TILE_SAVING = 0.8
"""The share of a token's cost that the last token of a tile saves."""
MOE_EXPONENT = 0.6
"""The power of the size with which a MoE model's trend grows."""
BEND_STD = 0.15
"""The standard deviation of a bend after the first token, as a share of a token's cost. Later bends are smaller."""
JUMP_STD = 0.05
"""The standard deviation of a jump, in the same unit."""
MIN_TOKEN_SHARE = 0.03
"""The floor on a token's cost, as a share of a pass. Without it, a flat profile would allow no deviation at all."""
PRIOR_WIDTHS = (1, 5, 25)
"""The factors by which bends and jumps are scaled in the mixture. Large ones allow a cliff between two kernels."""
LEVEL_DRIFT = 0.01
"""The standard deviation of the share by which all sizes change together from one pass to the next."""
TILT_STD = 0.2
"""The standard deviation of the change in the curve's log-log slope, per unit of change in the log of the level."""
SHAPE_MEMORY_PASSES = 4000
"""The number of passes in which the shape is expected to drift by as much as the prior's deviations."""
OUTLIER_DEVIATIONS = 2.5
"""The number of standard deviations from which a pass counts as a stall, or a run of passes as a change of level."""


class _Prior(NamedTuple):
    """A normal distribution of the logarithms of all sizes' times."""

    log_seconds: Float64s
    covariance: Float64s


class CurveFit:
    """The estimated times of `sizes`, which are ascending and include those of the profile.

    `profile` has measured seconds by size, and `noise` is their standard deviation as a share of their value.
    """

    def __init__(self, sizes: Sequence[int], profile: Mapping[int, float], noise: float, *, is_moe: bool) -> None:
        self._sizes = sizes
        self._weights_by_size: dict[int, Float64s] = {}
        weights = self._interpolation_weights(profile)
        measured_log_seconds = np.log(list(profile.values()))
        noise_variances = np.full(len(profile), noise**2)

        def deviance(prior: _Prior) -> float:
            """Return twice the profile's negative log-likelihood under this prior, up to a constant."""
            errors = measured_log_seconds - weights @ prior.log_seconds
            covariance = weights @ (prior.covariance + 1) @ weights.T + np.diag(noise_variances)
            return float(errors @ np.linalg.solve(covariance, errors) + np.linalg.slogdet(covariance)[1])

        priors = list(_list_priors(sizes, profile, is_moe=is_moe))
        prior = _blend_priors(priors, np.array([deviance(prior) for prior in priors]))
        self._log_seconds = prior.log_seconds
        self._covariance = prior.covariance + 1
        self._drift = priors[0].covariance / SHAPE_MEMORY_PASSES + LEVEL_DRIFT**2
        self._apply_kalman_update(weights, measured_log_seconds - weights @ self._log_seconds, noise_variances)
        self._covariance += 1  # the profile ran on an empty context, so the first real pass replaces its level

    def seconds(self) -> dict[int, float]:
        """Return the estimated time of each size."""
        return dict(zip(self._sizes, np.exp(self._log_seconds).tolist(), strict=True))

    def move_to(self, seconds: Mapping[int, float]) -> None:
        """Replace the estimate of every size, and keep its relative uncertainty."""
        self._log_seconds = np.log([seconds[size] for size in self._sizes])

    def update(self, passes: Sequence[tuple[int, float]], noise: float) -> None:
        """Correct the curve with a few consecutive real passes, each given as its size and its seconds."""
        weights = self._interpolation_weights([size for size, _ in passes])
        errors = np.log([seconds for _, seconds in passes]) - weights @ self._log_seconds
        self._covariance += len(passes) * self._drift
        level_shift = median(errors.tolist())
        if level_shift**2 > OUTLIER_DEVIATIONS**2 * noise**2 / len(passes):
            # Another context length moves all sizes, and may tilt the curve, since attention costs time for each token.
            log_sizes = np.log(self._sizes)
            tilt = TILT_STD * min(abs(level_shift), 1) * (log_sizes - np.mean(weights @ log_sizes))
            self._covariance += level_shift**2 + np.outer(tilt, tilt)
        # The further an outlier is from the other passes, the less it counts. If many are far, the curve is wrong.
        distances = np.abs(errors - level_shift)
        distances /= OUTLIER_DEVIATIONS * max(noise, median(distances.tolist()))
        self._apply_kalman_update(weights, errors, (noise * np.maximum(distances, 1)) ** 2)

    def _interpolation_weights(self, sizes: Collection[int]) -> Float64s:
        """Return a matrix with a row for each size, which interpolates its log time from those of the fitted sizes."""
        for size in sizes:
            if size not in self._weights_by_size:
                indices = np.arange(len(self._sizes))
                fractional_index = np.interp(log(size), np.log(self._sizes), indices)
                self._weights_by_size[size] = np.maximum(1 - np.abs(indices - fractional_index), 0)
        return np.array([self._weights_by_size[size] for size in sizes])

    def _apply_kalman_update(self, weights: Float64s, errors: Float64s, noise_variances: Float64s) -> None:
        cross_covariance = weights @ self._covariance
        gain = np.linalg.solve(cross_covariance @ weights.T + np.diag(noise_variances), cross_covariance).T
        self._log_seconds += gain @ errors
        covariance = self._covariance - gain @ cross_covariance
        self._covariance = (covariance + covariance.T) / 2  # rounding errors would otherwise add up


def _list_priors(sizes: Sequence[int], profile: Mapping[int, float], *, is_moe: bool) -> Iterator[_Prior]:
    """Yield a prior for every trend and every factor in `PRIOR_WIDTHS`, beginning with the simplest."""
    tokens = np.array(sizes, float)
    if is_moe:
        trend_forms = [tokens**MOE_EXPONENT - 1, tokens - 1]
    else:
        trend_forms = [np.maximum(tokens - knee, 0) for knee in KNEES]
        trend_forms.append(tokens - 1 - TILE_SAVING * (tokens // TILE_TOKENS))
    # Each row of `bends` and `jumps` is one possible deviation, and each column is a size.
    deviation_starts = tokens[:-1, None]
    bends = BEND_STD * np.maximum(tokens - deviation_starts, 0) / np.sqrt(deviation_starts)
    jumps = np.where(tokens > deviation_starts, JUMP_STD, 0)
    last_profiled = sizes.index(max(profile))
    for work in trend_forms:
        base_s, unit_s = _fit_line([(work[sizes.index(size)], seconds) for size, seconds in profile.items()])
        trend_s = base_s + unit_s * work
        token_s = max((trend_s[-1] - base_s) / tokens[-1], MIN_TOKEN_SHARE * base_s)
        # Relative to a flat trend alone, the deviations of large sizes would have no bound.
        deviations = np.vstack([bends, jumps]) * token_s / np.maximum(trend_s, token_s * tokens)
        # A deviation within the profile stops growing at its end. Otherwise extrapolation would magnify a stall.
        is_profiled = deviations[:, last_profiled] > 0
        deviations[is_profiled, last_profiled:] = deviations[is_profiled, last_profiled, None]
        for width in PRIOR_WIDTHS:
            yield _Prior(np.log(trend_s), width**2 * deviations.T @ deviations)


def _blend_priors(priors: Sequence[_Prior], deviances: Float64s) -> _Prior:
    """Return the mean and the covariance of a mixture, in which each prior has the weight of its likelihood."""
    likelihoods = np.exp((deviances.min() - deviances) / 2)
    mean = np.average([prior.log_seconds for prior in priors], axis=0, weights=likelihoods)
    covariances = [prior.covariance + np.outer(prior.log_seconds - mean, prior.log_seconds - mean) for prior in priors]
    return _Prior(mean, np.average(covariances, axis=0, weights=likelihoods))


def _fit_line(points: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the intercept and the slope of seconds over work. They are medians (Theil-Sen), which ignore a stall."""
    pairs = combinations(points, 2)
    slopes = [(right_s - left_s) / (right - left) for (left, left_s), (right, right_s) in pairs if left != right]
    slope = max(0.0, median(slopes or [0.0]))
    intercept = median([seconds - slope * work for work, seconds in points])
    return max(intercept, min(seconds for _, seconds in points)), slope

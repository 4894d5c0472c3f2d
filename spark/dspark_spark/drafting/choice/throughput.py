"""Estimates the speedup of a drafter over a reference drafter, in committed tokens per second.

Two drafters never see the same text, or the machine in the same state. Over a few hundred steps, the plain ratio of
their speeds is therefore off by about 0.15. Both sources of that noise are removed:

- **The text.** How often a draft model is wrong depends on the text, and not on where or how deep it drafts. So the
  observed rejections, and the rejections that the confidences predict, serve as control variates. A regression over the
  reference drafter's steps gives its time per token on a text as hard as the other drafter's.
- **The machine.** A step's time is normalised by the speed of the target's passes around it. That cancels drift in the
  machine's speed and the effect of context length, but keeps the cost of verifying more drafts.

A slowdown of the target's passes by the drafter itself looks like drift here, and `interference` estimates it.
"""

from math import exp, hypot
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

WINDOW_STEPS = 1024
"""The number of a drafter's latest steps that an estimate covers."""
MIN_STEPS = 32
"""The minimum number of steps for an estimate. With fewer, even its error cannot be trusted."""
DRIFT_BLOCK_STEPS = 8
"""The number of consecutive steps during which the machine's speed counts as constant."""
DRIFT_FIT_ITERATIONS = 8
EXTRAPOLATION_ERROR = 0.15
"""The relative error per unit of difference between the two texts' rejection rates, since the regression is linear."""

Floats = NDArray[np.float64]
Steps = NDArray[np.void]
"""A structured array with the fields of `StepSample`, the oldest step first."""


class StepSample(NamedTuple):
    """The measurements of a finished decode step."""

    step_s: float
    target_s: float
    """The part of `step_s` for the forward pass and sampling."""
    requests: int
    batch_tokens: int
    committed_tokens: int
    judged_drafts: int = 0
    """The drafts that verification reached: each request's accepted drafts, and its first rejected draft."""
    rejections: int = 0
    expected_rejections: float = 0.0
    """The sum of (1 - confidence) over the judged drafts."""
    is_neutral: bool = False
    """Whether the step would have been the same with any drafter, for example because only prompt lookup drafted."""
    context_tokens: int = 0
    """The mean context length of the requests."""


class NoisyEstimate(NamedTuple):
    """A positive quantity with its relative standard error."""

    value: float
    relative_error: float

    def bound(self, standard_errors: float) -> float:
        """Return the value shifted by this many standard errors on a log scale. A negative count is a lower bound."""
        return self.value * exp(standard_errors * self.relative_error)

    def divided_by(self, other: NoisyEstimate) -> NoisyEstimate:
        return NoisyEstimate(self.value / other.value, hypot(self.relative_error, other.relative_error))


class StepLog:
    """A ring buffer of a drafter's latest steps. `count` includes the steps that were overwritten."""

    def __init__(self) -> None:
        self.count = 0
        self._ring: Steps = np.zeros(WINDOW_STEPS, [(name, np.float64) for name in StepSample._fields])

    def append(self, sample: StepSample) -> None:
        self._ring[self.count % WINDOW_STEPS] = sample
        self.count += 1

    def in_order(self) -> Steps:
        return np.roll(self._ring[: self.count], -self.count)

    def split_by_load(self) -> dict[int, Steps]:
        """Group the steps by load, which is floor(log2(requests)). Loads with fewer than `MIN_STEPS` are left out."""
        steps = self.in_order()
        loads = np.log2(steps["requests"]).astype(np.int64)
        counts = np.bincount(loads[steps["is_neutral"] == 0])
        return {load: steps[loads == load] for load, count in enumerate(counts) if count >= MIN_STEPS}


def estimate_speedup(subject: StepLog, reference: StepLog) -> NoisyEstimate | None:
    """Estimate the speedup of `subject` over the speed that `reference` would have had on the same texts.

    The result holds for the subject's most frequent load that both logs contain. It is None without a common load.
    """
    subject_steps = subject.split_by_load()
    reference_steps = reference.split_by_load()
    common_loads = subject_steps.keys() & reference_steps.keys()
    if not common_loads:
        return None
    load = max(common_loads, key=lambda load: len(subject_steps[load]))
    return _compare(*_remove_drift(subject_steps[load], reference_steps[load]))


def _remove_drift(first: Steps, second: Steps) -> tuple[Steps, Steps]:
    """Return both series with the `step_s` that a machine of constant speed would have had.

    The logarithm of the target's time is fitted as a term for the batch size plus a term for the block of steps.
    """
    steps = np.concatenate([first, second])
    # Index 0 is the start of `second`, so that no block has steps of both series.
    blocks = np.arange(-len(first), len(second)) // DRIFT_BLOCK_STEPS
    blocks -= blocks[0]
    sizes = steps["batch_tokens"].astype(np.int64)
    log_times = np.log(steps["target_s"])
    slowness = np.zeros(len(steps))
    for _ in range(DRIFT_FIT_ITERATIONS):
        size_terms = _group_means(log_times - slowness, sizes)
        slowness = _group_means(log_times - size_terms, blocks)
    # The fitted time replaces the measured time, because a stall within a pass is not the drafter's fault.
    steps["step_s"] = np.exp(size_terms) + (steps["step_s"] - steps["target_s"]) / np.exp(slowness)
    return steps[: len(first)], steps[len(first) :]


def _group_means(values: Floats, groups: NDArray[np.int64]) -> Floats:
    """Return, for each value, the mean of its group."""
    means: Floats = np.bincount(groups, values)[groups] / np.bincount(groups)[groups]
    return means


def _compare(subject: Steps, reference: Steps) -> NoisyEstimate | None:
    """Return the speedup of `subject` over `reference` at the subject's rejection rates, or None if it is too noisy."""
    total_s = subject["step_s"].sum()
    subject = subject[subject["is_neutral"] == 0]
    reference = reference[reference["is_neutral"] == 0]
    subject_rates = _rejection_rates(subject)
    reference_rates = _rejection_rates(reference)
    has_drafts = subject["judged_drafts"].any() and reference["judged_drafts"].any()
    comparison_rates = subject_rates if has_drafts else reference_rates

    subject_time = _estimate_time_per_token(subject, subject_rates)
    reference_time = _estimate_time_per_token(reference, comparison_rates)
    if subject_time is None or reference_time is None:
        return None
    speedup = reference_time.value / subject_time.value
    relative_error = hypot(
        subject_time.relative_error,
        reference_time.relative_error,
        EXTRAPOLATION_ERROR * (comparison_rates[0] - reference_rates[0]),
    )
    if relative_error > 1:
        return None
    # Users also wait for the neutral steps, which dilute the speedup.
    affected_share = float(subject["step_s"].sum() / total_s)
    overall_speedup = 1 + affected_share * (speedup - 1)
    return NoisyEstimate(overall_speedup, relative_error * affected_share * speedup / overall_speedup)


def _rejection_counts(steps: Steps) -> Floats:
    return np.column_stack([steps["rejections"], steps["expected_rejections"]])


def _rejection_rates(steps: Steps) -> Floats:
    """Return the observed and the expected rejections per judged draft."""
    rates: Floats = _rejection_counts(steps).sum(axis=0) / max(1.0, steps["judged_drafts"].sum())
    return rates


def _estimate_time_per_token(steps: Steps, rates: Floats) -> NoisyEstimate | None:
    """Estimate the seconds per committed token on a text with these rejection rates, or None if the fit fails."""
    # At these rates the control variates have the mean 0, so a regression's intercept is the wanted mean.
    controls = _rejection_counts(steps) - np.outer(steps["judged_drafts"], rates)
    design = np.column_stack([np.ones(len(steps)), controls])
    solver = np.linalg.pinv(design.T @ design, 1e-9) @ design.T
    weights = solver[0]
    mean_s = float(weights @ steps["step_s"])
    mean_tokens = float(weights @ steps["committed_tokens"])
    if mean_s <= 0 or mean_tokens <= 0:
        return None
    token_s = mean_s / mean_tokens
    excess_s = steps["step_s"] - token_s * steps["committed_tokens"]
    residuals_s = excess_s - design @ (solver @ excess_s)
    return NoisyEstimate(token_s, float(np.linalg.norm(weights * residuals_s)) / mean_s)

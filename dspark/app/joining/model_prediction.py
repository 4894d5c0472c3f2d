"""Predicts which draft model and precision would make answers fastest on a guest, before anything is downloaded.

A larger model is rejected less often. But fewer of its passes fit into a verification, so it has fewer replies ready
(*hits*), and the target waits longer after a miss. The prediction is rough: it only decides what is worth a trial.

It keeps the depth that the planner has chosen for the default model. Deeper chains would favour the larger model, but
their cost cannot be extrapolated: on a CPU, the first rows of a batch are nearly free and the later ones are not.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from math import hypot
from typing import NamedTuple

from dspark.startup.larger_drafters import LargerModel
from dspark_proto.join.messages import SPEED_BATCH_TOKENS, DraftSpeed
from dspark_proto.join.task import Quantization
from dspark_spark.drafting.choice.throughput import ModelQuality, Workload

MIN_PREDICTED_SPEEDUP = 1.05
"""The speedup over the default model that is worth a download, and the slow answers while the guest changes models."""
FULL_HIT_RATE = 0.75
"""The share of rounds that are hits, if a verification leaves time for `FULL_HIT_PASSES` batched passes."""
FULL_HIT_PASSES = 4
TRANSLATED_PASSES_PER_DRAFT = 1.3
PASS_TIME_EXPONENT = 0.9
"""The power of a model's size with which the time of its pass grows. Larger matrices are more efficient."""
MAX_MEMORY_SHARE = 0.5
"""The share of a guest's free memory that the weights may take. The rest is for the KV cache and for its owner."""


class Precision(NamedTuple):
    """A format of the weights, with its effects as factors on those of the default format."""

    quantization: Quantization | None = None
    pass_time: float = 1.0
    weight_bytes: float = 1.0
    rejections: float = 1.0
    rejection_error: float = 0.0


DEFAULT_PRECISION = Precision()
FOUR_BITS = Precision("int4", pass_time=0.8, weight_bytes=0.65, rejections=1.12, rejection_error=0.03)
"""The factors of SmolLM2-360M, drafting for the 1.7B on one core."""


class Candidate(NamedTuple):
    """A larger model in one precision."""

    model: LargerModel
    precision: Precision

    @property
    def name(self) -> str:
        quantization = self.precision.quantization
        return f"{self.model.source.name} in {quantization}" if quantization else self.model.source.name

    @property
    def quality(self) -> ModelQuality:
        error = hypot(self.model.rejection_error, self.precision.rejection_error)
        return ModelQuality(self.name, self.model.rejection_ratio * self.precision.rejections, error)

    @property
    def pass_time_ratio(self) -> float:
        return float(self.model.size_ratio**PASS_TIME_EXPONENT) * self.precision.pass_time


def choose_candidate(
    models: Sequence[LargerModel], speed: DraftSpeed, workload: Workload, round_trip_s: float
) -> Candidate | None:
    """Return the fastest candidate that fits, or None if the default model is about as fast.

    `speed` and `workload` were measured with the default model.
    """
    best = None
    best_speedup = MIN_PREDICTED_SPEEDUP
    for candidate in _list_fitting(models, speed):
        speedup = predict_speedup(candidate, speed, workload, round_trip_s)
        if speedup > best_speedup:
            best = candidate
            best_speedup = speedup
    return best


def predict_speedup(candidate: Candidate, speed: DraftSpeed, workload: Workload, round_trip_s: float) -> float:
    """Return the speed of answers with `candidate` over their speed with the default model, at the same depth."""
    if workload.depth <= 0:
        return 1.0
    draft_cost = TRANSLATED_PASSES_PER_DRAFT if candidate.model.is_translated else 1.0
    default_wait_s = _predict_wait_s(speed, draft_cost, workload, round_trip_s)
    larger_wait_s = _predict_wait_s(speed, draft_cost * candidate.pass_time_ratio, workload, round_trip_s)
    # The guest reports its fastest pass, in an empty context and without sampling. In service it can take twice that.
    slowness = max(1.0, workload.drafter_s / default_wait_s)
    default_step_s = workload.target_s + round_trip_s + slowness * default_wait_s
    larger_step_s = workload.target_s + round_trip_s + slowness * larger_wait_s

    default_tokens = _predict_acceptance_length(workload.rejection_rate, workload.depth)
    larger_rejection_rate = workload.rejection_rate * candidate.quality.rejection_ratio
    larger_tokens = _predict_acceptance_length(larger_rejection_rate, workload.depth)
    return (larger_tokens / larger_step_s) / (default_tokens / default_step_s)


def _list_fitting(models: Sequence[LargerModel], speed: DraftSpeed) -> Iterator[Candidate]:
    precisions = (DEFAULT_PRECISION, FOUR_BITS) if speed.can_quantize else (DEFAULT_PRECISION,)
    for model, precision in product(models, precisions):
        if speed.weight_bytes * model.size_ratio * precision.weight_bytes <= MAX_MEMORY_SHARE * speed.free_bytes:
            yield Candidate(model, precision)


def _predict_wait_s(speed: DraftSpeed, draft_cost: float, workload: Workload, round_trip_s: float) -> float:
    """Return a step's mean wait for the drafter, if a draft takes as long as `draft_cost` of the reported passes."""
    miss_draft_s = draft_cost * _pass_s(speed, workload.requests)
    ahead_draft_s = draft_cost * _pass_s(speed, SPEED_BATCH_TOKENS * workload.requests)
    # The first pass of a verification only catches up with the drafts that were sent.
    ahead_passes = (workload.target_s + round_trip_s) / ahead_draft_s - 1 if speed.works_ahead else 0.0
    hit_rate = FULL_HIT_RATE * min(1.0, max(0.0, ahead_passes) / FULL_HIT_PASSES)
    any_miss_rate: float = 1 - hit_rate**workload.requests
    return any_miss_rate * workload.depth * miss_draft_s


def _predict_acceptance_length(rejection_rate: float, depth: float) -> float:
    if not rejection_rate:
        return depth + 1
    return float(1 - (1 - rejection_rate) ** (depth + 1)) / rejection_rate


def _pass_s(speed: DraftSpeed, tokens: float) -> float:
    """Return the time of the default model's pass. Beyond the measured batch, it counts as compute-bound."""
    if tokens > SPEED_BATCH_TOKENS:
        return speed.batch_pass_us * tokens / SPEED_BATCH_TOKENS / 1e6
    per_token_us = (speed.batch_pass_us - speed.pass_us) / (SPEED_BATCH_TOKENS - 1)
    return (speed.pass_us + per_token_us * (tokens - 1)) / 1e6

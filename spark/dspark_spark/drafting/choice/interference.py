"""Measures how much a remote drafter slows the target's forward passes, compared with the local drafter.

Two virtual machines may share a memory bus, and the link takes some of the target's CPU time. Only passes with the same
batch and similar context lengths are compared. Drift in the machine's speed looks like interference, so it is added to
the error.

The slowdown is measured during the remote drafter's first 1,024 steps. Other load on the server at that time makes the
speedup too low or too uncertain.
"""

from collections import defaultdict
from math import exp, hypot, sqrt
from statistics import median

import numpy as np

from dspark_spark.drafting.choice.throughput import Floats, NoisyEstimate, StepLog

CONTEXT_BUCKET_TOKENS = 256
BLOCK_STEPS = 16
"""The number of consecutive steps that count as one observation, since neighbouring passes are slow together."""
MIN_BLOCKS = 3
STANDARD_DEVIATIONS_PER_MAD = 1.48
NO_SLOWDOWN = NoisyEstimate(1.0, 0.0)

PassKind = tuple[float, float, float]
"""The number of requests, the number of batch tokens, and the bucket of the context length."""


def estimate_slowdown(remote: StepLog, local: StepLog) -> NoisyEstimate:
    """Return the target's pass time with `remote` divided by that with `local`, or 1 if too few passes match."""
    local_passes = _list_passes(local)
    times_by_kind = defaultdict(list)
    for kind, time_s in local_passes:
        times_by_kind[kind].append(time_s)
    usual_s = {kind: median(times_s) for kind, times_s in times_by_kind.items()}
    remote_blocks = _log_slowdown_per_block(_list_passes(remote), usual_s)
    local_blocks = _log_slowdown_per_block(local_passes, usual_s)
    if min(len(remote_blocks), len(local_blocks)) < MIN_BLOCKS:
        return NO_SLOWDOWN
    # The median ignores one-off load, such as hashing a model. A ratio below 1 can only be drift, so it counts as 1.
    slowdown = max(1.0, exp(np.median(remote_blocks)))
    return NoisyEstimate(slowdown, hypot(_standard_error(remote_blocks), _standard_error(local_blocks)))


def _list_passes(log: StepLog) -> list[tuple[PassKind, float]]:
    rows = log.in_order()[["requests", "batch_tokens", "context_tokens", "target_s"]].tolist()
    return [((requests, batch, context // CONTEXT_BUCKET_TOKENS), time_s) for requests, batch, context, time_s in rows]


def _log_slowdown_per_block(passes: list[tuple[PassKind, float]], usual_s: dict[PassKind, float]) -> Floats:
    """Return the median of log(pass time / usual pass time) for each block of comparable steps."""
    ratios = [time_s / usual_s[kind] for kind, time_s in passes if kind in usual_s]
    in_whole_blocks = ratios[len(ratios) % BLOCK_STEPS :]
    medians: Floats = np.median(np.log(in_whole_blocks).reshape(-1, BLOCK_STEPS), axis=1)
    return medians


def _standard_error(values: Floats) -> float:
    """Estimate the standard error from the median absolute deviation (MAD), which ignores outliers."""
    return STANDARD_DEVIATIONS_PER_MAD * float(np.median(np.abs(values - np.median(values)))) / sqrt(len(values))

"""Detects a falling acceptance rate in a soak test, by comparing the run's first third with its last third.

Only the first draft token of each proposal counts. The number of later drafts depends on the adaptive speculation
depth, and so on the machine's load.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from dspark.bench.metrics_reading import MetricsReading

PROPOSALS_MIN = 100
MIN_DROP_STANDARD_ERRORS = 4.0
MIN_RELATIVE_DROP = 0.05
"""A drop counts only if it exceeds both minima."""


class DraftTotals(NamedTuple):
    """The running totals of proposals, and of the proposals whose first draft was accepted."""

    proposals: float
    accepted: float

    @staticmethod
    def of(metrics: MetricsReading) -> DraftTotals:
        return DraftTotals(
            metrics.total("spec_decode_num_verified_drafts_total"),
            metrics.total("spec_decode_num_accepted_tokens_per_pos_total", position="0"),
        )


def acceptance(start: DraftTotals, end: DraftTotals) -> float | None:
    """Return the acceptance rate of first drafts between two readings, or None if there was no proposal."""
    proposals = end.proposals - start.proposals
    return (end.accepted - start.accepted) / proposals if proposals > 0 else None


def thirds(totals: Sequence[DraftTotals]) -> tuple[tuple[DraftTotals, DraftTotals], tuple[DraftTotals, DraftTotals]]:
    """Return the (start, end) readings of the first third, and those of the last third."""
    third = len(totals) // 3
    return (totals[0], totals[third]), (totals[-1 - third], totals[-1])


def find_acceptance_drop(totals: Sequence[DraftTotals], remedy: str) -> list[str]:
    """Return a list with a message if the acceptance rate has fallen. `remedy` is the advice for too few proposals."""
    periods = thirds(totals)
    proposal_counts = [end.proposals - start.proposals for start, end in periods]
    first_rate, last_rate = (acceptance(start, end) for start, end in periods)
    if first_rate is None or last_rate is None or min(proposal_counts) < PROPOSALS_MIN:
        return [f"too few drafts to judge acceptance: {remedy}"]
    standard_error = math.sqrt(sum(0.25 / count for count in proposal_counts))  # 0.25 bounds p * (1 - p)
    if first_rate - last_rate > max(MIN_RELATIVE_DROP * first_rate, MIN_DROP_STANDARD_ERRORS * standard_error):
        return [f"acceptance fell from {first_rate:.1%} in the first third to {last_rate:.1%} in the last"]
    return []

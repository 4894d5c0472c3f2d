"""Detects falling acceptance, by comparing the acceptance rate of first drafts in a run's first and last thirds.

Later drafts are left out because their number follows the depth, and so the machine's load.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from dspark.bench.endpoint_view import MetricsReading

PROPOSALS_MIN = 100
SIGMAS = 4.0
FADE_SHARE = 0.05
"""Acceptance has fallen if the last third is below the first by this share, and by `SIGMAS` standard errors."""


class DraftTotals(NamedTuple):
    """The total of proposals at one time, and of those whose first draft was accepted."""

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
    """The ends of the first third and of the last."""
    third = len(totals) // 3
    return (totals[0], totals[third]), (totals[-1 - third], totals[-1])


def fading(totals: Sequence[DraftTotals], remedy: str) -> list[str]:
    """Return a problem if acceptance has fallen. `remedy` is the advice for a run with too few proposals."""
    spans = thirds(totals)
    counts = [end.proposals - start.proposals for start, end in spans]
    first, last = (acceptance(*span) for span in spans)
    if first is None or last is None or min(counts) < PROPOSALS_MIN:
        return [f"too few drafts to judge acceptance: {remedy}"]
    if first - last > max(FADE_SHARE * first, SIGMAS * math.sqrt(sum(0.25 / count for count in counts))):
        return [f"acceptance fell from {first:.1%} in the first third to {last:.1%} in the last"]
    return []

"""What the results of all benchmarks share."""

from __future__ import annotations

import statistics
from collections.abc import Sequence


def three_quartiles(values: Sequence[float]) -> list[float]:
    """First quartile, median and third quartile, rounded for a report; none lies outside the values."""
    cuts = statistics.quantiles(values, n=4, method="inclusive") if len(values) > 1 else [*values] * 3
    return [round(cut, 3) for cut in cuts]


def spread(values: Sequence[float]) -> list[float]:
    """First and third quartile."""
    return three_quartiles(values)[::2]

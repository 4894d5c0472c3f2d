"""The spread of a benchmark's figures."""

from collections.abc import Sequence

from dspark.bench.report import three_quartiles


def spread(values: Sequence[float]) -> list[float]:
    """Return the first and the third quartile."""
    return three_quartiles(values)[::2]

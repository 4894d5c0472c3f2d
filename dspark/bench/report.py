"""Small statistics, timing and formatting helpers that all benchmarks use."""

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import count

Log = Callable[[str], None]


def three_quartiles(values: Sequence[float]) -> list[float]:
    """Return the first quartile, the median and the third quartile, rounded. None lies outside the values."""
    cuts = statistics.quantiles(values, n=4, method="inclusive") if len(values) > 1 else [*values] * 3
    return [round(cut, 3) for cut in cuts]


def format_figures(*figures: float) -> list[str]:
    return [f"{figure:.{2 if figure < 10 else 1}f}" for figure in figures]


def repeat_for(seconds: float) -> Iterator[int]:
    """Yield 0, 1, 2 and so on until `seconds` have passed. It yields at least once."""
    end = time.monotonic() + seconds
    for repetition in count():
        yield repetition
        if time.monotonic() >= end:
            return


def milliseconds(work: Callable[[], object]) -> float:
    """Return how long `work` takes."""
    started = time.perf_counter()
    work()
    return 1e3 * (time.perf_counter() - started)

"""Gives vLLM's adaptive verification the *confidence* of each draft: the estimated probability that it is accepted."""

from collections.abc import Sequence

from dspark_proto import CONFIDENCE_MAX

SEEDED_CONFIDENCE = 0.75


def handed_over(units: Sequence[int], seeded: bool) -> list[float]:
    """Convert a worker's confidences, in `units` of 1 / `CONFIDENCE_MAX`, to probabilities for vLLM.

    A `seeded` request gets a constant instead. Requests with the same seed draw the same drafts, and compete for vLLM's
    verification budget. One request's later confidences would reveal the other's first draft, and so bias the output.
    """
    return [SEEDED_CONFIDENCE if seeded else value / CONFIDENCE_MAX for value in units]

"""Gives vLLM's adaptive verification the *confidence* of each draft: the estimated probability that it is accepted."""

from collections.abc import Sequence

from dspark_proto import CONFIDENCE_MAX

SEEDED_CONFIDENCE = 0.75


def confidences_for_vllm(units: Sequence[int], seeded: bool) -> list[float]:
    """Convert a worker's confidences, in `units` of 1 / `CONFIDENCE_MAX`, to probabilities for vLLM.

    Each was fixed before its draft was drawn. But a `seeded` request gets a constant: requests with the same seed use
    the same random numbers, and compete for vLLM's verification budget. So one request's later confidences could decide
    whether another's first draft is verified, depending on that draft's value, which would bias the output.
    """
    return [SEEDED_CONFIDENCE if seeded else value / CONFIDENCE_MAX for value in units]

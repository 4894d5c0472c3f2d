"""What vLLM's adaptive verification learns of a proposal. `dspark prove` runs this beside a model of vLLM's rule."""

from collections.abc import Sequence

from dspark_proto import CONFIDENCE_MAX

SEEDED_CONFIDENCE = 0.75


def handed_over(units: Sequence[int], seeded: bool) -> list[float]:
    """Convert the worker's confidences, each fixed before its draft was drawn, to probabilities for vLLM.

    Requests of one seed draw with the same numbers and compete for the same rows. The later confidences of one would
    then decide whether the other's first draft is verified, by its value.
    """
    return [SEEDED_CONFIDENCE if seeded else one / CONFIDENCE_MAX for one in units]

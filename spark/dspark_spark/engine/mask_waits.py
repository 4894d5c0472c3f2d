"""Lets a request with an expensive grammar skip the steps during which another thread computes its next mask."""

from dspark_spark.engine.sequence import Sequence


def select_with_ready_masks(running: list[Sequence]) -> list[Sequence]:
    """Return the requests whose masks are ready. If none is, return the first, whose wait then delays nobody."""
    return [sequence for sequence in running if sequence.edits is None or _has_mask(sequence)] or running[:1]


def _has_mask(sequence: Sequence) -> bool:
    state = sequence.edit_state()
    return state is None or state.grammar is None or state.grammar.prepare()

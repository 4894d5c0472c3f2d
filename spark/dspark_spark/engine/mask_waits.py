"""Lets a request with an expensive grammar skip the steps during which another thread computes its next mask."""

from dspark_spark.engine.sequence import Sequence


def select_with_ready_masks(running: list[Sequence]) -> list[Sequence]:
    """Return the requests whose grammar masks are ready, or which need none.

    If there is no such request, return the first one. Waiting for its mask then delays no other request.
    """
    return [sequence for sequence in running if sequence.edits is None or _has_mask(sequence)] or running[:1]


def _has_mask(sequence: Sequence) -> bool:
    """Return whether the request's next mask is ready. An expensive mask is started in the background."""
    state = sequence.edit_state()
    return state is None or state.grammar is None or state.grammar.prepare()

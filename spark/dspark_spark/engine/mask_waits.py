"""A request whose grammar is costly sits out the turns in which another thread computes its next mask."""

from __future__ import annotations

from dspark_spark.engine.sequence import Sequence


def select_with_ready_masks(running: list[Sequence]) -> list[Sequence]:
    """Those that take part in this turn. If all would sit out, the first does not: its wait then holds up nobody."""
    return [one for one in running if one.edits is None or _has_mask(one)] or running[:1]


def _has_mask(sequence: Sequence) -> bool:
    state = sequence.edit_state()
    return state is None or state.grammar is None or state.grammar.prepare()

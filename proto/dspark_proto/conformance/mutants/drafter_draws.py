"""Drafters that draw their tokens with another number than the standard's.

Rows, replies and retries are right, and equal keys give equal proposals: only who repeats the draw can tell.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from ...philox import DrawKey
from ..facts import drafter_parameters, reference_facts
from ..reference_drafter import ReferenceDrafter

Uniform = Callable[[DrawKey], int]


class _Misdrawing(ReferenceDrafter):
    def __init__(self, uniform: Uniform) -> None:
        super().__init__(drafter_parameters(reference_facts()))
        self._wrong = uniform

    def _uniform(self, key: DrawKey) -> int:
        return self._wrong(key)


def _changed(change: Callable[[DrawKey], dict[str, int]]) -> Uniform:
    return lambda key: replace(key, **change(key)).uniform()


_NUMBERS: Final[tuple[tuple[str, str, Uniform], ...]] = (
    ("draws-word-1", "draws with output word 1", lambda key: key.words()[1] >> 8),
    ("draws-word-3", "draws with output word 3", lambda key: key.words()[3] >> 8),
    ("draws-low-bits", "draws with the low 24 bits of the word", lambda key: key.words()[0] & 0xFF_FFFF),
    ("draws-other-domain", "draws in the target-only domain", _changed(lambda key: {"domain": 5})),
    ("draws-without-domain", "draws in domain 0", _changed(lambda key: {"domain": 0})),
    ("draws-at-anchor", "draws with the position before", _changed(lambda key: {"position": key.position - 1})),
    ("draws-round-before", "draws with the round before", _changed(lambda key: {"round": key.round - 1})),
    ("draws-half-seed", "draws with the low half of the seed", _changed(lambda key: {"seed": key.seed & 0xFFFF_FFFF})),
    (
        "draws-seed-halves",
        "draws with the halves of the seed swapped",
        _changed(lambda key: {"seed": (key.seed & 0xFFFF_FFFF) << 32 | key.seed >> 32 & 0xFFFF_FFFF}),
    ),
    ("draws-few-resets", "counts RESETs, not generations", _changed(lambda key: {"resets": min(key.resets, 2)})),
)

KINDS: Final[tuple[tuple[str, str, Callable[[], Any]], ...]] = tuple(
    (name, bug, partial(_Misdrawing, uniform)) for name, bug, uniform in _NUMBERS
)

"""Drafters that sample with the wrong random number, which the conformance suite must detect.

The standard derives each draft's 24-bit random number from a `DrawKey` with the generator Philox. These mutants change
the key, or take other bits of the output. Their replies are well-formed and reproducible, so only a test that repeats
the sampling can find them.
"""

from collections.abc import Callable
from copy import replace
from functools import partial
from typing import Final

from ...philox import DrawKey
from ..facts import drafter_parameters, reference_facts
from ..reference_drafter import ReferenceDrafter
from .mutant import MutantTable

Uniform = Callable[[DrawKey], int]


class _WrongRandomDrafter(ReferenceDrafter):
    """A drafter that gets each draft's random number from ``uniform``."""

    def __init__(self, uniform: Uniform) -> None:
        super().__init__(drafter_parameters(reference_facts()))
        self._wrong_uniform = uniform

    def _uniform(self, key: DrawKey) -> int:
        return self._wrong_uniform(key)


def _with_changed_key(change: Callable[[DrawKey], dict[str, int]]) -> Uniform:
    """Return a generator that first overwrites the fields of the key that ``change`` returns."""
    return lambda key: replace(key, **change(key)).uniform()


_WRONG_UNIFORMS: Final[tuple[tuple[str, str, Uniform], ...]] = (
    # The correct number is the top 24 bits of Philox's first 32-bit output word.
    ("draws-word-1", "draws with output word 1", lambda key: key.words()[1] >> 8),
    ("draws-word-3", "draws with output word 3", lambda key: key.words()[3] >> 8),
    ("draws-low-bits", "draws with the low 24 bits of the word", lambda key: key.words()[0] & 0xFF_FFFF),
    # The domain is the part of the key that separates the random streams of drafter and verifier.
    ("draws-other-domain", "draws in the target-only domain", _with_changed_key(lambda key: {"domain": 5})),
    ("draws-without-domain", "draws in domain 0", _with_changed_key(lambda key: {"domain": 0})),
    (
        "draws-at-anchor",
        "draws with the position before",
        _with_changed_key(lambda key: {"position": key.position - 1}),
    ),
    ("draws-round-before", "draws with the round before", _with_changed_key(lambda key: {"round": key.round - 1})),
    (
        "draws-half-seed",
        "draws with the low half of the seed",
        _with_changed_key(lambda key: {"seed": key.seed & 0xFFFF_FFFF}),
    ),
    (
        "draws-seed-halves",
        "draws with the halves of the seed swapped",
        _with_changed_key(lambda key: {"seed": (key.seed & 0xFFFF_FFFF) << 32 | key.seed >> 32 & 0xFFFF_FFFF}),
    ),
    (
        "draws-few-resets",
        "counts RESETs, not generations",
        _with_changed_key(lambda key: {"resets": min(key.resets, 2)}),
    ),
)

MUTANTS: Final[MutantTable] = tuple(
    (name, bug, partial(_WrongRandomDrafter, uniform)) for name, bug, uniform in _WRONG_UNIFORMS
)

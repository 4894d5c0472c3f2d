"""The draws of proposals in plain Python: which token a key draws from a row. Spec: SPEC.md, section 10.

For the conformance harness and its reference drafter. It shares no code with the workers that it judges; the serving
path has its own in ``dspark.sampling.philox``.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

PROPOSAL: Final = 1
"""The domain of a drafter's draws."""

_WORD: Final = 0xFFFF_FFFF


def philox4x32(counter: Sequence[int], key: Sequence[int]) -> tuple[int, int, int, int]:
    """Philox4x32-10: four output words for four counter words and two key words."""
    c0, c1, c2, c3 = counter
    k0, k1 = key
    for _ in range(10):
        low = 0xD251_1F53 * c0
        high = 0xCD9E_8D57 * c2
        c0 = (high >> 32) ^ c1 ^ k0
        c1 = high & _WORD
        c2 = (low >> 32) ^ c3 ^ k1
        c3 = low & _WORD
        k0 = (k0 + 0x9E37_79B9) & _WORD
        k1 = (k1 + 0xBB67_AE85) & _WORD
    return c0, c1, c2, c3


@dataclass(frozen=True, slots=True)
class DrawKey:
    """What a proposal's draw is keyed by. ``seed`` is signed or unsigned; ``resets``: generations since OPEN."""

    seed: int
    position: int
    round: int
    resets: int = 0
    choice: int = 0
    domain: int = PROPOSAL

    def words(self) -> tuple[int, int, int, int]:
        """The four output words."""
        counter = (self.domain << 24, self.position, self.round, self.resets % 2**24 << 8 | self.choice)
        return philox4x32(counter, (self.seed & _WORD, self.seed >> 32 & _WORD))

    def uniform(self) -> int:
        """Return the standard's uniform number u, which has 24 bits."""
        return self.words()[0] >> 8


def drawn(ids: Iterable[int], counts: Iterable[int], uniform: int) -> int:
    """The first token, ids ascending, whose cumulative count is above ``uniform``; the counts total 2^24."""
    for token, count in zip(ids, counts, strict=True):
        uniform -= count
        if uniform < 0:
            return token
    raise ValueError("the counts total less than 2^24")

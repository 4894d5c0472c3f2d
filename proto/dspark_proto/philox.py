"""The reference implementation of how a draft token is sampled: a Philox random number, and an inverse CDF.

The conformance harness uses it to repeat a worker's draws (SPEC.md 10). It shares no code with the workers that it
tests, which use ``dspark.sampling.philox``.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

PROPOSAL: Final = 1
"""The id of the random stream (*domain*) for a drafter's draws."""

_U32_MASK: Final = 0xFFFF_FFFF


def philox4x32(counter: Sequence[int], key: Sequence[int]) -> tuple[int, int, int, int]:
    """Run Philox4x32-10, and return four output words for four counter words and two key words."""
    c0, c1, c2, c3 = counter
    k0, k1 = key
    for _ in range(10):
        product0 = 0xD251_1F53 * c0
        product2 = 0xCD9E_8D57 * c2
        c0 = (product2 >> 32) ^ c1 ^ k0
        c1 = product2 & _U32_MASK
        c2 = (product0 >> 32) ^ c3 ^ k1
        c3 = product0 & _U32_MASK
        k0 = (k0 + 0x9E37_79B9) & _U32_MASK
        k1 = (k1 + 0xBB67_AE85) & _U32_MASK
    return c0, c1, c2, c3


@dataclass(frozen=True, slots=True)
class DrawKey:
    """The inputs that determine the random number of one draft token."""

    seed: int  # 64 bits, signed or unsigned
    position: int
    round: int  # the request's round of drafting
    resets: int = 0  # the number of the slot's generations since OPEN
    choice: int = 0  # the index among the request's n completions
    domain: int = PROPOSAL

    def words(self) -> tuple[int, int, int, int]:
        """Return Philox's four output words. The seed is its key, and the other fields are packed into its counter."""
        counter = (self.domain << 24, self.position, self.round, self.resets % 2**24 << 8 | self.choice)
        return philox4x32(counter, (self.seed & _U32_MASK, self.seed >> 32 & _U32_MASK))

    def uniform(self) -> int:
        """Return a uniform 24-bit integer: the top bits of the first word."""
        return self.words()[0] >> 8


def drawn(ids: Iterable[int], counts: Iterable[int], uniform: int) -> int:
    """Return the first of the ascending ``ids`` whose cumulative count exceeds ``uniform``. The counts total 2^24."""
    for token, count in zip(ids, counts, strict=True):
        uniform -= count
        if uniform < 0:
            return token
    raise ValueError("the counts total less than 2^24")

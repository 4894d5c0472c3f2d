"""Counter-based random numbers (Philox), which the server and the drafter compute identically.

Every random number of a request is a pure function of its seed, its use (`Domain`), the token position and the other
fields of `Keys`. So the server can repeat a worker's draws. A retry gets the same number, and two different uses never
share a number.

Invariants:

- The fields are packed without hashing, so distinct keys have distinct Philox inputs.
- The round is part of the key. Otherwise a position that is drafted again would get the same numbers, which would bias
  any decision that has seen the earlier drafts.
- The one exception is ``Keys.for_position_noise``. It uses round 0, which no real round has.
- No slot, batch index or clock enters a key, so batching cannot change a sample.
- The worker's rank 0 draws the ``PROPOSAL`` domain, and the server draws all others.

``numpy.random`` is not used, because its Philox is the 4x64 variant and increments the counter before its first output.

Source: Salmon et al., "Parallel random numbers: as easy as 1, 2, 3" (SC 2011); known answers from Random123.
"""

from dataclasses import dataclass
from enum import IntEnum

from dspark.native import kernels

_WORD_MASK = 0xFFFFFFFF
_MULTIPLIER_0 = 0xD2511F53
_MULTIPLIER_1 = 0xCD9E8D57
_WEYL_0 = 0x9E3779B9
_WEYL_1 = 0xBB67AE85
_ROUNDS = 10


class Domain(IntEnum):
    """What a random number is used for. 0 is illegal, so that a zeroed key cannot pass for a real one."""

    PROPOSAL = 1
    ACCEPTANCE = 2
    CORRECTION = 3
    BONUS = 4
    TARGET_ONLY = 5
    TEST = 6


POSITION_NOISE_ROUND = 0
"""The round field in ``Keys.for_position_noise``. A request's real rounds start at 1."""


class KeyRangeError(ValueError):
    """A key field is no Python int or does not fit its bits; packing it anyway could make keys collide."""


def block(c0: int, c1: int, c2: int, c3: int, k0: int, k1: int) -> tuple[int, int, int, int]:
    """Return the four output words of Philox4x32-10 for the counter c0..c3 and the key k0, k1. All have 32 bits."""
    for _ in range(_ROUNDS):
        low_product = _MULTIPLIER_0 * c0
        high_product = _MULTIPLIER_1 * c2
        c0 = (high_product >> 32) ^ c1 ^ k0
        c1 = high_product & _WORD_MASK
        c2 = (low_product >> 32) ^ c3 ^ k1
        c3 = low_product & _WORD_MASK
        k0 = (k0 + _WEYL_0) & _WORD_MASK
        k1 = (k1 + _WEYL_1) & _WORD_MASK
    return c0, c1, c2, c3


def upper24(words: tuple[int, int, int, int]) -> int:
    return words[0] >> 8


def _check_key_field(name: str, value: int, low: int, high: int) -> None:
    # A numpy integer would wrap inside the 32 x 32 bit products.
    if not isinstance(value, int):
        raise KeyRangeError(f"{name} is a {type(value).__name__}; pass int({name})")
    if not low <= value <= high:
        raise KeyRangeError(f"{name}={value} is outside [{low}, {high}]; the key layout has no room for it")


@dataclass(frozen=True, slots=True)
class Keys:
    """The random numbers of one request in one round.

    Fields:
        seed: signed 64-bit request seed. An unseeded request takes ``secrets.randbits(64) - 2**63``.
        generation: 24 bits; rises whenever the request's draft state is reset, so no number is reused.
        round: 32 bits; the verification round of the request.
        choice: 8 bits; index of the completion when one request asks for several (``n > 1``).

    Counter layout: c0 = domain(8) | draw(24), c1 = absolute position of the predicted token, c2 = round,
    c3 = generation(24) | choice(8); key words = low and high half of the seed.

    Raises:
        KeyRangeError: a field is no Python int or does not fit.
    """

    seed: int
    generation: int
    round: int
    choice: int = 0

    def __post_init__(self) -> None:
        _check_key_field("seed", self.seed, -(1 << 63), (1 << 63) - 1)
        _check_key_field("generation", self.generation, 0, (1 << 24) - 1)
        _check_key_field("round", self.round, 0, (1 << 32) - 1)
        _check_key_field("choice", self.choice, 0, (1 << 8) - 1)

    @classmethod
    def for_position_noise(cls, seed: int, choice: int = 0) -> Keys:
        """Return keys whose numbers depend only on seed, choice and position, for the ``match`` mode.

        That mode accepts a draft only if it equals the target's own sample, so no number is used for a second decision
        (see ``verify.verify_match``). In any other mode these keys would cause a bias.
        """
        return cls(seed, generation=0, round=POSITION_NOISE_ROUND, choice=choice)

    def words(self, domain: Domain, position: int, draw: int = 0) -> tuple[int, int, int, int]:
        """Return the four output words for one use. ``position`` is that of the token being predicted."""
        return block(*self.inputs(domain, position, draw))

    def inputs(self, domain: Domain, position: int, draw: int = 0) -> tuple[int, int, int, int, int, int]:
        """Return the four counter words and two key words. ``draw`` tells apart several numbers of the same use."""
        _check_key_field("domain", domain, 1, 255)
        _check_key_field("position", position, 0, (1 << 32) - 1)
        _check_key_field("draw", draw, 0, (1 << 24) - 1)
        return (
            (domain << 24) | draw,
            position,
            self.round,
            (self.generation << 8) | self.choice,
            self.seed & _WORD_MASK,
            (self.seed >> 32) & _WORD_MASK,
        )

    def draw24(self, domain: Domain, position: int, draw: int = 0) -> int:
        """Return a uniform integer in [0, 2**24), for drawing a draft."""
        return self._compute_uint64(domain, position, draw) >> 40

    def draw64(self, domain: Domain, position: int, draw: int = 0) -> int:
        """Return a uniform integer in [0, 2**64), for a decision of the verifier. Word 0 is its high half."""
        return self._compute_uint64(domain, position, draw)

    def _compute_uint64(self, domain: Domain, position: int, draw: int) -> int:
        inputs = self.inputs(domain, position, draw)
        if (number := kernels.philox(inputs)) is not None:
            return number
        high, low, _, _ = block(*inputs)
        return (high << 32) | low

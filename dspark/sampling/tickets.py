"""Rejection sampling in exact integer arithmetic: the acceptance test, the residual, and drawing a token.

The target's distribution p becomes integers a_v, called *tickets*, that sum to `TOTAL` (2**60) over the V tokens. The
draft distribution q arrives as integer *counts* c_v that sum to `MASS` (2**24). A *coin* U is a uniform 64-bit integer
from the caller. No decision then involves a float, so ranks and machines cannot disagree.

Invariants:

- a_v >= 0, their sum is ``TOTAL``, and a_v = 0 for every token that truncation or a ban has removed. The total
  variation distance to the FP64 softmax is at most V / TOTAL.
- Acceptance is the strict test ``U * c * K < a * 2**64``, K = TOTAL / MASS. ``<=`` would emit removed tokens.
- The residual covers the whole vocabulary, also the tokens that q does not list. Its total is checked exactly.
- A token of mass zero cannot be picked.

``verify`` combines these steps into the verification of a request's drafts.

Sources: Leviathan et al. 2211.17192 and Chen et al. 2302.01318 for the rule.
"""

import math

import numpy as np
from msgspec import Struct

from dspark.native import kernels
from dspark.sampling.apportionment import softmax64
from dspark.sampling.row import MASS, Float64s, Int64s, ProposalRow

TOTAL = 1 << 60

# FP64 normalisation is off by about 2**-52 of the total; 2**-36 leaves room for summation order.
_RELATIVE_SLACK_BITS = 36
_MAX_NUMPY_LENGTH = 512  # up to this length, a cumulative sum in numpy is used instead of the C kernel


class TicketError(ValueError):
    """A target row or a mass vector that cannot be a distribution."""


class ResidualIdentityError(RuntimeError):
    """The mass of p above q differs from the mass of q above p, so one of their totals is wrong. This is fatal."""


class TicketGrid(Struct, frozen=True):
    """The resolution of the arithmetic: q's counts sum to `mass`, p's tickets to `total`, and a coin is below `coin`.

    Serving uses only ``STANDARD``. Tests use small grids, to enumerate all outcomes of this code.
    """

    mass: int
    total: int
    coin: int

    def __post_init__(self) -> None:
        if self.total % self.mass:
            raise ValueError(f"total {self.total} must be a multiple of mass {self.mass}")

    @property
    def scale(self) -> int:
        """K, the number of tickets that equal one count."""
        return self.total // self.mass


STANDARD = TicketGrid(mass=MASS, total=TOTAL, coin=1 << 64)


def target_tickets(logits: Float64s, total: int = TOTAL) -> Int64s:
    """Return the tickets int64[V] of processed FP64 logits[V], in which ``-inf`` marks a removed token.

    Removed tokens take no part in any sum, so the result does not depend on how many there are.
    Raises TicketError for NaN, +inf, or no finite logit.
    """
    if logits.size == 0 or not math.isfinite(float(logits.max())):
        raise TicketError("target logits hold NaN or +inf, or remove every token")
    if logits.min() > -np.inf:
        return tickets_from_weights(softmax64(logits), total)
    survivors = np.flatnonzero(logits > -np.inf)
    tickets = np.zeros(logits.size, dtype=np.int64)
    tickets[survivors] = tickets_from_weights(softmax64(logits[survivors]), total)
    return tickets


def tickets_from_weights(weights: Float64s, total: int = TOTAL) -> Int64s:
    """Round normalised FP64 weights down to tickets int64[V], and give the leftover to the first largest weight.

    The leftover is often negative after top-k or a mask: at 2**60, the normalisation's rounding error is hundreds of
    tickets, and few fractional parts offset it. The largest weight gets total / V or more, so it stays positive.

    Raises:
        TicketError: |leftover| > V + total * 2**-36, or a weight that is NaN, infinite or negative.
    """
    tickets = _floors(weights, total)
    leftover = total - int(tickets.sum())
    if abs(leftover) > weights.size + (total >> _RELATIVE_SLACK_BITS):
        raise TicketError(f"target weights leave {leftover} of {total} tickets; normalise them in FP64")
    tickets[weights.argmax()] += leftover
    return tickets


def _floors(weights: Float64s, total: int) -> Int64s:
    # The bound on the maximum also catches NaN, and keeps the conversion inside int64.
    if weights.size == 0 or not (weights.min() >= 0 and weights.max() <= 2):
        raise TicketError("target weights must be finite, nonnegative and normalised")
    tickets = np.empty(weights.size, dtype=np.int64)
    np.multiply(weights, float(total), out=tickets, casting="unsafe", dtype=np.float64)
    return tickets


def one_hot_tickets(vocab: int, token: int) -> Int64s:
    """Return the tickets int64[vocab] of temperature 0, with the whole total on one token."""
    tickets = np.zeros(vocab, dtype=np.int64)
    tickets[token] = TOTAL
    return tickets


def accepts(u64: int, count: int, ticket: int, grid: TicketGrid = STANDARD) -> bool:
    """Return whether the coin accepts a draft with ``count`` of q and ``ticket`` of p, with probability min(1, p/q).

    The values become Python ints, because the products need about 124 bits and numpy scalars would silently wrap.
    """
    return int(u64) * int(count) * grid.scale < int(ticket) * grid.coin


def residual(tickets: Int64s, row: ProposalRow, grid: TicketGrid = STANDARD) -> Int64s:
    """Return the residual masses: max(a_v - K c_v, 0) for every token of the vocabulary, int64[V].

    Raises:
        ResidualIdentityError: the masses of p above q and of q above p differ.
    """
    masses = tickets.copy()
    surplus = tickets[row.ids] - row.counts * grid.scale
    masses[row.ids] = np.maximum(surplus, 0)
    p_excess = int(masses.sum())
    q_excess = -int(np.minimum(surplus, 0).sum())
    if p_excess != q_excess:
        raise ResidualIdentityError(f"p exceeds q by {p_excess} tickets but q exceeds p by {q_excess}")
    return masses


def pick(masses: Int64s, u64: int, grid: TicketGrid = STANDARD) -> int:
    """Draw a token in proportion to ``masses``: the first id whose cumulative mass exceeds U * total >> 64.

    A strictly-greater search never reaches a token of mass zero; a probability is off by less than 2**-64.

    Raises:
        TicketError: the masses sum to zero, which no rejection can produce in exact arithmetic.
    """
    total = kernels.total(masses)
    if total <= 0:
        raise TicketError("nothing to pick from: the masses sum to zero")
    return first_above(masses, int(u64) * total // grid.coin)


def first_above(masses: Int64s, bound: int) -> int:
    """Return the first id whose cumulative mass is above ``bound``. A long row is scanned in C, which stops early."""
    native_index = kernels.draw(masses, bound) if masses.size > _MAX_NUMPY_LENGTH else None
    return int(masses.cumsum().searchsorted(bound, side="right")) if native_index is None else native_index

"""Defines `ProposalRow`, the draft distribution q at one position, and the reasons for which a row is refused.

Its probabilities are integer *counts* that sum to `MASS`. The drafter draws from these counts, sends them to the
server, and the server verifies with them, so both use exactly the same q. A row may list the top k tokens (see
``dyadic``) or the whole vocabulary (see ``dense``). Those two modules build and validate rows.

Invariants:
- A row has at least one entry. Its ids are the target's token ids, strictly ascending, and each count is at least 1.
- ``q = count / MASS`` is exact in FP32, and so is every partial sum.

Source: proto/SPEC.md, "q, p and lanes".
"""

from bisect import bisect_left
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from numpy.typing import NDArray

Float32s = NDArray[np.float32]
Float64s = NDArray[np.float64]
Int32s = NDArray[np.int32]
Int64s = NDArray[np.int64]
Mask = NDArray[np.bool_]

MASS = 1 << 24


class RowFault(StrEnum):
    """Why a row was refused. The first group arises when a worker builds a row, the second when the server reads it."""

    NOT_FINITE = "not_finite"
    NEGATIVE = "negative"
    ZERO_MASS = "zero_mass"
    LEFTOVER = "leftover"
    TEMPERATURE = "temperature"
    SUPPORT = "support"

    SHAPE = "shape"
    ENTRIES = "entries"
    NEGATIVE_ZERO = "negative_zero"
    SUBNORMAL = "subnormal"
    OVER_ONE = "over_one"
    NOT_DYADIC = "not_dyadic"
    PADDING = "padding"
    ZERO_COUNT = "zero_count"
    WRONG_SUM = "wrong_sum"
    ID_RANGE = "id_range"
    ID_ORDER = "id_order"
    ZERO_AT_TOKEN = "zero_at_token"


class RowError(ValueError):
    """A refused row: ``code`` says why, ``where`` names the field, row and entry."""

    def __init__(self, code: RowFault, where: str) -> None:
        super().__init__(f"{code}: {where}")
        self.code = code
        self.where = where


@dataclass(frozen=True, slots=True, eq=False)
class ProposalRow:
    """One proposal distribution: ``ids`` int32[n] ascending, ``counts`` int64[n] >= 1 with sum ``MASS``.

    Only ``dyadic`` and ``dense`` create rows. The arrays are read-only, because a q that changed after the draw would
    bias the output.
    """

    ids: Int32s
    counts: Int64s

    def __post_init__(self) -> None:
        self.ids.setflags(write=False)
        self.counts.setflags(write=False)

    def __len__(self) -> int:
        return self.ids.size

    def count(self, token: int) -> int:
        """Return the count of a target token id, or 0 if the row does not list it."""
        index = bisect_left(self.ids.data, token)  # `searchsorted` would first widen all ids
        if index < self.ids.size and self.ids.item(index) == token:
            return self.counts.item(index)
        return 0


def refuse_where(bad: Mask, fault: RowFault, field: str) -> None:
    """Raise RowError for the first index, in row order, at which ``bad`` is true. ``field`` names the array."""
    if bad.any():
        first_index = np.argwhere(bad)[0].tolist()
        raise RowError(fault, f"{field}{first_index}")

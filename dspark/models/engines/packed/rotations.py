"""The rotary tables of the compiled pass. Those of a long context take gigabytes, so they are filled as texts grow."""

from __future__ import annotations

import numpy as np

from dspark.models import rotary
from dspark.models.config import RopeScaling
from dspark.native.step_library import padded
from dspark.system import Memory, commit, sparse_memory

_AT_ONCE = 256
"""Positions: a few milliseconds of a round."""


class Rotations:
    """It owns the memory that the layers point to."""

    def __init__(self) -> None:
        self._tables: list[tuple[Memory, np.ndarray, int, float, RopeScaling | None]] = []
        self._filled = 0

    def add(self, width: int, theta: float, scaling: RopeScaling | None, positions: int) -> tuple[int, int, int]:
        """A layer's `cosine`, `sine` and `rotated`."""
        memory = sparse_memory(8 * positions * padded(width))
        table = np.frombuffer(memory, np.float32).reshape(2, positions, -1, 2)
        self._tables.append((memory, table, width, theta, scaling))
        return table[0].ctypes.data, table[1].ctypes.data, padded(width)

    def reach(self, end: int) -> None:
        """A pass may have the positions before this one. What fills the last block is turned by no angle."""
        while (first := self._filled) < end:
            for memory, table, width, theta, scaling in self._tables:
                cosines, sines = table[:, first : first + _AT_ONCE]
                for part in (cosines, sines):
                    commit(memory, part.ctypes.data - table.ctypes.data, part.nbytes)
                cosine, sine = rotary.tables(width, theta, first + len(sines), scaling, first)
                cosines[:, : width // 2] = cosine[:, :, None]
                cosines[:, width // 2 :] = 1
                sines[:, : width // 2] = np.stack([-sine, sine], axis=2)
            self._filled += _AT_ONCE

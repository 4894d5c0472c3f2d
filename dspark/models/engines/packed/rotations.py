"""The RoPE tables of the packed (CPU) engine. For a long context they take gigabytes, so they are filled on demand."""

from typing import NamedTuple

import numpy as np

from dspark.models import rotary
from dspark.models.config import RopeScaling
from dspark.native.step_library import padded
from dspark.system import Memory, commit, sparse_memory

_POSITIONS_PER_FILL = 256
"""The number of positions that are computed at a time, which takes a few milliseconds."""


class _RopeTable(NamedTuple):
    memory: Memory
    values: np.ndarray
    """A view of `memory`, as [cosine or sine, position, frequency, element of the rotated pair]."""
    rotary_dim: int
    theta: float
    scaling: RopeScaling | None


class PackedRopeTables:
    """The RoPE tables of a network. This object owns the memory that the layers point to."""

    def __init__(self) -> None:
        self._tables: list[_RopeTable] = []
        self._filled_positions = 0

    def add(self, rotary_dim: int, theta: float, scaling: RopeScaling | None, positions: int) -> tuple[int, int, int]:
        """Reserve a table, and return the values for a layer's fields `cosine`, `sine` and `rotary_dim`."""
        memory = sparse_memory(2 * 4 * positions * padded(rotary_dim))  # cosines and sines, in fp32
        table = np.frombuffer(memory, np.float32).reshape(2, positions, -1, 2)
        self._tables.append(_RopeTable(memory, table, rotary_dim, theta, scaling))
        return table[0].ctypes.data, table[1].ctypes.data, padded(rotary_dim)

    def fill_to(self, end: int) -> None:
        """Fill the tables for all positions before `end`. Padding beyond `rotary_dim` gets an angle of zero."""
        while (start := self._filled_positions) < end:
            for memory, table, rotary_dim, theta, scaling in self._tables:
                cosines, sines = table[:, start : start + _POSITIONS_PER_FILL]
                for part in (cosines, sines):
                    commit(memory, part.ctypes.data - table.ctypes.data, part.nbytes)
                cosine, sine = rotary.tables(rotary_dim, theta, start + len(sines), scaling, start)
                cosines[:, : rotary_dim // 2] = cosine[:, :, None]
                cosines[:, rotary_dim // 2 :] = 1
                sines[:, : rotary_dim // 2] = np.stack([-sine, sine], axis=2)
            self._filled_positions += _POSITIONS_PER_FILL

    def frequencies(self, cosine_address: int | None, head_dim: int) -> np.ndarray:
        """Return the RoPE frequency of each pair of a head, or 0 if it is not rotated. The address selects a table."""
        angles = np.zeros(head_dim // 2)
        for _, table, rotary_dim, theta, scaling in self._tables:
            if table.ctypes.data == cosine_address:
                angles[: rotary_dim // 2] = rotary.scaled_frequencies(rotary_dim, theta, scaling)
        return angles

    def gather(self, positions: np.ndarray) -> np.ndarray:
        """Return rows of the first table in which each frequency has its own position, as M-RoPE needs.

        `positions` has the shape [rows, frequencies], and the table must be filled that far. The result has the
        cosines and then the sines, in the layout of the table.
        """
        table = self._tables[0].values
        return np.ascontiguousarray(table[:, positions, np.arange(table.shape[2])])

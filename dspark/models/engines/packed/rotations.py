"""The rotary tables of the compiled pass. Those of a long context take gigabytes, so they are filled as texts grow."""

import numpy as np

from dspark.models import rotary
from dspark.models.config import RopeScaling
from dspark.native.step_library import padded
from dspark.system import Memory, commit, sparse_memory

_POSITIONS_PER_FILL = 256
"""The number of positions that are computed at a time, which takes a few milliseconds of a round."""


class PackedRopeTables:
    """The RoPE tables of a network. This object owns the memory that the layers point to."""

    def __init__(self) -> None:
        self._tables: list[tuple[Memory, np.ndarray, int, float, RopeScaling | None]] = []
        self._filled = 0

    def add(self, width: int, theta: float, scaling: RopeScaling | None, positions: int) -> tuple[int, int, int]:
        """Reserve a table, and return the values for a layer's fields `cosine`, `sine` and `rotated`."""
        memory = sparse_memory(8 * positions * padded(width))
        table = np.frombuffer(memory, np.float32).reshape(2, positions, -1, 2)
        self._tables.append((memory, table, width, theta, scaling))
        return table[0].ctypes.data, table[1].ctypes.data, padded(width)

    def fill_to(self, end: int) -> None:
        """Fill the tables for all positions before `end`. The padding of the last block gets an angle of zero."""
        while (first := self._filled) < end:
            for memory, table, width, theta, scaling in self._tables:
                cosines, sines = table[:, first : first + _POSITIONS_PER_FILL]
                for part in (cosines, sines):
                    commit(memory, part.ctypes.data - table.ctypes.data, part.nbytes)
                cosine, sine = rotary.tables(width, theta, first + len(sines), scaling, first)
                cosines[:, : width // 2] = cosine[:, :, None]
                cosines[:, width // 2 :] = 1
                sines[:, : width // 2] = np.stack([-sine, sine], axis=2)
            self._filled += _POSITIONS_PER_FILL

    def frequencies(self, cosine_address: int | None, head_dim: int) -> np.ndarray:
        """Return the angle per position of each pair of a head, given its layer's `cosine`. Without RoPE, it is 0."""
        angles = np.zeros(head_dim // 2)
        for _, table, width, theta, scaling in self._tables:
            if table.ctypes.data == cosine_address:
                angles[: width // 2] = rotary.scaled_frequencies(width, theta, scaling)
        return angles

    def gather(self, positions: np.ndarray) -> np.ndarray:
        """Return rows of the first table in which each frequency has its own position, as M-RoPE needs.

        `positions` has the shape [rows, frequencies], and the table must be filled that far. The result has the
        cosines and then the sines, in the layout of the table.
        """
        table = self._tables[0][1]
        return np.ascontiguousarray(table[:, positions, np.arange(table.shape[2])])

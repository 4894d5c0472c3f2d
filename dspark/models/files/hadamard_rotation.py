"""The Hadamard rotation that is folded into a matrix, as in QuaRot. `hadamard.py` reads it from a GGUF.

A row w of a rotated matrix is stored as H(s * w). H is the normalised Walsh-Hadamard transform of consecutive blocks,
and s has a sign for each column. Whoever uses such a matrix must either rotate its input in the same way, as dspark's
CPU kernels do, or restore its rows.
"""

from functools import cache

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray


class HadamardRotation(Struct, frozen=True, eq=False):
    block_size: int
    signs: NDArray[np.float32]
    groups_value_heads: bool = False
    """Whether this output projection of a Gated DeltaNet reads the value heads of each key head side by side.

    All other tensors of a GGUF have them tiled: first one value head of every key head, and then the next.
    """

    def restore(self, rows: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return s * H(z) for each stored row z, which undoes the rotation."""
        # H is the Kronecker product of two smaller transforms, which take far fewer operations.
        inner_size = 1 << (self.block_size.bit_length() // 2)
        outer_size = self.block_size // inner_size
        blocks = rows.reshape(-1, inner_size) @ _make_transform(inner_size)
        blocks = _make_transform(outer_size) @ blocks.reshape(-1, outer_size, inner_size)
        restored: NDArray[np.float32] = blocks.reshape(rows.shape) * self.signs
        return restored


@cache
def _make_transform(size: int) -> NDArray[np.float32]:
    """Return the matrix of H, which is its own inverse."""
    matrix = np.ones((1, 1), np.float32)
    while len(matrix) < size:
        matrix = np.block([[matrix, matrix], [matrix, -matrix]])
    normalized: NDArray[np.float32] = matrix / np.float32(size**0.5)
    return normalized

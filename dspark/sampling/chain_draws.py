"""The rows and draws of a whole chain of drafts, in one call of `native/chain.c`."""

import ctypes
from collections.abc import Sequence
from struct import pack

import numpy as np

from dspark import native
from dspark.native.kernels import address_of, widest_sparse_row
from dspark.sampling.dyadic import Int32s, PaddedRows


class ChainDraws:
    """Samples chains of up to `deepest` drafts. `draft_ids` is the target's id of each logit. Not thread-safe."""

    def __init__(self, draft_ids: Int32s, deepest: int) -> None:
        size = len(draft_ids)
        self._deepest = deepest
        self._widest = widest_sparse_row(size)
        self._ids = np.array(draft_ids, np.int32)
        self._scratch = np.empty((3, size), np.uint64)
        self._numbers = [(ctypes.c_int64 * (deepest + 1))() for _ in range(3)]
        addresses = address_of(self._ids), address_of(self._scratch), *map(ctypes.addressof, self._numbers)
        self._sampler = pack("5Pq", *addresses, size)

    def draw(
        self, draft_source: int, anchor: int, shape: tuple[int, int], temperature: float, inputs: Sequence[int]
    ) -> tuple[list[int], PaddedRows, list[int]] | None:
        """Return a chain's tokens, rows and confidences, or None for dense or very wide rows, or a NaN prediction.

        `draft_source` points to a `DraftSource`, `shape` is (depth, support), and `inputs` are the `Keys.inputs` of the
        first draft.
        """
        library = native.choice().library
        depth, support = shape
        chain, entries, confidences = self._numbers
        if library is None or not (0 < support <= self._widest and depth <= self._deepest and temperature > 0):
            return None
        # Fresh memory: the rows of all requests are held until their replies are written.
        ids = np.empty(shape, np.int32)
        counts = np.empty(shape, np.int64)
        chain[0] = anchor
        refused = library.dspark_chain(
            self._sampler,
            draft_source,
            depth,
            temperature,
            support,
            pack("6I", *inputs),
            address_of(ids),
            address_of(counts),
        )
        if refused:
            return None
        return chain[1 : depth + 1], PaddedRows(ids, counts, entries[:depth]), confidences[:depth]

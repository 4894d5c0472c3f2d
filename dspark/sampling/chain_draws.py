"""Samples all drafts of one request's round (a *chain*) in a single call of `native/chain.c`.

For each draft, the C code gets the drafter's logits, rounds their top k to a draft distribution (a *row*), and draws.
"""

import ctypes
from collections.abc import Sequence
from struct import pack

import numpy as np

from dspark import native
from dspark.native.kernels import address_of, widest_sparse_row
from dspark.sampling.dyadic import PaddedRows
from dspark.sampling.row import Int32s


class ChainDraws:
    """Samples chains of up to `max_depth` drafts. `draft_ids` has each logit's id in the target. Not thread-safe."""

    def __init__(self, draft_ids: Int32s, max_depth: int) -> None:
        draft_vocab = len(draft_ids)
        self._max_depth = max_depth
        self._max_support = widest_sparse_row(draft_vocab)
        self._ids = np.array(draft_ids, np.int32)
        self._scratch = np.empty((3, draft_vocab), np.uint64)
        self._outputs = [(ctypes.c_int64 * (max_depth + 1))() for _ in range(3)]  # tokens, row lengths, confidences
        addresses = address_of(self._ids), address_of(self._scratch), *map(ctypes.addressof, self._outputs)
        self._sampler_struct = pack("5Pq", *addresses, draft_vocab)

    def draw(
        self, draft_source: int, anchor: int, shape: tuple[int, int], temperature: float, inputs: Sequence[int]
    ) -> tuple[list[int], PaddedRows, list[int]] | None:
        """Return a chain's tokens, rows and confidences. Return None for dense or very wide rows, or any NaN.

        `draft_source` is the address of the C `DraftSource` for the logits. `anchor` is the last committed token.
        `shape` is (number of drafts, tokens per row), and `inputs` are the `Keys.inputs` of the first draft.
        """
        library = native.choice().library
        depth, support = shape
        chain, entries, confidences = self._outputs  # `chain` is the anchor, and then the drafts
        if library is None or not (0 < support <= self._max_support and depth <= self._max_depth and temperature > 0):
            return None
        # These arrays cannot be reused, because the rows of all requests are held until their replies are written.
        ids = np.empty(shape, np.int32)
        counts = np.empty(shape, np.int64)
        chain[0] = anchor
        refused = library.dspark_chain(
            self._sampler_struct,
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

"""Presents a DSpark drafter on the packed (CPU) engine to the drafting loop in `native/chain.c`.

The C structure points at the drafter's Markov head, confidence head and n-gram index, and at one request's inputs.
"""

import ctypes
from array import array

import numpy as np

from dspark import native
from dspark.drafters.blocks.packed_drafter import NativeHeads, PackedDrafter
from dspark.drafters.blocks.phrases import MARGINS, PhraseIndex
from dspark.native.kernels import NativeDraftSource, address_of


class _Native(ctypes.Structure):
    """Mirrors `BlockDraftSource` in chain.c, which documents the fields."""

    _fields_ = (
        ("source", NativeDraftSource),
        ("heads", NativeHeads),
        *((name, ctypes.c_void_p) for name in ("phrases", "phrase_confidence_logit", "base_logits", "hidden", "text")),
        *((name, ctypes.c_int64) for name in ("text_length", "is_sampled")),
        ("margin", ctypes.c_double),
    )


class BlockDraftSource:
    """Owns the C structure of the same name. The network must have `native_heads`."""

    def __init__(self, network: PackedDrafter, phrases: PhraseIndex) -> None:
        library = native.choice().library
        assert library is not None  # A `PhraseIndex` exists only with the library.
        self._keep_alive = network, phrases
        predict = ctypes.cast(library.dspark_block_predict, ctypes.c_void_p)
        self._native = _Native(NativeDraftSource(predict), heads=network.native_heads)
        self._native.phrases, self._native.phrase_confidence_logit = phrases.addresses()

    def bind(self, block: tuple[np.ndarray, np.ndarray], text: array[int], end: int, *, nearly_greedy: bool) -> int:
        """Point the structure at a request's pass outputs (`block`) and text up to `end`. Return its address."""
        base_logits, hidden = block
        draft_source = self._native
        draft_source.base_logits = address_of(base_logits)
        draft_source.hidden = address_of(hidden)
        draft_source.text, token_count = text.buffer_info()
        draft_source.text_length = min(token_count, end)
        draft_source.is_sampled = not nearly_greedy
        draft_source.margin = MARGINS[not nearly_greedy]
        return ctypes.addressof(draft_source)

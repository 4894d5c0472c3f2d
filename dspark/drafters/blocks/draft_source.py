"""The heads of a packed drafter and its phrases, joined for `native/chain.c`."""

from __future__ import annotations

import ctypes
from array import array

import numpy as np

from dspark import native
from dspark.drafters.blocks.packed_drafter import NativeHeads, PackedDrafter
from dspark.drafters.blocks.phrases import MARGINS, PhraseIndex
from dspark.native.kernels import address_of


class _Native(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("look", "logits")),
        ("confidence_logit", ctypes.c_double),
        ("heads", NativeHeads),
        *((name, ctypes.c_void_p) for name in ("phrases", "phrase_confidence_logit", "base", "hidden", "text")),
        *((name, ctypes.c_int64) for name in ("length", "sampled")),
        ("margin", ctypes.c_double),
    )


class BlockDraftSource:
    """The structure of this name in C. The network must have `native_heads`."""

    def __init__(self, network: PackedDrafter, phrases: PhraseIndex) -> None:
        library = native.choice().library
        assert library is not None  # phrases need it too
        self._kept = network, phrases
        self._native = _Native(ctypes.cast(library.dspark_block_outlook, ctypes.c_void_p), heads=network.native_heads)
        self._native.phrases, self._native.phrase_confidence_logit = phrases.addresses()

    def of(self, block: tuple[np.ndarray, np.ndarray], text: array[int], end: int, *, nearly_greedy: bool) -> int:
        """Point it at one of the network's `blocks`, and at the text before `end`. Returns its address."""
        draft_source = self._native
        draft_source.base = address_of(block[0])
        draft_source.hidden = address_of(block[1])
        draft_source.text, known = text.buffer_info()
        draft_source.length = min(known, end)
        draft_source.sampled = not nearly_greedy
        draft_source.margin = MARGINS[not nearly_greedy]
        return ctypes.addressof(draft_source)

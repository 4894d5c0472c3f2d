"""Which tokens an MTP head computes logits for. All 248,320 of Qwen3.5 would cost five times what its layer does.

A BPE vocabulary lists its tokens by frequency, language by language, and its control tokens last. So a request gets the
first ids, the last ones, and each page of neighbouring ids that its own recent text has used. A Chinese text thus gets
the pages of Chinese, with the words that it has not said yet.

The list depends on the request's committed text alone: neither on other requests, nor on what a round draws.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

USUAL = 32_768
"""The first ids that every request has, in a vocabulary of more than twice as many."""
RECENT = 512
"""Tokens of a text whose pages count."""
_MOST_PAGES = 256
_SMALLEST_PAGE = 32


class Shortlist(NamedTuple):
    """pages: which of them it has. runs, ids: its tokens, ascending."""

    pages: NDArray[np.bool_]
    runs: list[range]
    ids: NDArray[np.int32]


class Shortlists:
    """first: how many of the first ids all lists have; 0 for the whole vocabulary, None for `USUAL`."""

    def __init__(self, vocab_size: int, first: int | None) -> None:
        self._vocab_size = vocab_size
        self._page = max(_SMALLEST_PAGE, 1 << ((vocab_size - 1) // _MOST_PAGES).bit_length())
        if first is None:
            first = USUAL if vocab_size > 2 * USUAL else 0
        starts = np.arange(0, vocab_size, self._page)
        self._ids = np.arange(vocab_size, dtype=np.int32)
        self.least = self._made((starts < (first or vocab_size)) | (starts > vocab_size - 2 * self._page))

    def after(self, recent: Sequence[int], last: Shortlist) -> Shortlist:
        """For what follows these tokens; `last` itself where nothing has changed."""
        pages = self.least.pages.copy()
        pages[np.array(recent) // self._page] = True
        return last if np.array_equal(pages, last.pages) else self._made(pages)

    def union(self, lists: list[Shortlist]) -> Shortlist:
        pages = np.logical_or.reduce([one.pages for one in lists])
        return next((one for one in lists if np.array_equal(one.pages, pages)), None) or self._made(pages)

    def columns(self, own: Shortlist, among: Shortlist) -> NDArray[np.bool_] | slice:
        """Where the tokens of a list stand in one that has them all."""
        if len(own.ids) == len(among.ids):
            return slice(None)
        return own.pages[among.pages].repeat(self._page)[: len(among.ids)]

    def _made(self, pages: NDArray[np.bool_]) -> Shortlist:
        edges = np.flatnonzero(np.diff(pages, prepend=False, append=False)) * self._page
        runs = [range(start, min(stop, self._vocab_size)) for start, stop in edges.reshape(-1, 2).tolist()]
        return Shortlist(pages, runs, np.concatenate([self._ids[run.start : run.stop] for run in runs]))

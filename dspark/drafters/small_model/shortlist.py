"""Chooses the subset of the vocabulary for which an MTP head or a draft model computes logits.

The LM head for all 248,320 tokens of Qwen3.5 would cost five times as much as the MTP head's layer. It is a
quarter of Qwen3-0.6B, and two thirds of Gemma 3 270M.

A BPE vocabulary lists its tokens by frequency, language by language, and its control tokens last. So a request gets the
first ids, the last ones, and each page of neighbouring ids that its own recent text has used. A Chinese text thus gets
the pages of Chinese, with the words that it has not said yet.

The list depends on the request's committed text alone: neither on other requests, nor on what a round draws.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark.models.segments import Logits

USUAL = 32_768
"""The default number of leading ids in every shortlist, if the vocabulary is more than twice as large."""
RECENT = 512
"""The number of a text's last tokens whose pages join its shortlist."""
FALLBACK_TOKENS = 64
FALLBACK_PAGES = 5
"""A text whose last `FALLBACK_TOKENS` need this many further pages will soon need others, as most languages do."""
_MAX_PAGES = 256
_MIN_PAGE_SIZE = 32


class Shortlist(NamedTuple):
    """A subset of the vocabulary in three forms: a mask of pages, ranges of ids, and ascending ids."""

    pages: NDArray[np.bool_]
    runs: list[range]
    ids: NDArray[np.int32]


class Shortlists:
    """Builds the shortlists of one vocabulary.

    Every list includes the `first` leading ids, where 0 means the whole vocabulary and None means `USUAL`. With
    `falls_back`, a text that those cover badly gets the whole vocabulary.
    """

    def __init__(self, vocab_size: int, first: int | None, *, falls_back: bool = False) -> None:
        self._falls_back = falls_back
        self._vocab_size = vocab_size
        self._page_size = max(_MIN_PAGE_SIZE, 1 << ((vocab_size - 1) // _MAX_PAGES).bit_length())
        if first is None:
            first = USUAL if vocab_size > 2 * USUAL else 0
        starts = np.arange(0, vocab_size, self._page_size)
        self._ids = np.arange(vocab_size, dtype=np.int32)
        self.minimal = self._from_pages((starts < (first or vocab_size)) | (starts > vocab_size - 2 * self._page_size))

    def after(self, recent: Sequence[int], last: Shortlist) -> Shortlist:
        """Return the shortlist for the token after `recent`. This is the object `last` if nothing has changed."""
        pages = self.minimal.pages.copy()
        used = np.array(recent, np.int64) // self._page_size
        pages[used[-FALLBACK_TOKENS:]] = True
        if self._falls_back and np.count_nonzero(pages != self.minimal.pages) >= FALLBACK_PAGES:
            pages[:] = True
        pages[used] = True
        return last if np.array_equal(pages, last.pages) else self._from_pages(pages)

    def union(self, lists: list[Shortlist]) -> Shortlist:
        pages = np.logical_or.reduce([one.pages for one in lists])
        return next((one for one in lists if np.array_equal(one.pages, pages)), None) or self._from_pages(pages)

    def columns(self, subset: Shortlist, superset: Shortlist) -> NDArray[np.bool_] | slice:
        """Return the index that selects the tokens of `subset` from logits that were computed for `superset`."""
        if len(subset.ids) == len(superset.ids):
            return slice(None)
        return subset.pages[superset.pages].repeat(self._page_size)[: len(superset.ids)]

    def _from_pages(self, pages: NDArray[np.bool_]) -> Shortlist:
        edges = np.flatnonzero(np.diff(pages, prepend=False, append=False)) * self._page_size
        runs = [range(start, min(stop, self._vocab_size)) for start, stop in edges.reshape(-1, 2).tolist()]
        return Shortlist(pages, runs, np.concatenate([self._ids[run.start : run.stop] for run in runs]))


class SlotShortlists:
    """Keeps each slot's shortlist. A pass computes the union of several, and each request sees only its own part.

    `restrict_logits` makes the model's later passes compute the shortlist that it is given.
    """

    def __init__(self, shortlists: Shortlists, restrict_logits: Callable[[Shortlist], None]) -> None:
        self._shortlists = shortlists
        self._restrict_logits = restrict_logits
        self._by_slot: dict[int, Shortlist] = {}
        self._computed: Shortlist | None = None
        self._computed_slots: set[int] = set()

    def of(self, slot: int) -> Shortlist:
        return self._by_slot.get(slot, self._shortlists.minimal)

    def begin_round(self, recent_by_slot: Mapping[int, Sequence[int]]) -> None:
        """Choose the shortlists of these slots from their recent tokens. They hold until a slot's next round."""
        for slot, recent in recent_by_slot.items():
            self._by_slot[slot] = self._shortlists.after(recent, self.of(slot))
        self._computed_slots.clear()
        self.prepare_pass(recent_by_slot)

    def prepare_pass(self, slots: Collection[int]) -> None:
        """Make the next pass cover these slots, which may be those of an earlier round when the worker works ahead.

        The union never shrinks within a round. Otherwise one request's passes would get shorter when another's chain
        ends.
        """
        if self._computed_slots.issuperset(slots):
            return
        union = self._shortlists.union([self.of(slot) for slot in slots])
        if union is not self._computed:
            self._restrict_logits(union)
        self._computed = union
        self._computed_slots = set(slots)

    def select(self, slot: int, logits: Logits) -> tuple[Logits, NDArray[np.int32]]:
        """Return a slot's part of one row of the last pass, and the token id of each of those logits."""
        assert self._computed is not None
        shortlist = self.of(slot)
        return logits[self._shortlists.columns(shortlist, self._computed)], shortlist.ids

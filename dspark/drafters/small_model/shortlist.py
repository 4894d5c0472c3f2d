"""Chooses the *shortlist*: the subset of the vocabulary for which an MTP head or a draft model computes logits.

The full LM head is a large part of a draft's cost. In Qwen3.5, its 248,320 tokens cost five times as much as the MTP
head's layer. It holds a quarter of the weights of Qwen3-0.6B, and two thirds of those of Gemma 3 270M.

A BPE vocabulary lists its tokens by frequency, language by language, and its control tokens last. It is divided into
*pages* of neighbouring ids. A request gets the first pages, the last ones, and each page that its last 512 tokens have
used. That suffices for English and code. Text in any other (*foreign*) language uses too many pages to add them one by
one. For such a text, a draft model takes the whole vocabulary, and an MTP head fills the narrow *gaps* between the used
pages.

The list depends only on the committed text and the models' sizes: not on time, other requests or sampled drafts.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark.models.segments import Logits

DEFAULT_LEADING_IDS = 32_768
"""The default number of leading ids in every shortlist, if the vocabulary is more than twice as large."""
RECENT_TOKENS = 512
"""The number of a text's last tokens whose pages join its shortlist."""
FALLBACK_TOKENS = 64
FALLBACK_PAGES = 5
"""A draft model falls back to the whole vocabulary if the last `FALLBACK_TOKENS` use this many additional pages."""
LANGUAGE_TOKENS = 128
"""The number of a text's last tokens that tell its language."""
_COMMON_IDS = range(256, 1024)
"""The first merges of a byte-level BPE vocabulary, which are mostly English function words and pieces of code."""
_COMMON_WEIGHT = 0.5
_MIN_FOREIGN_SCORE = 4
"""A passage is foreign if its distinct rare tokens, less `_COMMON_WEIGHT` for each common token, reach this score.

English and code have three to six common tokens for each rare token, and other languages at most one.
"""
_GAP_EVIDENCE_TOKENS = 8
"""A gap is left out only if the passage should have had this many tokens in it, assuming a break-even token rate.

This errs towards longer lists, since a text's tokens come in clusters, and a gap near break-even costs little.
"""
_PRIOR_TOKENS = 32
"""Tokens that are added to a passage's length, so that its first few words do not fill every gap."""
_MARGIN_PAGES = 8
"""The pages after a used page that always join a foreign text's list. They hold the rarer words of its language."""
_MAX_PAGES = 256
_MIN_PAGE_SIZE = 32


class Shortlist(NamedTuple):
    """A subset of the vocabulary in three forms: a mask of pages, ranges of ids, and ascending ids."""

    pages: NDArray[np.bool_]
    runs: list[range]
    ids: NDArray[np.int32]


class Shortlists:
    """Builds the shortlists of one vocabulary.

    Every list includes the first `leading_ids`, where 0 means the whole vocabulary and None the default. With
    `falls_back`, a text that these ids cover badly gets the whole vocabulary.

    With `logit_cost`, a foreign text gets the further pages that are worth their cost. `logit_cost` is the share of a
    round's time that one more id in the list costs.
    """

    def __init__(
        self, vocab_size: int, leading_ids: int | None, *, falls_back: bool = False, logit_cost: float | None = None
    ) -> None:
        self._falls_back = falls_back
        self._logit_cost = logit_cost
        self._vocab_size = vocab_size
        self.page_size = max(_MIN_PAGE_SIZE, 1 << ((vocab_size - 1) // _MAX_PAGES).bit_length())
        if leading_ids is None:
            leading_ids = DEFAULT_LEADING_IDS if vocab_size > 2 * DEFAULT_LEADING_IDS else 0
        starts = np.arange(0, vocab_size, self.page_size)
        self._ids = np.arange(vocab_size, dtype=np.int32)
        is_leading = starts < (leading_ids or vocab_size)
        is_trailing = starts > vocab_size - 2 * self.page_size
        self.minimal = self._from_pages(is_leading | is_trailing)

    def choose(self, recent: Sequence[int], previous: Shortlist) -> Shortlist:
        """Return the shortlist for the token after `recent`. This is the object `previous` if nothing has changed."""
        pages = self.minimal.pages.copy()
        tokens = np.array(recent, np.int64)
        token_pages = tokens // self.page_size
        pages[token_pages[-FALLBACK_TOKENS:]] = True
        if self._falls_back and np.count_nonzero(pages != self.minimal.pages) >= FALLBACK_PAGES:
            pages[:] = True
        pages[token_pages] = True
        if self._logit_cost is not None and (passage_length := self._measure_foreign_passage(tokens)):
            pages |= self._fill_gaps(token_pages[-passage_length:], self._logit_cost)
        return previous if np.array_equal(pages, previous.pages) else self._from_pages(pages)

    def _measure_foreign_passage(self, tokens: NDArray[np.int64]) -> int:
        """Return how many of the last tokens are neither English nor code: the best-scoring suffix, or 0."""
        newest_first = tokens[::-1][:LANGUAGE_TOKENS]
        is_common = (newest_first >= _COMMON_IDS.start) & (newest_first < _COMMON_IDS.stop)
        scores = np.where(is_common, -_COMMON_WEIGHT, 0.0)
        # A rare token counts once, since English and code repeat their names.
        distinct, indices = np.unique(newest_first, return_index=True)
        is_rare = (distinct >= DEFAULT_LEADING_IDS) & ~self.minimal.pages[distinct // self.page_size]
        scores[indices[is_rare]] = 1.0
        suffix_scores = scores.cumsum()
        return int(suffix_scores.argmax()) + 1 if suffix_scores.max(initial=0) >= _MIN_FOREIGN_SCORE else 0

    def _fill_gaps(self, passage_pages: NDArray[np.int64], logit_cost: float) -> NDArray[np.bool_]:
        """Return the mask of pages for a foreign passage, given the page of each of its tokens.

        If 1 % of a text's tokens cannot be drafted, a round yields about 1 % fewer tokens. So a page is worthwhile if
        its share of the text exceeds its share of a round's time. The passage has no token in a gap between its pages,
        but that proves little unless the gap is wide or the passage is long.
        """
        pages = self.minimal.pages.copy()
        pages[passage_pages] = True
        break_even_tokens_per_page = (len(passage_pages) + _PRIOR_TOKENS) * self.page_size * logit_cost
        max_gap_pages = _GAP_EVIDENCE_TOKENS / break_even_tokens_per_page
        gaps = np.flatnonzero(np.diff(~pages, prepend=False, append=False)).reshape(-1, 2)
        for start, stop in gaps.tolist():
            is_narrow = stop - start <= max_gap_pages
            pages[start : stop if is_narrow else min(stop, start + _MARGIN_PAGES)] = True
        return pages

    def union(self, lists: list[Shortlist]) -> Shortlist:
        """Return the shortlist with the pages of all `lists`, reusing one of them if it has all those pages."""
        pages = np.logical_or.reduce([shortlist.pages for shortlist in lists])
        for shortlist in lists:
            if np.array_equal(shortlist.pages, pages):
                return shortlist
        return self._from_pages(pages)

    def columns(self, subset: Shortlist, superset: Shortlist) -> NDArray[np.bool_] | slice:
        """Return the index that selects the tokens of `subset` from logits that were computed for `superset`."""
        if len(subset.ids) == len(superset.ids):
            return slice(None)
        return subset.pages[superset.pages].repeat(self.page_size)[: len(superset.ids)]

    def _from_pages(self, pages: NDArray[np.bool_]) -> Shortlist:
        edges = np.flatnonzero(np.diff(pages, prepend=False, append=False)) * self.page_size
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
        self._computed_shortlist: Shortlist | None = None
        self._computed_slots: set[int] = set()

    def of(self, slot: int) -> Shortlist:
        """Return the slot's shortlist, which is the minimal shortlist before its first round."""
        return self._by_slot.get(slot, self._shortlists.minimal)

    def begin_round(self, recent_by_slot: Mapping[int, Sequence[int]]) -> None:
        """Choose the shortlists of these slots from their recent tokens. They hold until a slot's next round."""
        for slot, recent in recent_by_slot.items():
            self._by_slot[slot] = self._shortlists.choose(recent, self.of(slot))
        self._computed_slots.clear()
        self.prepare_pass(recent_by_slot)

    def prepare_pass(self, slots: Collection[int]) -> None:
        """Make the next pass cover these slots, which may belong to an earlier round when the worker works ahead.

        The union never shrinks within a round. Otherwise one request's passes would get shorter when another's chain
        ends.
        """
        if self._computed_slots.issuperset(slots):
            return
        union = self._shortlists.union([self.of(slot) for slot in slots])
        if union is not self._computed_shortlist:
            self._restrict_logits(union)
        self._computed_shortlist = union
        self._computed_slots = set(slots)

    def select(self, slot: int, logits: Logits) -> tuple[Logits, NDArray[np.int32]]:
        """Return a slot's part of one row of the last pass, and the token id of each of those logits."""
        assert self._computed_shortlist is not None
        shortlist = self.of(slot)
        return logits[self._shortlists.columns(shortlist, self._computed_shortlist)], shortlist.ids

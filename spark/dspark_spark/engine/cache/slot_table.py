"""Tracks which text each slot of the KV cache holds, and chooses the text to evict when a slot or memory is needed.

A *text* is the prompt and the answer of one request, and a *slot* is one request's region of the KV cache. A text stays
cached in its slot after its request has ended. An evicted text goes to the *RAM tier* if there is room. *Cells* are KV
entries, which slots with a common prefix may share.

Invariants:

- Every slot is either in `free` or in `running`.
- A request is matched only against texts with the same cache salt.
"""

import math

from dspark.models.engines.shared_cells import SharedCells
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.config import CacheConfig
from dspark_spark.engine.cache.index import CachedText, PrefixIndex, round_down
from dspark_spark.engine.cache.ram_tier import RamTier
from dspark_spark.engine.cache.transfers import Location, TransferQueue
from dspark_spark.engine.sequence import Sequence

COPIED_TOKENS_PER_COMPUTED_TOKEN = 16
"""The number of tokens whose KV entries can be copied in about the time that computing one takes."""
COMMON_TOKENS_PER_TAIL_TOKEN = 16
"""A prompt may be an earlier turn of a chat if the common prefix is this many times as long as its differing tail."""

type Matches = dict[CachedText, int]
"""The number of leading tokens that each cached text has in common with a request (see `CachedText.match`)."""


class CachedSlotTable:
    """The texts of the free and the running slots. It matches them with those of `ram_tier`, and evicts to that tier.

    Hits are multiples of `hit_alignment`. `cuts_anywhere` says that the target lets a prefix end at any position, and
    `saves_states` that a hit also needs a recurrent state.
    """

    def __init__(
        self,
        config: CacheConfig,
        index: PrefixIndex,
        ram_tier: RamTier,
        transfers: TransferQueue,
        *,
        hit_alignment: int,
        cuts_anywhere: bool,
        saves_states: bool,
    ) -> None:
        self.shared = SharedCells()
        """The cells that the slots share once all transfers are complete."""
        self.free = {slot: CachedText() for slot in range(config.slots)}
        """The slots without a request, and their texts. Empty slots come first, and then the oldest."""
        self.running: dict[int, tuple[Sequence, CachedText]] = {}
        self._config = config
        self._index = index
        self._ram_tier = ram_tier
        self._transfers = transfers
        self._hit_alignment = hit_alignment
        self._cuts_anywhere = cuts_anywhere
        self._copies_any_length = cuts_anywhere and not saves_states

    def locate_texts(self) -> dict[CachedText, Location]:
        """Return where the KV entries of each text are, or will be once its transfers are complete."""
        self.index_running()
        return {**self.slots_by_text(), **self._ram_tier.buffers}

    def slots_by_text(self) -> dict[CachedText, int]:
        """Return the slot of each text that has one, with the free slots first."""
        free = {text: slot for slot, text in self.free.items()}
        running = {text: slot for slot, (_, text) in self.running.items()}
        return free | running

    def index_running(self) -> None:
        """Index what the running requests have computed. This is done on demand, so that it costs a round nothing."""
        if not self._config.enabled:
            return
        for sequence, text in self.running.values():
            text.last_used = self._index.clock
            reusable_tokens = (
                sequence.computed if self._cuts_anywhere else min(sequence.computed, sequence.prompt_length)
            )
            length = round_down(reusable_tokens, self._hit_alignment)
            if length > text.cached_tokens:
                self._index.insert(text, length)
            if self.allows_unaligned_hit(sequence):
                text.tail_end = min(sequence.computed, sequence.prompt_length)

    def allows_unaligned_hit(self, sequence: Sequence) -> bool:
        """Return whether the request's hit may end at any token, and not only after a whole block.

        That is so for requests that want only prompt logprobs, if the target cuts anywhere and has no states. The
        prompts of a multiple-choice evaluation differ in their last tokens, so whole blocks would multiply their work.
        Drafter inputs and states are not cached for every token.
        """
        return self._copies_any_length and sequence.only_scores

    def match(self, text: CachedText) -> Matches:
        """Match the text against every cached text with the same salt, those of free slots first.

        Code that reads another text's tokens must get that text from here. Otherwise a hit could reveal what a client
        with another salt has sent.
        """
        cached = (*self.slots_by_text(), *self._ram_tier.buffers)
        return {other: text.match(other) for other in cached if other.salt == text.salt}

    def drop_slow_matches(self, matches: Matches) -> Matches:
        """Leave out the texts whose KV entries are still in transfer, where recomputing is faster than waiting."""
        if not (backlogs := self._transfers.count_backlogs(writing=False)):
            return matches
        locations = self.locate_texts()
        backlog_tokens = {text: backlogs[locations[text]] for text in matches}
        hits = {text: self._index.longest_hit(text, common + BLOCK - 1) for text, common in matches.items()}
        immediate_hit = max((hits[text] for text in matches if not backlog_tokens[text]), default=0)
        fast_matches = {}
        for text, common_tokens in matches.items():
            gained_tokens = hits[text] - immediate_hit
            if backlog_tokens[text] <= max(
                self._transfers.piece_tokens, COPIED_TOKENS_PER_COMPUTED_TOKEN * gained_tokens
            ):
                fast_matches[text] = common_tokens
        return fast_matches

    def count_cells(self, running: list[Sequence]) -> int:
        """Count the KV entries that these running requests need in the KV pool. Shared ones count once."""
        return self.shared.count({sequence.slot: len(sequence.tokens) for sequence in running})

    def fit_within(self, running: list[Sequence], limit_tokens: float) -> bool:
        """Return whether these running requests need at most this many KV entries."""
        # Counting the shared entries takes longer, so it is done only if they matter.
        unshared_tokens = sum([len(sequence.tokens) for sequence in running])
        return unshared_tokens <= limit_tokens or self.count_cells(running) <= limit_tokens

    def remove_earlier_turns(self, text: CachedText, source: CachedText) -> None:
        """Remove the outdated turns of the chat of `text`, if its client does not repeat earlier turns exactly.

        Some clients append something, such as a reminder, to their newest message only. Each of their turns then
        branches off near the end of the previous turn. A turn is outdated once two later turns have branched off from
        it. Another chat with the same beginning is not removed, because it branches off where the text was cached
        already. `source` is the text that `text` got its hit from.
        """
        for cached_text in (*self.free.values(), *self._ram_tier.buffers):
            common_tokens = text.match(cached_text)
            max_tail_tokens = max(self._config.stride_tokens, common_tokens // COMMON_TOKENS_PER_TAIL_TOKEN)
            branches_near_end = cached_text.prompt_length - common_tokens <= max_tail_tokens
            shares_a_third = cached_text.cached_tokens <= 3 * common_tokens
            has_two_later_turns = cached_text.branch_position < common_tokens < text.branch_position
            if cached_text is not source and branches_near_end and shares_a_third and has_two_later_turns:
                if cached_text in self._ram_tier.buffers:
                    self._ram_tier.remove(cached_text)
                else:
                    self._index.remove(cached_text)
                    self.mark_empty(self.slots_by_text()[cached_text])

    def evict_from_free_slots(self, running_tokens: dict[int, int]) -> None:
        """Offload the texts of free slots, or else evict their ends, until they fit beside the `running_tokens`."""
        while (excess_tokens := self._count_excess(running_tokens)) > 0:
            self.index_running()
            occupied_slots = [slot for slot, text in self.free.items() if text.kv_tokens]
            backlogs = self._transfers.count_backlogs(writing=True)
            idle_slots = [slot for slot in occupied_slots if not backlogs[slot]]
            slot = self.find_cheapest_slot(idle_slots or occupied_slots)
            text = self.free[slot]
            keep_tokens = max(0, text.kv_tokens - int(excess_tokens))
            stride = self._config.stride_tokens  # evicting whole strides frees enough memory to last for a while
            keep_tokens = round_down(keep_tokens, max(self._hit_alignment, round_down(stride, BLOCK)))
            is_offloaded = self._ram_tier.insert(text, slot, keep_tokens=keep_tokens)
            if is_offloaded or not text.cached_tokens:
                self.mark_empty(slot)

    def find_cheapest_slot(self, slots: list[int]) -> int:
        """Return the first of these free slots with the lowest eviction cost, including the wait for its transfers."""
        backlogs = self._transfers.count_backlogs(writing=True)
        if not self.free[slots[0]].cached_tokens and not backlogs[slots[0]]:
            return slots[0]
        wait_costs = {slot: backlogs[slot] / COPIED_TOKENS_PER_COMPUTED_TOKEN for slot in slots}
        return min(slots, key=lambda slot: self._index.eviction_cost(self.free[slot]) + wait_costs[slot])

    def mark_empty(self, slot: int) -> None:
        """Give a free slot an empty text, and move it to the front of `free`."""
        del self.free[slot]
        self.free = {slot: CachedText(), **self.free}

    def _count_excess(self, running_tokens: dict[int, int]) -> float:
        """Count the KV entries by which the running requests and the free slots' texts exceed the KV pool."""
        free_tokens = {slot: text.kv_tokens for slot, text in self.free.items()}
        return self.shared.count(running_tokens | free_tokens) - (self._config.kv_cache_tokens or math.inf)

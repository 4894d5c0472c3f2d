"""Assigns the slots of the KV cache to requests, so that each starts from its longest cached prefix.

A slot keeps its text after the request has ended. A new request is matched against the texts of all slots and of the
RAM tier, and the text with the longest hit is its *source*. If the request supersedes a source in a free slot, as the
next turn of a chat does, it takes that slot over. Otherwise it gets the free slot that is cheapest to evict. The text
of that slot goes to the RAM tier, and the hit is copied in.

Invariants:

- Every slot is either in `free` or in `running`.
- A request is matched only against texts with the same cache salt.
- The index changes at once, and the KV entries follow through `transfers`. The request is blocked until they have.

docs/internals/prefix-cache.md describes the heuristics.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from dspark.models.engines.shared_cells import SharedCells
from dspark.models.message_ends import OPENING
from dspark.models.saved import TRANSFER_BLOCK, pool_slack
from dspark.models.segments import Target
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedState, CachedText, PrefixIndex, round_down
from dspark_spark.engine.cache.pool import KVPool
from dspark_spark.engine.cache.ram_tier import RamTier
from dspark_spark.engine.cache.transfers import HostBuffer, Location, TransferQueue
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.metrics import PrefixCounts

COPIED_PER_COMPUTED = 16
"""The number of tokens whose KV entries can be copied in about the time that computing one takes."""
MAX_STRIDE_TOKENS = 256
"""The limit on `CacheConfig.stride_tokens`, so that a GPU's large prefill chunks do not make hits coarser."""

Matches: TypeAlias = dict[CachedText, int]
"""The number of leading tokens, in whole blocks, that each cached text has in common with a request."""


class Hit(NamedTuple):
    """The cached prefix from which a request can start. A miss has an empty source."""

    source: CachedText
    length: int = 0
    state: CachedState | None = None
    """The state at its end, for a target that needs one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheConfig:
    """The sizes of the KV cache and of the prefix cache."""

    slots: int
    slot_tokens: int
    """The maximum number of KV entries in one slot."""
    enabled: bool
    """Whether prefixes are reused. If not, the cache only assigns slots."""
    prefill_chunk: int
    ram_bytes: int = 0
    """The capacity of the RAM tier."""
    pool_tokens: int | None = None
    """The maximum number of KV entries in all slots together, or None for no limit."""
    max_drafts: int = 0
    """The maximum number of drafts in one round."""
    piece_tokens: int = TRANSFER_BLOCK
    """The number of KV entries that a transfer copies at a time."""

    @property
    def stride_tokens(self) -> int:
        """The unit of the distances in the cache's heuristics, such as those between checkpoints."""
        return min(self.prefill_chunk, MAX_STRIDE_TOKENS)

    @property
    def min_gain_tokens(self) -> int:
        """The number of tokens that a text or a state must save in order to be worth offloading."""
        return self.stride_tokens // 4


class PrefixCache:
    """The owner of the target's KV cache, which knows the text that each slot holds.

    `taps` caches the taps of the same tokens. It is None unless a drafter reads taps.
    """

    def __init__(self, model: Target, config: CacheConfig, taps: KeptContexts | None) -> None:
        self._model = model
        self._config = config
        self._taps = taps
        self._cuts_anywhere = model.description.cuts_anywhere
        self._index = PrefixIndex(taps if config.enabled else None, model.description.saves_states)
        pool_with_slack = config.pool_tokens
        if pool_with_slack:
            pool_with_slack += pool_slack(config.slots, config.max_drafts, config.piece_tokens)
        self.kv_cache = model.new_cache(config.slots, config.slot_tokens, pool_with_slack)
        """The target's KV cache."""
        self.slot_tokens = config.slot_tokens
        self.pool = KVPool(model, self.kv_cache, config.slots, config.pool_tokens)
        self.transfers = TransferQueue(model, self.kv_cache, self.pool, config.piece_tokens)
        self._shared = SharedCells()
        """The cells that the slots share once all transfers are complete."""
        self.free = {slot: CachedText() for slot in range(config.slots)}
        """The slots without a request, and their texts. Empty slots come first, and then the oldest."""
        self.running: dict[int, tuple[Sequence, CachedText]] = {}
        self.hit_alignment = BLOCK if self._cuts_anywhere else math.lcm(BLOCK, config.prefill_chunk)
        """The number that hits are multiples of. If the last bits of a KV entry depend on its prefill chunk, a hit must
        end where an uncached prompt would be cut too."""
        self.ram_tier = RamTier(
            model,
            self.kv_cache,
            self._index,
            self.transfers,
            capacity_bytes=config.ram_bytes,
            tap_bytes_per_token=taps.store.rows[:1].nbytes if taps else 0,
            hit_alignment=self.hit_alignment,
            min_unique_tokens=config.min_gain_tokens,
        )

    def counts(self) -> PrefixCounts:
        """Return the figures that the metrics report."""
        return PrefixCounts(
            self.transfers.restored_tokens,
            self._index.evicted_tokens,
            len(self.ram_tier.buffers),
            self.ram_tier.used_bytes,
        )

    def locate_texts(self) -> dict[CachedText, Location]:
        """Return where the KV entries of each text are, or will be once its transfers are complete."""
        self._index_running()
        return {**self._slots_by_text(), **self.ram_tier.buffers}

    def allocate(self, sequence: Sequence) -> None:
        """Give the request a free slot, and count its longest cached prefix as computed."""
        self._index.clock += 1
        self._index_running()

        # 1. Find the hit. Index it at once, so that the source's eviction cost covers only what comes after it.
        text = self._make_text(sequence)
        matches = self._match(text)
        text.branch_position = max(matches.values(), default=0)
        text.last_used = self._index.clock
        matches = self._drop_slow_matches(matches)
        hit = self._claim_hit(text, matches, self._find_longest_hit(sequence, text, matches))
        source = hit.source
        self._index.insert(text, round_down(hit.length, BLOCK))
        supersedes_source = hit.length > 0 and self._supersedes(text, source)
        if hit.length and not supersedes_source:
            self._remove_earlier_turns(text, source)

        # 2. Choose a slot, and move its old text out.
        source_slot = self._slots_by_text().get(source)
        is_ram_hit = hit.length > 0 and source_slot is None
        if source_slot in self.free and (supersedes_source or not self._fits_beside(sequence, hit)):
            slot = source_slot
        else:
            slot = self._find_cheapest_slot(list(self.free))
        old_text = self.free.pop(slot)
        if supersedes_source and slot == source_slot:
            self._index.remove(old_text)
        else:
            self.ram_tier.insert(old_text, slot, pinned=source if is_ram_hit else None)

        # 3. Bring the hit into the slot.
        kept_tokens = hit.length if slot == source_slot else 0
        self.transfers.add_detach(slot, kept_tokens)
        self._shared.cut(slot, self.transfers.count_shareable(kept_tokens))
        if is_ram_hit:
            self.transfers.add_kv(self.ram_tier.buffers[source], slot, hit.length)
            if supersedes_source:
                self.ram_tier.remove(source)
            elif 2 * hit.length >= source.cached_tokens:
                source.last_used = self._index.clock  # a system prompt, for example, must not age while it is in use
        elif source_slot is not None and source_slot != slot:
            self.transfers.add_kv(source_slot, slot, hit.length)
            self._shared.share(source_slot, slot, self.transfers.count_shareable(hit.length))
        self.running[slot] = sequence, text
        sequence.slot = slot
        sequence.computed = hit.length
        self._set_up_states(sequence, text, hit)
        self.transfers.block(slot)

    def save_checkpoints(self, sequence: Sequence, new_tokens: int = 0) -> None:
        """Save the states at the checkpoints that the request has passed. Only a `StateCache` sets checkpoints.

        `new_tokens` is the number of tokens that the request has just committed.
        """

    def release(self, sequence: Sequence, keep: bool) -> None:
        """Free the request's slot. With `keep`, its KV entries stay cached for later requests."""
        self._index_running()
        slot = sequence.slot
        if not self.transfers.is_blocked(slot):
            self.pool.grow(slot, len(sequence.tokens))
        self.transfers.unblock(slot)
        _, text = self.running.pop(slot)
        self.free[slot] = text
        text.last_used = self._index.clock
        # A text that is kept whole is truncated too, which discards its taps beyond the longest possible hit.
        self._index.truncate(text, text.cached_tokens if keep else 0)
        if not text.cached_tokens:
            self._mark_empty(slot)

    def advance(self, has_time: bool) -> list[Sequence]:
        """Free memory for the next forward pass, and advance the transfers. Return the requests that lost their hit.

        The running requests must fit into the KV pool. Without `has_time`, only urgent transfers advance.
        """
        for slot, (sequence, _) in self.running.items():
            if not self.transfers.is_blocked(slot):
                self.pool.grow(slot, len(sequence.tokens))
        if not self.transfers.busy and not self.pool.exceeds(self.pool.capacity_tokens):
            return []
        needed_tokens = {slot: len(sequence.tokens) for slot, (sequence, _) in self.running.items()}
        self._evict_from_free_slots(needed_tokens)
        needed_tokens |= {slot: text.kv_tokens for slot, text in self.free.items()}
        lost = self.transfers.advance([needed_tokens[slot] for slot in sorted(needed_tokens)], has_time)
        for location in lost:
            if isinstance(location, HostBuffer):
                self.ram_tier.evict_failed(location)
        for slot in list(self.free):
            if slot in lost:
                self._index.remove(self.free[slot])
                self._mark_empty(slot)
        return [sequence for slot, (sequence, _) in self.running.items() if slot in lost]

    def count_cells(self, running: list[Sequence]) -> int:
        """Count the KV entries that these running requests need in the KV pool. Shared ones count once."""
        return self._shared.count({sequence.slot: len(sequence.tokens) for sequence in running})

    def count_new_cells(self, sequence: Sequence, running: list[Sequence]) -> int:
        """Count the KV entries that a waiting request would add to those of these running ones, if it started now."""
        if not self._model.description.shares_cells:
            return len(sequence.tokens)
        self._index_running()
        text = self._make_text(sequence)
        hit = self._find_longest_hit(sequence, text, self._drop_slow_matches(self._match(text)))
        source_slot = self._slots_by_text().get(hit.source)
        if source_slot is None:
            return len(sequence.tokens)
        lengths = {other.slot: len(other.tokens) for other in running}
        shared_tokens = self.transfers.count_shareable(hit.length)
        if source_slot not in lengths:
            shared_tokens = min(shared_tokens, self._shared.count_common(source_slot, lengths))
        return len(sequence.tokens) - shared_tokens

    def should_defer(self, sequence: Sequence) -> bool:
        """Return whether the request should wait for a running one that is about to compute more of its prompt.

        This is how the `n` choices of a call share one prefill. The running request must be at least as urgent, and
        must keep taps if this one needs them.
        """
        leaders = [
            (leader, leader_text)
            for leader, leader_text in self.running.values()
            if leader.computed < leader.prompt_length
            and leader.request.priority <= sequence.request.priority
            and (leader.request.speculate or not sequence.request.speculate)
        ]
        if not leaders:
            return False
        text = self._make_text(sequence)
        for leader, leader_text in leaders:
            hit = self._align_hit(sequence, min(text.match(leader_text), leader.prompt_length))
            if self._arrange_future_hit(leader, leader_text, hit):
                return True
        return False

    # Matching

    def _make_text(self, sequence: Sequence) -> CachedText:
        if not self._config.enabled:
            return CachedText()
        return CachedText(sequence.tokens, sequence.prompt_length, sequence.request.cache_salt)

    def _slots_by_text(self) -> dict[CachedText, int]:
        """Return the slot of each text that has one, with the free slots first."""
        free = {text: slot for slot, text in self.free.items()}
        running = {text: slot for slot, (_, text) in self.running.items()}
        return free | running

    def _index_running(self) -> None:
        """Index what the running requests have computed. This is done on demand, so that it costs a round nothing."""
        if not self._config.enabled:
            return
        for sequence, text in self.running.values():
            text.last_used = self._index.clock
            reusable = sequence.computed if self._cuts_anywhere else min(sequence.computed, sequence.prompt_length)
            length = round_down(reusable, self.hit_alignment)
            if length > text.cached_tokens:
                self._index.insert(text, length)

    def _match(self, text: CachedText) -> Matches:
        """Match the text against every cached text with the same salt, those of free slots first.

        Code that reads another text's tokens must get that text from here. Otherwise a hit could reveal what a client
        with another salt has sent.
        """
        cached = (*self._slots_by_text(), *self.ram_tier.buffers)
        return {other: text.match(other) for other in cached if other.salt == text.salt}

    def _drop_slow_matches(self, matches: Matches) -> Matches:
        """Leave out the texts whose KV entries are still in transfer, where recomputing is faster than waiting."""
        if not self.transfers.pending:
            return matches
        locations = self.locate_texts()
        backlog = {other: self.transfers.count_backlog(locations[other], writing=False) for other in matches}
        hits = {other: self._index.longest_hit(other, common + BLOCK - 1) for other, common in matches.items()}
        immediate_hit = max((hits[other] for other in matches if not backlog[other]), default=0)
        return {
            other: common
            for other, common in matches.items()
            if backlog[other] <= max(self.transfers.piece_tokens, COPIED_PER_COMPUTED * (hits[other] - immediate_hit))
        }

    def _find_longest_hit(self, sequence: Sequence, text: CachedText, matches: Matches) -> Hit:
        """Return the longest hit, without changing anything. A free slot wins a tie."""
        hits = {other: self._align_hit(sequence, min(common, other.cached_tokens)) for other, common in matches.items()}
        hit = self._limit_to_cached_taps(sequence, text, max(hits.values(), default=0))
        if not hit:
            return Hit(CachedText())
        return Hit(next(other for other in hits if hits[other] >= hit), hit)

    def _claim_hit(self, text: CachedText, matches: Matches, hit: Hit) -> Hit:
        """Secure what the hit needs besides KV entries, before anything is evicted. Return it, or else a miss."""
        return hit

    def _set_up_states(self, sequence: Sequence, text: CachedText, hit: Hit) -> None:
        """Restore the hit's state and plan the checkpoints, if the target has states. The request has its slot."""

    def _align_hit(self, sequence: Sequence, cached_tokens: int) -> int:
        """Return how many of the `cached_tokens` the request can start from."""
        return round_down(min(cached_tokens, sequence.max_hit_tokens), self.hit_alignment)

    def _limit_to_cached_taps(self, sequence: Sequence, text: CachedText, hit: int) -> int:
        """Shorten a hit to the tokens whose taps are cached. The others would be missing from the drafter's context."""
        if not hit or not sequence.request.speculate or self._taps is None:
            return hit
        return self._align_hit(sequence, self._taps.cached(sequence.tokens[:hit], text.salt, len(sequence.tokens)))

    def _arrange_future_hit(self, leader: Sequence, leader_text: CachedText, hit: int) -> bool:
        """Return whether it pays to wait until the running `leader` has computed its first `hit` tokens.

        A subclass also makes sure here that the leader saves what such a hit needs.
        """
        return hit > leader.computed + BLOCK

    # Eviction

    def _supersedes(self, text: CachedText, source: CachedText) -> bool:
        """Return whether the source is of no further use once `text`, whose hit is indexed, has been computed."""
        covered_tokens = self._count_covered_tokens(text, source)
        if min(source.prompt_length, source.cached_tokens) - covered_tokens > self.hit_alignment:
            return False
        # Unrelated short prompts also differ in only one block. So a long answer gives way only to its own next turn.
        old_messages = source.tokens[: max(0, source.prompt_length - OPENING)]
        is_next_turn = len(text.tokens) > source.prompt_length and text.tokens[: len(old_messages)] == old_messages
        return is_next_turn or source.cached_tokens <= 3 * covered_tokens

    def _count_covered_tokens(self, text: CachedText, source: CachedText) -> int:
        """Count the KV entries of the source that the new text makes redundant."""
        return text.cached_tokens

    def _remove_earlier_turns(self, text: CachedText, source: CachedText) -> None:
        """Remove the outdated turns of a chat in which no turn supersedes the one before.

        Some clients append something, such as a reminder, to their newest message only. Each of their turns then
        branches off near the end of the last one. A turn is outdated once two later ones have passed it by. Another
        conversation with the same beginning is different: it branches off where the text was cached already.
        """
        for other in (*self.free.values(), *self.ram_tier.buffers):
            common = text.match(other)
            branches_near_end = other.prompt_length - common <= max(self._config.stride_tokens, common // 16)
            shares_a_third = other.cached_tokens <= 3 * common
            is_passed_twice = other.branch_position < common < text.branch_position
            if other is not source and branches_near_end and shares_a_third and is_passed_twice:
                if other in self.ram_tier.buffers:
                    self.ram_tier.remove(other)
                else:
                    self._index.remove(other)
                    self._mark_empty(self._slots_by_text()[other])

    def _fits_beside(self, sequence: Sequence, hit: Hit) -> bool:
        """Return whether the KV pool can hold the new request, its source and the running requests all at once."""
        lengths = {slot: len(other.tokens) for slot, (other, _) in self.running.items()}
        lengths[self._slots_by_text()[hit.source]] = hit.source.kv_tokens
        new_tokens = len(sequence.tokens) - self.transfers.count_shareable(hit.length)
        return self._shared.count(lengths) + new_tokens <= self.pool.capacity_tokens

    def _count_excess(self, running_tokens: dict[int, int]) -> float:
        """Count the KV entries by which the running requests and the free slots' texts exceed the KV pool."""
        free_tokens = {slot: text.kv_tokens for slot, text in self.free.items()}
        return self._shared.count(running_tokens | free_tokens) - self.pool.capacity_tokens

    def _evict_from_free_slots(self, running_tokens: dict[int, int]) -> None:
        """Offload the texts of free slots, or else evict their ends, until they fit beside the `running_tokens`."""
        while (excess := self._count_excess(running_tokens)) > 0:
            self._index_running()
            occupied = [slot for slot, text in self.free.items() if text.kv_tokens]
            idle = [slot for slot in occupied if not self.transfers.count_backlog(slot, writing=True)]
            slot = self._find_cheapest_slot(idle or occupied)
            text = self.free[slot]
            keep_tokens = max(0, text.kv_tokens - int(excess))
            stride = self._config.stride_tokens  # evicting whole strides frees enough memory to last for a while
            keep_tokens = round_down(keep_tokens, max(self.hit_alignment, round_down(stride, BLOCK)))
            is_offloaded = self.ram_tier.insert(text, slot, keep_tokens=keep_tokens)
            if is_offloaded or not text.cached_tokens:
                self._mark_empty(slot)

    def _find_cheapest_slot(self, slots: list[int]) -> int:
        """Return the first of these free slots with the lowest eviction cost, including the wait for its transfers."""
        if not self.free[slots[0]].cached_tokens and not self.transfers.pending:
            return slots[0]
        wait_costs = {slot: self.transfers.count_backlog(slot, writing=True) / COPIED_PER_COMPUTED for slot in slots}
        return min(slots, key=lambda slot: self._index.eviction_cost(self.free[slot]) + wait_costs[slot])

    def _mark_empty(self, slot: int) -> None:
        """Give a free slot an empty text, and move it to the front of `free`."""
        del self.free[slot]
        self.free = {slot: CachedText(), **self.free}

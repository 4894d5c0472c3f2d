"""Assigns the slots of the KV cache to requests, so that each starts from its longest cached prefix.

The KV cache is not paged. A *slot* is one request's region of it, and a *text* is that request's prompt and answer.
A slot keeps its text after the request has ended. The *RAM tier* holds texts that have lost their slots.

A new request is matched against all these texts, and the text with the longest hit is its *source*. If the request
*supersedes* a source in a free slot, as the next turn of a chat does, it takes that slot over. Otherwise it gets the
free slot that is cheapest to evict. The old text of that slot goes to the RAM tier, and the hit is copied in.

The index is updated at once, while `transfers` copies the KV entries later. The request is blocked until then.

Besides KV entries, a hit may need three things, and ends where one of them is missing:

- *Taps*, the hidden states that some drafters read. A drafter with a context window needs only those of its window,
  and can do without those of the first 32 tokens.
- The logprobs of the prompt's tokens, if the request asks for them (`scored_prompts`).
- The recurrent *state* of a hybrid model. The subclass `StateCache` implements the methods for states.
"""

import math
from typing import Any, NamedTuple, cast

from dspark.models.message_ends import UNSTABLE_TAIL_TOKENS
from dspark.models.saved import pool_slack
from dspark.models.segments import PagedWindowTarget, Taps, Target
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.config import CacheConfig
from dspark_spark.engine.cache.index import CachedState, CachedText, PrefixIndex, round_down, round_up
from dspark_spark.engine.cache.pool import KVPool
from dspark_spark.engine.cache.ram_tier import RamTier
from dspark_spark.engine.cache.scored_prompts import ScoredPrompts
from dspark_spark.engine.cache.slot_table import CachedSlotTable, Matches
from dspark_spark.engine.cache.transfers import HostBuffer, TransferQueue
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.metrics import PrefixCounts


class PrefixHit(NamedTuple):
    """The cached prefix from which a request can start. A miss has an empty source."""

    source: CachedText
    length: int = 0
    state: CachedState | None = None
    """The recurrent state at the hit's end, for a target that needs one."""
    taps: Taps | None = None
    """The taps of the hit's last, partial block. The cache of taps gives a request only whole blocks."""


def _make_kv_cache(model: Target, config: CacheConfig, pool_tokens: int | None) -> Any:
    sizes = config.slots, config.slot_tokens, pool_tokens
    if model.description.is_paged and model.description.window:
        return cast(PagedWindowTarget, model).new_cache(*sizes, max_prefill_tokens=config.max_num_batched_tokens)
    return model.new_cache(*sizes)


class PrefixCache:
    """The owner of the target's KV cache, which knows the text that each slot holds.

    `taps` caches the taps of the same tokens. It is None unless a drafter reads taps.
    """

    def __init__(self, model: Target, config: CacheConfig, taps: KeptContexts | None) -> None:
        self._model = model
        self._config = config
        self._taps = taps
        self._cuts_anywhere = model.description.cuts_anywhere
        self.has_disk_tier = False
        """Whether a `DiskTier` stores this cache's prompts, and so needs their states at once."""
        self.index = PrefixIndex(taps if config.enabled else None, model.description.saves_states)
        pool_with_slack = config.kv_cache_tokens
        if pool_with_slack:
            pool_with_slack += pool_slack(config.slots, config.max_drafts, config.piece_tokens)
        self.kv_cache = _make_kv_cache(model, config, pool_with_slack)
        self.slot_tokens = config.slot_tokens
        self.pool = KVPool(model, self.kv_cache, config.slots, config.kv_cache_tokens)
        self.transfers = TransferQueue(model, self.kv_cache, self.pool, config.piece_tokens)
        self.hit_alignment = BLOCK if self._cuts_anywhere else math.lcm(BLOCK, config.max_num_batched_tokens)
        """The number that hits are multiples of, unless they end with an image. Without `cuts_anywhere`, the rounding
        of KV entries depends on where prefill chunks begin, so a hit must end at a chunk boundary."""
        self.ram_tier = RamTier(
            model,
            self.kv_cache,
            self.index,
            self.transfers,
            capacity_bytes=config.ram_bytes,
            tap_bytes_per_token=taps.store.rows[:1].nbytes if taps else 0,
            hit_alignment=self.hit_alignment,
            min_unique_tokens=config.min_gain_tokens,
        )
        self.slots = CachedSlotTable(
            config,
            self.index,
            self.ram_tier,
            self.transfers,
            hit_alignment=self.hit_alignment,
            cuts_anywhere=self._cuts_anywhere,
            saves_states=model.description.saves_states,
        )
        self.scored_prompts = ScoredPrompts(
            self.slots, self.ram_tier, hit_alignment=self.hit_alignment, cuts_anywhere=self._cuts_anywhere
        )

    @property
    def free(self) -> dict[int, CachedText]:
        return self.slots.free

    @property
    def running(self) -> dict[int, tuple[Sequence, CachedText]]:
        return self.slots.running

    def counts(self) -> PrefixCounts:
        """Return the figures that the metrics report."""
        return PrefixCounts(
            self.transfers.restored_tokens,
            self.index.evicted_tokens,
            len(self.ram_tier.buffers),
            self.ram_tier.used_bytes,
            self.transfers.restored_from_disk_tokens,
        )

    def allocate(self, sequence: Sequence) -> None:
        """Give the request a free slot, and count its longest cached prefix as computed."""
        self.index.clock += 1
        self.slots.index_running()

        # 1. Find the hit. Index it at once, so that evicting the source is charged only for the tokens after the hit.
        text = self._make_text(sequence)
        if sequence.scores_prompt:
            self.scored_prompts.load(sequence, text)
        matches = self.slots.match(text)
        text.branch_position = max(matches.values(), default=0)
        text.last_used = self.index.clock
        matches = self.slots.drop_slow_matches(matches)
        hit = self._claim_hit(text, matches, self._find_longest_hit(sequence, text, matches))
        source = hit.source
        self.index.insert(text, round_down(hit.length, BLOCK))
        supersedes_source = hit.length > 0 and self._supersedes(text, source)
        if hit.length and not supersedes_source:
            self.slots.remove_earlier_turns(text, source)

        # 2. Choose a slot, and move its old text out.
        source_slot = self.slots.slots_by_text().get(source)
        is_ram_hit = hit.length > 0 and source_slot is None
        if source_slot in self.free and (supersedes_source or not self._fits_beside(sequence, hit)):
            slot = source_slot
        else:
            slot = self.slots.find_cheapest_slot(list(self.free))
        old_text = self.free.pop(slot)
        if supersedes_source and slot == source_slot:
            self.index.remove(old_text)
        else:
            self.ram_tier.insert(old_text, slot, pinned=source if is_ram_hit else None)

        # 3. Bring the hit into the slot.
        kept_tokens = hit.length if slot == source_slot else 0
        self.transfers.add_detach(slot, kept_tokens)
        self.slots.shared.cut(slot, self.transfers.count_shareable(kept_tokens))  # cells that other slots share
        if is_ram_hit:
            self.transfers.add_kv(self.ram_tier.buffers[source], slot, hit.length)
            if supersedes_source:
                self.ram_tier.remove(source)
            elif 2 * hit.length >= source.cached_tokens:
                # At least half of the source was reused. A system prompt, for example, must not age while it is in use.
                source.last_used = self.index.clock
        elif source_slot is not None and source_slot != slot:
            self.transfers.add_kv(source_slot, slot, hit.length)
            self.slots.shared.share(source_slot, slot, self.transfers.count_shareable(hit.length))
        self.running[slot] = sequence, text
        sequence.slot = slot
        sequence.computed = hit.length
        sequence.last_taps = hit.taps
        self._set_up_states(sequence, text, hit)
        self.transfers.block(slot)

    def save_checkpoints(self, sequence: Sequence, new_tokens: int = 0) -> None:
        """Save the states at the checkpoints that the request has passed. Only a `StateCache` sets checkpoints.

        `new_tokens` is the number of tokens that the request has just committed.
        """

    def release(self, sequence: Sequence, keep: bool) -> None:
        """Free the request's slot. With `keep`, its KV entries stay cached for later requests."""
        self.slots.index_running()
        slot = sequence.slot
        # A request that decodes has its KV entries even if it is blocked, since only a copy of its state is pending.
        if not self.transfers.is_blocked(slot) or sequence.decoding:
            self.pool.grow(slot, len(sequence.tokens))
        self.transfers.unblock(slot)
        _, text = self.running.pop(slot)
        self.free[slot] = text
        text.last_used = self.index.clock
        # A text that is kept whole is truncated too, which discards its taps beyond the longest possible hit.
        self.index.truncate(text, text.cached_tokens if keep else 0)
        if not text.cached_tokens:
            self.slots.mark_empty(slot)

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
        self.slots.evict_from_free_slots(needed_tokens)
        needed_tokens |= {slot: text.kv_tokens for slot, text in self.free.items()}
        needed_by_slot = [needed_tokens[slot] for slot in sorted(needed_tokens)]
        ahead_ends = {slot: sequence.ahead_end for slot, (sequence, _) in self.running.items()}
        lost_locations = self.transfers.advance(needed_by_slot, ahead_ends, has_time)
        for location in lost_locations:
            if isinstance(location, HostBuffer):
                self.ram_tier.evict_failed(location)
        for slot in list(self.free):
            if slot in lost_locations:
                self.index.remove(self.free[slot])
                self.slots.mark_empty(slot)
        return [sequence for slot, (sequence, _) in self.running.items() if slot in lost_locations]

    def count_new_cells(self, sequence: Sequence, running: list[Sequence]) -> int:
        """Count the KV entries that a waiting request would add to those of these running ones, if it started now."""
        if not self._model.description.shares_cells:
            return len(sequence.tokens)
        self.slots.index_running()
        text = self._make_text(sequence)
        hit = self._find_longest_hit(sequence, text, self.slots.drop_slow_matches(self.slots.match(text)))
        source_slot = self.slots.slots_by_text().get(hit.source)
        if source_slot is None:
            return len(sequence.tokens)
        lengths = {other.slot: len(other.tokens) for other in running}
        shared_tokens = self.transfers.count_shareable(hit.length)
        if source_slot not in lengths:
            shared_tokens = min(shared_tokens, self.slots.shared.count_common(source_slot, lengths))
        return len(sequence.tokens) - shared_tokens

    def should_defer(self, sequence: Sequence) -> bool:
        """Return whether the request should wait for a running one that is about to compute more of its prompt.

        This is how the `n` choices of a call share one prefill. The running request must be at least as urgent, and
        must keep the taps and the prompt logprobs that the waiting request needs.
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
            if sequence.scores_prompt:
                hit = self.scored_prompts.predict_hit(sequence, text, leader, leader_text)
            else:
                hit = self.align_hit(sequence, min(text.match(leader_text), leader.prompt_length))
            if self._arrange_future_hit(leader, leader_text, hit):
                return True
        return False

    def align_hit(self, sequence: Sequence, cached_tokens: int) -> int:
        """Return how many of the `cached_tokens` the request can start from."""
        return sequence.images.find_last_cut(min(cached_tokens, sequence.max_hit_tokens), self.hit_alignment)

    # Matching

    def _make_text(self, sequence: Sequence) -> CachedText:
        if not self._config.enabled:
            return CachedText()
        return CachedText(sequence.tokens, sequence.prompt_length, sequence.request.cache_salt, sequence.images)

    def _find_longest_hit(self, sequence: Sequence, text: CachedText, matches: Matches) -> PrefixHit:
        """Return the longest hit, without changing anything. A free slot wins a tie."""
        longest_hit = self._find_longest_kv_hit(sequence, matches)
        if not longest_hit.length:
            return PrefixHit(CachedText())
        if self.slots.allows_unaligned_hit(sequence):
            lengths = {
                cached_text: min(
                    text.match_tail(cached_text, common_tokens), cached_text.kv_tokens, sequence.max_hit_tokens
                )
                for cached_text, common_tokens in matches.items()
                if common_tokens >= longest_hit.length
            }
            source = max(lengths, key=lambda cached_text: lengths[cached_text])
            return PrefixHit(source, lengths[source])
        sources = (
            cached_text
            for cached_text, common_tokens in matches.items()
            if min(common_tokens, cached_text.cached_tokens) >= longest_hit.length
        )
        return longest_hit._replace(source=next(sources))

    def _find_longest_kv_hit(self, sequence: Sequence, matches: Matches) -> PrefixHit:
        """Return the longest hit that has its KV entries, whether or not it has a state.

        It is shortened to the tokens whose taps are cached. The others would be missing from the drafter's context.
        """
        source = max(matches, key=lambda other: min(matches[other], other.cached_tokens), default=CachedText())
        length = self.align_hit(sequence, min(matches.get(source, 0), source.cached_tokens))
        if length and sequence.request.speculate and self._taps is not None:
            whole_blocks = source.tokens[: round_up(length, BLOCK)]
            tokens_with_taps = self._taps.count_cached_tokens(whole_blocks, source.tap_salt, len(sequence.tokens))
            length = self.align_hit(sequence, min(length, tokens_with_taps))
        return PrefixHit(source, length, taps=self.index.copy_last_taps(source, length))

    def _claim_hit(self, text: CachedText, matches: Matches, hit: PrefixHit) -> PrefixHit:
        """Secure what the hit needs besides KV entries, before anything is evicted. Return it, or else a miss."""
        return hit

    def _set_up_states(self, sequence: Sequence, text: CachedText, hit: PrefixHit) -> None:
        """Restore the hit's state and plan the checkpoints, if the target has states. The request has its slot."""

    def _arrange_future_hit(self, leader: Sequence, leader_text: CachedText, hit: int) -> bool:
        """Return whether it is worth waiting until the running request `leader` has computed its first `hit` tokens.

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
        old_messages = source.tokens[: max(0, source.prompt_length - UNSTABLE_TAIL_TOKENS)]
        is_next_turn = len(text.tokens) > source.prompt_length and text.tokens[: len(old_messages)] == old_messages
        return is_next_turn or source.cached_tokens <= 3 * covered_tokens

    def _count_covered_tokens(self, text: CachedText, source: CachedText) -> int:
        """Count the KV entries of the source that the new text makes redundant."""
        return text.cached_tokens

    def _fits_beside(self, sequence: Sequence, hit: PrefixHit) -> bool:
        """Return whether the KV pool can hold the new request, its source and the running requests all at once."""
        lengths = {slot: len(other.tokens) for slot, (other, _) in self.running.items()}
        lengths[self.slots.slots_by_text()[hit.source]] = hit.source.kv_tokens
        new_tokens = len(sequence.tokens) - self.transfers.count_shareable(hit.length)
        return self.slots.shared.count(lengths) + new_tokens <= self.pool.capacity_tokens

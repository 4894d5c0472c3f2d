"""The prefix cache for a target with a recurrent state, where a hit can end only at a position whose state was saved.

A *text* is the prompt and the answer of one request, and a *slot* is one request's region of the KV cache. The *RAM
tier* holds what is offloaded from slots. A *leader* is a running request whose prefix a waiting request will reuse.

A state is as large as the KV entries of a thousand tokens or more, so few are saved. A request gets *checkpoints* where
later prompts are likely to branch off, and its state is offloaded to the RAM tier as it passes each checkpoint. The
state at the end of an answer stays in its slot, and is offloaded only if the text loses that slot. A text that starts
from a hit *inherits* the states of that prefix.

A state reaches another slot only through the RAM tier. If no memory can be freed there, the request waits if its hit is
on disk, and otherwise takes a shorter hit.
"""

from dspark.models.segments import Target
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.checkpoints import REASONING_END, CheckpointPolicy
from dspark_spark.engine.cache.config import CacheConfig
from dspark_spark.engine.cache.index import CachedState, CachedText
from dspark_spark.engine.cache.prefix_cache import PrefixCache, PrefixHit
from dspark_spark.engine.cache.slot_table import Matches
from dspark_spark.engine.cache.transfers import HostBuffer
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.text import EngineTokenizer


def _may_take_over(hit: PrefixHit, texts_by_free_slot: dict[int, CachedText]) -> bool:
    """Return whether the source's slot is free, and the hit is worth evicting the rest of the source."""
    is_free = hit.source in texts_by_free_slot.values()
    return is_free and (len(texts_by_free_slot) == 1 or hit.source.cached_tokens <= 3 * hit.length)


class StateCache(PrefixCache):
    """A prefix cache that also saves and restores recurrent states. `contexts` is None without a drafter."""

    def __init__(
        self, model: Target, config: CacheConfig, tokenizer: EngineTokenizer, contexts: DraftContexts | None
    ) -> None:
        super().__init__(model, config, contexts.client.taps if contexts else None)
        self._policy = CheckpointPolicy(
            eos_ids=frozenset(tokenizer.eos_ids),
            reasoning_end_ids=tokenizer.encode(REASONING_END),
            max_num_batched_tokens=config.max_num_batched_tokens,
            stride_tokens=config.stride_tokens,
            min_gain_tokens=config.min_gain_tokens,
            cuts_anywhere=self._cuts_anywhere,
            can_save_states=self.ram_tier.can_hold_states,
        )
        self._contexts = contexts
        self._claimed_buffer: HostBuffer | None = None
        """The buffer of the hit's state, which stays pinned while a request is given its slot."""

    def save_checkpoints(self, sequence: Sequence, new_tokens: int = 0) -> None:
        self._policy.add_at_reasoning_end(sequence, new_tokens)
        while sequence.checkpoints and sequence.checkpoints[0] <= sequence.computed:
            self.slots.index_running()
            self._save_state(sequence, sequence.checkpoints.pop(0))
            self._policy.add_next_in_answer(sequence)

    def release(self, sequence: Sequence, keep: bool) -> None:
        """Free the request's slot, and index the state that stays in it."""
        slot = sequence.slot
        end = sequence.computed
        super().release(sequence, keep)
        text = self.free[slot]
        sequence.checkpoints = []
        has_kv_entries = end == text.cached_tokens or (self._cuts_anywhere and text.cached_tokens > 0)
        if keep and has_kv_entries and end > text.last_state_position and not sequence.lost_state:
            self.index.attach_state(text, CachedState(end, slot, taps=sequence.last_taps), expects_hit=True)

    def _find_longest_hit(self, sequence: Sequence, text: CachedText, matches: Matches) -> PrefixHit:
        max_hit = sequence.max_hit_tokens
        candidates = [  # each is a source text and one of its states
            (cached_text, state)
            for cached_text, common_tokens in matches.items()
            for position, state in cached_text.states.items()
            if position <= max_hit
            and position < common_tokens + BLOCK
            and text.equals_between(cached_text, common_tokens, position)  # hashes cover only whole blocks
        ]
        candidates += self._find_transient_states(sequence, text, matches)
        # A drafter that reads the target's hidden states (taps) needs those to be cached too.
        if candidates and sequence.request.speculate and self._taps is not None:
            longest_position = max(state.position for _, state in candidates)
            tokens_with_taps = self._taps.count_cached_tokens(
                sequence.tokens[:longest_position], text.tap_salt, len(sequence.tokens)
            )
            candidates = [(cached_text, state) for cached_text, state in candidates if state.has_taps(tokens_with_taps)]
        # The latest state comes first. Among equal positions, the source with the longest common prefix does.
        candidates.sort(key=lambda pair: (pair[1].position, matches[pair[0]]), reverse=True)
        for source, state in candidates:
            hit = PrefixHit(source, state.position, state, state.taps)
            if self._can_copy_state(hit) or _may_take_over(hit, self.free):
                return hit
        return PrefixHit(CachedText())

    def _can_copy_state(self, hit: PrefixHit) -> bool:
        """Return whether the hit's state can be copied into another slot, which needs a buffer in the RAM tier."""
        return hit.state is None or hit.state.buffer is not None or self.ram_tier.can_reserve_state(hit.length)

    def _fits_beside(self, sequence: Sequence, hit: PrefixHit) -> bool:
        return super()._fits_beside(sequence, hit) and self._can_copy_state(hit)

    def _claim_hit(self, text: CachedText, matches: Matches, hit: PrefixHit) -> PrefixHit:
        # The text inherits all states now, because the source may be evicted before they are pruned.
        for state in list(hit.source.states.values()):
            if state.position <= hit.length:
                self.index.attach_state(text, state, expects_hit=False)
        self._claimed_buffer = hit.state.buffer if hit.state else None
        if self._claimed_buffer is not None:
            self.ram_tier.pin_state(self._claimed_buffer)
        text.predicted_branches = self._policy.predict_branches(text, matches, hit.length)
        return hit

    def _set_up_states(self, sequence: Sequence, text: CachedText, hit: PrefixHit) -> None:
        self._queue_state(hit, sequence.slot)
        if self._claimed_buffer is not None:
            self.ram_tier.unpin_state(self._claimed_buffer)
            self._claimed_buffer = None
        expected = self._plan_checkpoints(sequence, text)
        self._prune_inherited_states(text, expected, hit.length)

    def _queue_state(self, hit: PrefixHit, slot: int) -> None:
        """Queue the transfers that bring the hit's state into the slot, if it is not there."""
        if self._claimed_buffer is not None:
            self.transfers.add_state(self._claimed_buffer, slot, hit.length)
        elif hit.state is not None and hit.state.slot != slot:
            buffer = self.ram_tier.reserve_state(hit.length)
            self.transfers.add_state(hit.state.slot, buffer, hit.length)
            self.transfers.add_state(buffer, slot, hit.length)

    def _find_transient_states(
        self, sequence: Sequence, text: CachedText, matches: Matches
    ) -> list[tuple[CachedText, CachedState]]:
        """Return states that are not in the index, but can be derived for this one hit. Each comes with its source."""
        return []

    def _count_covered_tokens(self, text: CachedText, source: CachedText) -> int:
        return min(text.match(source), source.cached_tokens)

    def _arrange_future_hit(self, leader: Sequence, leader_text: CachedText, hit: int) -> bool:
        """Give the leader a checkpoint at `hit` unless one is near. Return whether to wait for such a checkpoint."""
        spares = leader_text.spare_checkpoints
        upcoming = [position for position in leader.checkpoints if position <= hit and position not in spares]
        nearest = max([leader_text.find_state_position(hit), *upcoming])
        is_worth_a_state = hit - nearest >= max(1, self._config.min_gain_tokens)
        if self.ram_tier.can_hold_states and hit > leader.computed and is_worth_a_state:
            spares.discard(hit)
            leader.checkpoints = sorted({*leader.checkpoints, hit})
            return True
        return bool(upcoming)

    def _plan_checkpoints(self, sequence: Sequence, text: CachedText) -> set[int]:
        """Turn the predicted branches after the hit into aligned checkpoints, and add spare ones.

        Return the positions of the inherited states that serve the branches within the hit.
        """
        hit = sequence.computed
        if sequence.only_scores and self.ram_tier.can_hold_states:
            # An evaluation's next prompt has another choice as its last token, and needs the logits before that.
            text.predicted_branches.append(max(0, text.prompt_length - 2))
        checkpoints = set()
        expected_positions = set()
        for branch in text.predicted_branches:
            aligned = text.images.find_last_cut(branch, self.hit_alignment)
            if aligned > hit:
                checkpoints.add(aligned)
            else:
                expected_positions.add(text.find_state_position(branch))
        spares = {
            text.images.find_last_cut(position, self.hit_alignment)
            for position in self._policy.place_spares(text.prompt_length, hit)
        }
        text.spare_checkpoints = {position for position in spares - checkpoints if position > hit}
        sequence.checkpoints = sorted(checkpoints | text.spare_checkpoints)
        self._policy.add_next_in_answer(sequence)
        return expected_positions

    def _prune_inherited_states(self, text: CachedText, expected: set[int], hit: int) -> None:
        """Keep the states at which a hit is `expected`, and a few spare ones. Detach the others."""
        offloaded_positions = sorted(position for position, state in text.states.items() if state.buffer is not None)
        first_spare = min(text.states.keys() - expected, default=0)
        spares = {hit, first_spare, *self._policy.select_states_to_keep(offloaded_positions, expected, hit)}
        for position, state in list(text.states.items()):
            if position in expected or position in spares:
                self.index.attach_state(text, state, expects_hit=position in expected)
            else:
                self.index.detach_state(text, state)
        hit_state = text.states.get(hit)
        # It exists only in a slot, where the next pass overwrites it.
        if hit_state is not None and hit_state.buffer is None:
            is_offloaded = hit in expected and self.ram_tier.insert_state(hit_state)
            if not is_offloaded:
                self.index.remove_state(hit_state)

    def _save_state(self, sequence: Sequence, position: int) -> None:
        """Offload the request's state at a checkpoint, unless an equal one is in the RAM tier already.

        Every text with the same prefix becomes a holder, so that the state lasts as long as any of them.
        """
        _, text = self.running[sequence.slot]
        is_spare = position in text.spare_checkpoints
        if is_spare and not self.ram_tier.state_fits(position):
            return
        taps = self._contexts.last_taps(sequence, position) if self._contexts else None
        texts_with_prefix = [
            other
            for other, common_tokens in self.slots.match(text).items()
            if min(common_tokens, other.cached_tokens) >= position
        ]
        equal_states = (other.states[position] for other in texts_with_prefix if position in other.states)
        state = next((equal for equal in equal_states if equal.buffer is not None), None)
        if state is None:
            state = CachedState(position, sequence.slot, taps=taps)
        self.index.attach_state(text, state, expects_hit=position <= text.prompt_length and not is_spare)
        if state.buffer is None and not self.ram_tier.insert_state(state):
            self.index.remove_state(state)
            return
        if state.slot == sequence.slot:  # the next pass would overwrite the state before it is copied
            offloads = [transfer for transfer in self.transfers.pending if transfer.destination is state.buffer]
            self.transfers.block(state.slot, offloads)
        for other in texts_with_prefix:
            if position not in other.states and other.cached_tokens >= position:  # it may just have been evicted
                self.index.attach_state(other, state, expects_hit=False)

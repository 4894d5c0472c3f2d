"""The RAM tier of the prefix cache, to which texts are offloaded when they lose their slots (`--prefix-cache-gib`).

A *text* is the prompt and the answer of one request, and a *slot* is one request's region of the KV cache. A text's
*unique* tokens are those that no other cached text has.

The tier's capacity also covers the recurrent *states* of a hybrid model, the logprobs of prompts (*scores*), and the
offloaded texts' *taps* (hidden states that a drafter reads). Only the target can interpret a buffer's content.

A prefix that several texts have in common is copied and counted once (`shared_pieces`).

Invariants:

- `used_bytes` never exceeds the capacity. A buffer counts from the moment at which its transfer is queued.
- A state counts for as long as it is *in transit* to a slot, or to or from the disk, even if no text holds it. Evicting
  it meanwhile would free nothing.
- A state that is larger than the whole tier is not counted. One such state at a time may be copied from slot to slot,
  or the `n` choices of a call would each compute their prompt.
- No entry is evicted to make room for an entry with a lower eviction cost.

Of a text that is larger than the whole tier, only the beginning is offloaded.
"""

import math
from bisect import bisect_right
from typing import Any, cast

from dspark.models.segments import SavingTarget, Target
from dspark.sampling.logprobs import TokenLogprob
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedState, CachedText, PrefixIndex, round_down, round_up
from dspark_spark.engine.cache.score_cache import ScoreCache
from dspark_spark.engine.cache.shared_pieces import SharedPrefix, count_repeated_pieces, find_shared_prefix
from dspark_spark.engine.cache.transfers import HostBuffer, TransferQueue

MAX_OFFLOADED_TEXTS = 256
"""The limit on the number of texts, which exists because every new request is compared with each of them."""
MAX_COPIED_PER_UNIQUE_TOKEN = 64
"""A text is offloaded only if at least one in this many of its tokens is unique. Otherwise recomputing is cheaper."""
MAX_QUEUED_COPIES = 4
"""A paged target offloads no text behind this many copies of texts. Its hundreds of slots can change hands faster than
their texts can be copied, and each new request waits for the copy out of its slot."""
SCORES_DIVISOR = 8
"""The logprobs of prompts take at most one part in this many of the tier. They are useless without KV entries."""

type Evictable = CachedText | CachedState | ScoreCache


class RamTier:
    """The offloaded texts and states, and the policy that inserts and evicts them.

    Hits are multiples of `hit_alignment`. A text with fewer than `min_unique_tokens` is not offloaded.
    """

    def __init__(
        self,
        model: Target,
        kv_cache: Any,
        index: PrefixIndex,
        transfers: TransferQueue,
        *,
        capacity_bytes: int,
        tap_bytes_per_token: int,
        hit_alignment: int,
        min_unique_tokens: int,
    ) -> None:
        self.buffers: dict[CachedText, HostBuffer] = {}
        self.scores = ScoreCache(capacity_bytes // SCORES_DIVISOR)
        self.can_hold_states = capacity_bytes > 0 and capacity_bytes >= model.description.state_bytes(BLOCK)
        self._model = cast(SavingTarget, model)
        self._kv_cache = kv_cache
        self._index = index
        self._transfers = transfers
        self.capacity_bytes = capacity_bytes
        self._tap_bytes_per_token = tap_bytes_per_token
        self._hit_alignment = hit_alignment
        self._min_unique_tokens = min_unique_tokens
        self._pinned_states: list[HostBuffer] = []
        self._repeated_bytes: int | None = 0
        """The bytes that sharing saves, or None if the texts have changed. The metrics need it in every step."""

    @property
    def used_bytes(self) -> int:
        """The size of all texts with their taps, of all states, and of the logprobs."""
        if self._repeated_bytes is None:
            repeated_tokens = self._transfers.piece_tokens * count_repeated_pieces(self.buffers.values())
            self._repeated_bytes = self.count_text_bytes(repeated_tokens)
        states = (state.buffer for state in self._index.offloaded_states if state.buffer is not None)
        buffers = {*self.buffers.values(), *states, *self.find_states_in_transit()}
        return self.scores.used_bytes + sum(buffer.size_bytes for buffer in buffers) - self._repeated_bytes

    @property
    def is_full_of_texts(self) -> bool:
        return len(self.buffers) >= MAX_OFFLOADED_TEXTS

    def find_states_in_transit(self) -> set[HostBuffer]:
        """Return the buffers of the states that are pinned, or that a transfer has yet to restore."""
        sources = (transfer.source for transfer in self._transfers.pending if transfer.state_position is not None)
        return {*self._pinned_states, *(source for source in sources if isinstance(source, HostBuffer))}

    def pin_state(self, buffer: HostBuffer) -> None:
        """Count a state's buffer as in transit until `unpin_state`. It must be in this tier, or just reserved."""
        self._pinned_states.append(buffer)

    def unpin_state(self, buffer: HostBuffer) -> None:
        self._pinned_states.remove(buffer)

    def can_reserve_state(self, position: int) -> bool:
        """Return whether there is room for the state of a hit at `position`, after evicting only cheaper entries.

        The state saves `position` tokens of prefill, so that number is compared with the entries' eviction costs.
        """
        if self.state_fits(position):
            return True
        size_bytes = self._model.description.state_bytes(position)
        if size_bytes > self.capacity_bytes:
            return not self.find_states_in_transit()
        staying_buffers = self.find_states_in_transit()
        staying_bytes = 0
        for entry, cost in self._list_eviction_costs(pinned=None).items():
            if cost <= position:
                continue
            if isinstance(entry, ScoreCache):
                staying_bytes += entry.used_bytes
                continue
            buffer = entry.buffer if isinstance(entry, CachedState) else self.buffers[entry]
            if buffer:
                staying_buffers.add(buffer)
        staying_bytes += sum(buffer.size_bytes for buffer in staying_buffers)
        staying_bytes -= self.count_text_bytes(self._transfers.piece_tokens * count_repeated_pieces(staying_buffers))
        return staying_bytes + size_bytes <= self.capacity_bytes

    def reserve_state(self, position: int) -> HostBuffer:
        """Evict for a state that `can_reserve_state` has allowed. Return an empty buffer, to be put in transit."""
        size_bytes = self._model.description.state_bytes(position)
        if size_bytes > self.capacity_bytes:
            return HostBuffer()
        self._evict_for_state(position, max_cost=math.inf)
        return HostBuffer(size_bytes)

    def state_fits(self, position: int) -> bool:
        """Return whether a further state, at this position, fits without evicting anything."""
        return self.used_bytes + self._model.description.state_bytes(position) <= self.capacity_bytes

    def insert(self, text: CachedText, slot: int, pinned: CachedText | None = None, keep_tokens: int = 0) -> bool:
        """Offload as much of a text as is worth the memory, and evict the rest. Return whether any was offloaded.

        Args:
            slot: the slot that the text is losing.
            pinned: a text of this tier that is about to be restored, and must not be evicted.
            keep_tokens: the leading tokens that stay in the slot, unless more than that can be offloaded.
        """
        target = self._model.description
        text_copies = [each for each in self._transfers.pending if not each.is_link and each.state_position is None]
        is_congested = target.is_paged and len(text_copies) >= MAX_QUEUED_COPIES
        if self.capacity_bytes and text.cached_tokens and target.saves_prefixes and not is_congested:
            fitting_tokens = self._count_fitting_tokens(text, pinned)
            if fitting_tokens < text.cached_tokens:
                self._index.evict(text, max(fitting_tokens, keep_tokens))
            if fitting_tokens > keep_tokens and self._is_worth_offloading(text):
                self._offload_last_state(text, pinned)
                if self._evict_until_fits(text, pinned):
                    self._offload(text, slot)
                    return True
        usable_tokens = self._index.longest_hit(text, round_down(keep_tokens, BLOCK))
        self._index.evict(text, round_up(usable_tokens, BLOCK))
        return False

    def insert_state(self, state: CachedState, pinned: CachedText | None = None) -> bool:
        """Offload a state that exists only in its slot, if it is worth the memory. Return whether it was."""
        if not self._evict_for_state(state.position, self._index.state_eviction_cost(state), pinned):
            return False
        state.buffer = HostBuffer(self._model.description.state_bytes(state.position))
        self._transfers.add_state(state.slot, state.buffer, state.position)
        self._index.offloaded_states[state] = None
        return True

    def insert_scores(self, text: CachedText, start: int, logprobs: list[TokenLogprob]) -> None:
        """Keep the logprobs of the text's tokens from position `start`, and evict whatever is cheapest for them."""
        self.scores.store(text, start, logprobs)
        self.scores.last_used = self._index.clock
        while self.scores.used_bytes and self.used_bytes > self.capacity_bytes:
            self._evict_cheapest(max_cost=math.inf, pinned=None)

    def add_buffer(self, text: CachedText, buffer: HostBuffer) -> None:
        """Count a text's buffer from now on. The caller has made room for it."""
        self.buffers[text] = buffer
        self._repeated_bytes = None

    def remove(self, text: CachedText) -> None:
        """Remove a text, without counting it as evicted."""
        self._transfers.evict_buffer(self.buffers.pop(text))
        self._repeated_bytes = None
        self._index.remove(text)

    def evict_failed(self, buffer: HostBuffer) -> None:
        """Evict the text or state whose buffer could not be filled."""
        for state in list(self._index.offloaded_states):
            if state.buffer is buffer:
                self._evict_state(state)
        for text in list(self.buffers):
            if self.buffers[text] is buffer:
                self._evict_text(text)

    def _count_fitting_tokens(self, text: CachedText, pinned: CachedText | None) -> int:
        """Count the leading tokens that would fit beside the text's last state if all but `pinned` were evicted."""
        in_transit = self.find_states_in_transit()
        budget_bytes = self.capacity_bytes - sum(buffer.size_bytes for buffer in in_transit)
        if pinned is not None:
            budget_bytes -= self.buffers[pinned].size_bytes
            budget_bytes += self.count_text_bytes(self._find_shared_prefix(text, {pinned: self.buffers[pinned]}).length)
        if text.states and text.states[text.last_state_position].buffer not in in_transit:
            budget_bytes -= self._model.description.state_bytes(text.last_state_position)
        lengths = range(self._hit_alignment, text.cached_tokens + 1, self._hit_alignment)
        return self._hit_alignment * bisect_right(lengths, budget_bytes, key=self.count_text_bytes)

    def _is_worth_offloading(self, text: CachedText) -> bool:
        threshold = max(1, self._min_unique_tokens, text.cached_tokens // MAX_COPIED_PER_UNIQUE_TOKEN)
        return self._index.count_unique_tokens(text) >= threshold

    def _offload_last_state(self, text: CachedText, pinned: CachedText | None) -> None:
        """Offload or evict the state at the end of the answer, which so far exists only in the slot."""
        state = text.states.get(text.last_state_position)
        if state is None or state.buffer is not None:
            return
        gained_tokens = state.position - text.find_state_position(state.position - 1)
        if gained_tokens < self._hit_alignment or not self.insert_state(state, pinned):
            self._evict_state(state)

    def _offload(self, text: CachedText, slot: int) -> None:
        length = self._index.longest_hit(text)
        if round_down(length, BLOCK) < text.cached_tokens:
            self._index.truncate(text, round_down(length, BLOCK))
        buffer = HostBuffer(self.count_text_bytes(length))
        self._find_shared_prefix(text, self.buffers).share_with(buffer)
        self.add_buffer(text, buffer)
        text.tail_end = 0
        # An evicted buffer keeps its memory while it is being restored. The new one may have to wait for that memory.
        evicted_by_transfer = {
            transfer: transfer.source
            for transfer in self._transfers.pending
            if isinstance(transfer.source, HostBuffer) and transfer.source.is_evicted
        }
        evicted_bytes = sum(evicted.size_bytes for evicted in evicted_by_transfer.values())
        must_wait = self.used_bytes + evicted_bytes > self.capacity_bytes
        self._transfers.add_kv(slot, buffer, length, evicted_by_transfer if must_wait else ())

    def _find_shared_prefix(self, text: CachedText, buffers: dict[CachedText, HostBuffer]) -> SharedPrefix:
        return find_shared_prefix(text, self._index.longest_hit(text), buffers, self._transfers.piece_tokens)

    def _evict_until_fits(self, text: CachedText, pinned: CachedText | None) -> bool:
        """Evict cheaper entries until the text fits. Return whether it does."""
        while self._is_worth_offloading(text):  # an eviction may take one of the text's own states
            shared_tokens = self._find_shared_prefix(text, self.buffers).length  # an eviction may shorten it
            size_bytes = self.count_text_bytes(self._index.longest_hit(text) - shared_tokens)
            lacks_memory = self.used_bytes + size_bytes > self.capacity_bytes
            if not lacks_memory and not self.is_full_of_texts:
                return True
            if not self._evict_cheapest(self._index.eviction_cost(text), pinned, only_texts=not lacks_memory):
                break
        return False

    def _evict_for_state(self, position: int, max_cost: float, pinned: CachedText | None = None) -> bool:
        """Evict entries that cost at most `max_cost` until a state at this position fits. Return whether it does."""
        while not self.state_fits(position):
            if not self._evict_cheapest(max_cost, pinned):
                return False
        return True

    def _list_eviction_costs(self, pinned: CachedText | None, *, only_texts: bool = False) -> dict[Evictable, float]:
        costs: dict[Evictable, float] = {
            text: self._index.eviction_cost(text) for text in self.buffers if text is not pinned
        }
        if not only_texts:
            in_transit = self.find_states_in_transit()
            evictable = (state for state in self._index.offloaded_states if state.buffer not in in_transit)
            costs |= {state: self._index.state_eviction_cost(state) for state in evictable}
            if self.scores.used_bytes:
                costs[self.scores] = len(self.scores) / (1 + self._index.clock - self.scores.last_used)
        return costs

    def _evict_cheapest(self, max_cost: float, pinned: CachedText | None, *, only_texts: bool = False) -> bool:
        """Evict the entry with the lowest eviction cost, unless that exceeds `max_cost`. Return whether one went."""
        costs = self._list_eviction_costs(pinned, only_texts=only_texts)
        cheapest = min(costs, key=lambda entry: costs[entry], default=None)
        if cheapest is None or costs[cheapest] > max_cost:
            return False
        if isinstance(cheapest, CachedState):
            self._evict_state(cheapest)
        elif isinstance(cheapest, ScoreCache):
            cheapest.clear()
        else:
            self._evict_text(cheapest)
        return True

    def _evict_text(self, text: CachedText) -> None:
        self._index.evicted_tokens += self._index.count_unique_tokens(text)
        self.remove(text)

    def _evict_state(self, state: CachedState) -> None:
        """Evict the state, and count the tokens that no hit can use without it."""
        holders = list(state.holders)
        tokens_before = sum(map(self._index.count_unique_tokens, holders))
        self._index.remove_state(state)
        tokens_after = sum(map(self._index.count_unique_tokens, holders))
        self._index.evicted_tokens += tokens_before - tokens_after

    def count_text_bytes(self, length: int) -> int:
        """Return the size of `length` offloaded tokens with their taps. Each piece is saved separately."""
        whole_pieces, remainder = divmod(length, self._transfers.piece_tokens)
        size_bytes = length * self._tap_bytes_per_token
        if whole_pieces:
            size_bytes += whole_pieces * self._model.saved_bytes(self._kv_cache, self._transfers.piece_tokens)
        if remainder:
            size_bytes += self._model.saved_bytes(self._kv_cache, remainder)
        return size_bytes

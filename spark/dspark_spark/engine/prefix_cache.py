"""The target's KV cache by slot: whose rows each slot holds, also after their request has ended.

A new request starts from the longest prefix that any slot holds. It takes over a free slot whose prompt it continues.
Otherwise the prefix is copied into the slot that has been free for longest.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from dspark.models.segments import Target
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.sequence import Sequence


@dataclass(frozen=True, slots=True)
class _Prefix:
    """What a slot holds: valid rows for the first `count` of `tokens`."""

    tokens: list[int] = field(default_factory=list)
    count: int = 0
    prompt_length: int = 0
    salt: str = ""

    def shared(self, tokens: list[int], salt: str, most: int, grain: int) -> int:
        """How many of these tokens it has rows for: at most `most`, and a multiple of `grain`."""
        start, limit = 0, min(self.count, most) if salt == self.salt else 0
        while (end := start + grain) <= limit and tokens[start:end] == self.tokens[start:end]:
            start = end
        return start


class PrefixCache:
    """Owns `rows`, the target's cache. `free` has the slots without a request, the next one to be reused first.

    chunk: where prompts are cut. taps: where the taps of the same positions are cached; None without a drafter.
    """

    def __init__(
        self,
        model: Target,
        slots: int,
        length: int,
        *,
        enabled: bool,
        chunk: int,
        taps: KeptContexts | None,
    ) -> None:
        self.rows = model.new_cache(slots, length)
        self.free = {slot: _Prefix() for slot in range(slots)}
        self._model, self._enabled, self._taps = model, enabled, taps
        self._running: dict[int, Sequence] = {}
        self._written = [0] * slots  # by earlier requests: these positions still take memory
        self._cut_invariant = model.description.cut_invariant
        # Where the last bits of a row depend on its chunk, a hit must end where a fresh prompt is cut too.
        self._grain = BLOCK if self._cut_invariant else math.lcm(BLOCK, chunk)

    def positions(self, sequence: Sequence) -> int:
        """What a running request takes of the memory, its whole prompt included."""
        return max(self._written[sequence.slot], len(sequence.tokens))

    def take(self, sequence: Sequence, thrifty: bool) -> None:
        """Give the request a free slot, and count what is cached of its tokens as computed.

        thrifty: first give back the memory of the slot's last request, though taking it again costs time.
        """
        source, hit = self._longest_hit(sequence)
        continues = hit and source in self.free and self.free[source].prompt_length - hit <= self._grain
        slot = source if continues else next(iter(self.free))
        if thrifty and slot == source and self._written[slot] - len(sequence.tokens) > hit:
            # Memory goes back by whole slots, and this one holds more of an old text than the hit is worth.
            slot = next((other for other in self.free if other != source), source)
            hit = hit if slot != source else 0
        if thrifty and not (hit and slot == source):
            self._give_back(slot)
        if hit and slot != source:
            self._model.copy_rows(self.rows, source, slot, hit)
        self._running[slot] = sequence
        sequence.slot, sequence.computed = slot, hit
        self._drop_prefix(slot)

    def release(self, sequence: Sequence, keep: bool) -> None:
        """Free the request's slot. keep: later requests may use its rows."""
        slot, prefix = sequence.slot, self._prefix_of(sequence)
        self._written[slot] = self.positions(sequence)
        del self._running[slot]
        self.free[slot] = prefix
        if not (keep and self._enabled and prefix.count >= self._grain):
            self._forget(slot)

    def shrink(self, positions: int) -> None:
        """Give back the memory of free slots until they hold at most so many positions."""
        excess = sum(self._written[slot] for slot in self.free) - positions
        for slot in list(self.free):
            if excess > 0 and self._written[slot]:
                excess -= self._written[slot]
                self._give_back(slot)
                self._forget(slot)

    def is_coming(self, sequence: Sequence) -> bool:
        """Whether a request that is as urgent is about to compute more of this one's prompt, as for `n` choices."""
        return self._enabled and any(
            other.computed < other.prompt_length
            and other.request.priority <= sequence.request.priority
            and other.request.speculate >= sequence.request.speculate
            and self._shared(sequence, _Prefix(other.tokens, other.prompt_length, 0, other.request.cache_salt))
            > other.computed + BLOCK
            for other in self._running.values()
        )

    def _give_back(self, slot: int) -> None:
        self._written[slot] = 0
        self._model.free_slot(self.rows, slot)

    def _forget(self, slot: int) -> None:
        self._drop_prefix(slot)
        self.free = {slot: _Prefix(), **self.free}

    def _drop_prefix(self, slot: int) -> None:
        """Its taps go too, as far as no other slot has their rows: they would crowd out taps that can still be hit."""
        gone = self.free.pop(slot)
        if self._enabled and self._taps is not None:
            running = (_Prefix(s.tokens, s.computed, salt=s.request.cache_salt) for s in self._running.values())
            kept = [p.shared(gone.tokens, gone.salt, p.count, BLOCK) for p in (*self.free.values(), *running)]
            self._taps.discard(gone.tokens, max(kept, default=0), gone.salt)

    def _prefix_of(self, sequence: Sequence) -> _Prefix:
        count = sequence.computed if self._cut_invariant else min(sequence.computed, sequence.prompt_length)
        return _Prefix(sequence.tokens, count, sequence.prompt_length, sequence.request.cache_salt)

    def _longest_hit(self, sequence: Sequence) -> tuple[int, int]:
        """The slot, a free one on ties, and how many positions."""
        if not self._enabled:
            return 0, 0
        prefixes = self.free | {slot: self._prefix_of(other) for slot, other in self._running.items()}
        hits = {slot: self._shared(sequence, prefix) for slot, prefix in prefixes.items()}
        source = max(hits, key=hits.__getitem__)
        hit = hits[source]
        if hit and sequence.request.speculate and self._taps is not None:
            # Without their taps, cached positions would be missing from the drafter's context.
            hit = self._taps.cached(sequence.tokens[:hit], sequence.request.cache_salt)
        return source, hit - hit % self._grain

    def _shared(self, sequence: Sequence, prefix: _Prefix) -> int:
        """Positions that the request can use: none whose logits it needs."""
        most = 0 if sequence.scores_prompt else len(sequence.tokens) - 1
        return prefix.shared(sequence.tokens, sequence.request.cache_salt, most, self._grain)

"""The target's KV cache by slot: whose rows each slot holds, also after their request has ended.

A new request starts from the longest prefix that any slot or saved text holds. It takes over a free slot whose text it
continues. Otherwise the prefix is copied into the free slot whose text is worth least, and that text is saved.
"""

from __future__ import annotations

import math

from dspark.models.message_ends import OPENING
from dspark.models.segments import Target
from dspark.process.device_health import if_memory_allows
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.held_texts import HeldTexts, Text
from dspark_spark.engine.cache.saved_prefixes import SavedPrefixes
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.metrics import PrefixCounts


class PrefixCache:
    """Owns `rows`, the target's cache. `free` has the slots without a request: empty ones first, then the oldest.

    chunk: where prompts are cut. taps: where the taps of the same positions are cached; None without a drafter.
    saved_bytes: the memory for prefixes beyond the slots.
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
        saved_bytes: int = 0,
    ) -> None:
        self.rows = model.new_cache(slots, length)
        self.free = {slot: Text() for slot in range(slots)}
        self._model, self._enabled, self._chunk, self._taps = model, enabled, chunk, taps
        self._running: dict[int, tuple[Sequence, Text]] = {}
        self._written = [0] * slots  # by earlier requests: these positions still take memory
        self._cuts_anywhere = model.description.cuts_anywhere
        # Where the last bits of a row depend on its chunk, a hit must end where a fresh prompt is cut too.
        self._grain = BLOCK if self._cuts_anywhere else math.lcm(BLOCK, chunk)
        self._texts = HeldTexts(taps if enabled else None, model.description.saves_states)
        self._least = chunk // 4
        self._saved = SavedPrefixes(
            model,
            self.rows,
            self._texts,
            limit=saved_bytes,
            tap_bytes=taps.store.rows[:1].nbytes if taps else 0,
            grain=self._grain,
            least=self._least,
        )
        self._restored = 0

    def positions(self, sequence: Sequence) -> int:
        """What a running request takes of the memory, its whole prompt included."""
        return max(self._written[sequence.slot], len(sequence.tokens))

    def counts(self) -> PrefixCounts:
        return PrefixCounts(self._restored, self._texts.evicted, len(self._saved.copies), self._saved.size)

    def take(self, sequence: Sequence, thrifty: bool) -> None:
        """Give the request a free slot, and count what is cached of its tokens as computed.

        thrifty: first give back the memory of the slot's last request, though taking it again costs time.
        """
        self._texts.started += 1
        self._hold_computed()
        text = self._text_of(sequence)
        shared = self._compare(text)
        text.known, text.ended = max(shared.values(), default=0), self._texts.started
        source, hit = self._longest_hit(sequence, text, shared)
        self._texts.hold(text, hit - hit % BLOCK)  # from here on, losing the source costs only what lies behind it
        continues = bool(hit) and self._continues(text, source)
        if hit and not continues:
            self._drop_earlier_turns(text, source)
        origin = self._slots().get(source)
        slot = origin if continues and origin in self.free else self._cheapest(list(self.free))
        if thrifty and slot == origin and self._written[slot] - len(sequence.tokens) > hit:
            # Memory goes back by whole slots, and this one holds more of an old text than the hit is worth.
            slot = self._cheapest([other for other in self.free if other != origin] or [slot])
            if slot == origin:
                hit, continues = 0, False
                self._texts.cut(text)
        if continues and slot == origin:
            self._texts.cut(self.free.pop(slot))
        else:
            self._saved.offer(self.free.pop(slot), slot, needed=source if hit and origin is None else None)
        if thrifty and not (hit and slot == origin):
            self._give_back(slot)
        if hit and slot != origin and not if_memory_allows(self._copy, source, origin, slot, hit):
            hit = 0
            self._texts.cut(text)
            self._give_back(slot)
        elif hit and origin is None:
            self._restored += hit
            if continues:
                self._saved.drop(source)
            elif source.count <= 2 * hit:  # such as a system prompt, which would else age while it is in use
                source.ended = self._texts.started
        self._running[slot] = sequence, text
        sequence.slot, sequence.computed = slot, hit

    def computed(self, sequence: Sequence, new: int = 0) -> None:
        """A request with `marks` has got further. new: how many tokens it has just committed."""

    def release(self, sequence: Sequence, keep: bool) -> None:
        """Free the request's slot. keep: later requests may use its rows."""
        self._hold_computed()
        slot = sequence.slot
        self._written[slot] = self.positions(sequence)
        text = self.free[slot] = self._running.pop(slot)[1]
        text.ended = self._texts.started
        self._texts.cut(text, text.count if keep else 0)  # it may have taps of positions that no hit can reach
        if not text.count:
            self._empty(slot)

    def shrink(self, positions: int) -> None:
        """Give back the memory of free slots until they hold at most so many positions."""
        while sum(self._written[slot] for slot in self.free) > positions:
            self._hold_computed()
            slot = self._cheapest([slot for slot in self.free if self._written[slot]])
            self._saved.offer(self.free[slot], slot)
            self._give_back(slot)
            self._empty(slot)

    def is_coming(self, sequence: Sequence) -> bool:
        """Whether a request that is as urgent is about to compute more of this one's prompt, as for `n` choices."""
        ahead = [
            (other, text)
            for other, text in self._running.values()
            if other.computed < other.prompt_length
            and other.request.priority <= sequence.request.priority
            and other.request.speculate >= sequence.request.speculate
        ]
        if not ahead:
            return False
        own = self._text_of(sequence)
        return any(
            self._will_hold(other, text, self._usable(sequence, min(own.shared(text), other.prompt_length)))
            for other, text in ahead
        )

    def _copy(self, source: Text, origin: int | None, slot: int, count: int) -> None:
        if origin is None:
            self._saved.restore(source, slot, count)
        else:
            self._model.copy_rows(self.rows, origin, slot, count)

    def _will_hold(self, other: Sequence, text: Text, count: int) -> bool:
        """Whether it pays to wait for a running request that begins with the same `count` tokens."""
        return count > other.computed + BLOCK

    def _text_of(self, sequence: Sequence) -> Text:
        return Text(sequence.tokens, sequence.prompt_length, sequence.request.cache_salt) if self._enabled else Text()

    def _slots(self) -> dict[Text, int]:
        """Free ones first."""
        running = {text: slot for slot, (_, text) in self._running.items()}
        return {text: slot for slot, text in self.free.items()} | running

    def _hold_computed(self) -> None:
        """Catch up with the running requests, whose rounds do nothing for this cache."""
        for sequence, text in self._running.values() if self._enabled else ():
            text.ended = self._texts.started
            count = sequence.computed if self._cuts_anywhere else min(sequence.computed, sequence.prompt_length)
            if (count := count - count % self._grain) > text.count:
                self._texts.hold(text, count)

    def _compare(self, text: Text) -> dict[Text, int]:
        """How many tokens it shares with each text of its scope, those of free slots first.

        Whatever looks at another text's tokens must get it from here: else a hit would tell what another has sent.
        """
        return {other: text.shared(other) for other in (*self._slots(), *self._saved.copies) if other.salt == text.salt}

    def _longest_hit(self, sequence: Sequence, text: Text, shared: dict[Text, int]) -> tuple[Text, int]:
        """Where it is, on ties in a free slot, and how many positions. shared: see `_compare`."""
        hits = {other: self._usable(sequence, min(count, other.count)) for other, count in shared.items()}
        hit = max(hits.values(), default=0)
        if hit and sequence.request.speculate and self._taps is not None:
            # Without their taps, cached positions would be missing from the drafter's context.
            hit = self._usable(sequence, self._taps.cached(sequence.tokens[:hit], sequence.request.cache_salt))
        return (next(other for other in hits if hits[other] >= hit), hit) if hit else (Text(), 0)

    def _usable(self, sequence: Sequence, count: int) -> int:
        """How many of so many cached positions the request can start from: none whose logits it needs."""
        count = 0 if sequence.scores_prompt else min(count, len(sequence.tokens) - 1)
        return count - count % self._grain

    def _continues(self, text: Text, source: Text) -> bool:
        """Whether the source is of no further use once `text`, which holds its hit, has been computed."""
        common = self._in_common(text, source)
        if min(source.prompt_length, source.count) - common > self._grain:
            return False
        # Short prompts differ in their last block only. So a long answer gives way only to its own next turn.
        asked = source.tokens[: max(0, source.prompt_length - OPENING)]
        is_next_turn = len(text.tokens) > source.prompt_length and text.tokens[: len(asked)] == asked
        return is_next_turn or source.count <= 3 * common

    def _in_common(self, text: Text, source: Text) -> int:
        """The rows of the source that the text stands in for."""
        return text.count

    def _drop_earlier_turns(self, text: Text, source: Text) -> None:
        """A client that puts something behind its newest message only, such as a reminder, never continues a text.

        Each of its turns branches off near the end of the last one. A turn is over once two have passed it by.
        Another conversation with the same beginning differs: it branches off where the text was known already.
        """
        for other in (*self.free.values(), *self._saved.copies):
            shared = text.shared(other)
            near_end = other.prompt_length - shared <= max(self._chunk, shared // 16) and other.count <= 3 * shared
            if other is not source and near_end and other.known < shared < text.known:
                if other in self._saved.copies:
                    self._saved.drop(other)
                else:
                    self._texts.cut(other)
                    self._empty(self._slots()[other])

    def _cheapest(self, slots: list[int]) -> int:
        """Of these free slots, the first whose text is worth least."""
        if not self.free[slots[0]].count:
            return slots[0]
        return min(slots, key=lambda slot: self._texts.worth(self.free[slot]))

    def _give_back(self, slot: int) -> None:
        self._written[slot] = 0
        self._model.free_slot(self.rows, slot)

    def _empty(self, slot: int) -> None:
        del self.free[slot]
        self.free = {slot: Text(), **self.free}

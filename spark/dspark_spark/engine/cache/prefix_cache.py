"""The target's KV cache by slot: whose rows each slot holds, also after their request has ended.

A new request starts from the longest prefix that any slot or saved text holds. It takes over a free slot whose text it
continues. Otherwise the prefix is copied into the free slot whose text is worth least, and that text is saved.
These are the books: the copies are made afterwards, by `moves`.
"""

from __future__ import annotations

import math

from dspark.models.message_ends import OPENING
from dspark.models.saved import PIECE, pool_slack
from dspark.models.segments import Target
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import HeldTexts, Text
from dspark_spark.engine.cache.pool import Pool
from dspark_spark.engine.cache.ram_tier import SavedPrefixes
from dspark_spark.engine.cache.transfers import Copy, Moves, Place
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.metrics import PrefixCounts

COPIED_PER_COMPUTED = 16
"""Waiting for the copy of so many positions takes about as long as computing one."""


class PrefixCache:
    """Owns `rows`, the target's cache. `free` has the slots without a request: empty ones first, then the oldest.

    grain: hits are multiples of it. chunk: where prompts are cut. taps: where the taps of the same positions are
    cached; None without a drafter. saved_bytes: the memory for prefixes beyond the slots. pool: the most positions of
    all slots together, None for no limit. drafts: the most of a round. piece: see `Moves`.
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
        pool: int | None = None,
        drafts: int = 0,
        piece: int = PIECE,
    ) -> None:
        self.rows = model.new_cache(slots, length, pool and pool + pool_slack(slots, drafts, piece))
        self.pool = Pool(model, self.rows, slots, pool)
        self.moves = Moves(model, self.rows, self.pool, piece)
        self.free = {slot: Text() for slot in range(slots)}
        self._model = model
        self._enabled = enabled
        self._chunk = chunk
        self._taps = taps
        self.running: dict[int, tuple[Sequence, Text]] = {}
        self._cuts_anywhere = model.description.cuts_anywhere
        # Where the last bits of a row depend on its chunk, a hit must end where a fresh prompt is cut too.
        self.grain = BLOCK if self._cuts_anywhere else math.lcm(BLOCK, chunk)
        self._texts = HeldTexts(taps if enabled else None, model.description.saves_states)
        self._least = chunk // 4
        self.saved = SavedPrefixes(
            model,
            self.rows,
            self._texts,
            self.moves,
            limit=saved_bytes,
            tap_bytes=taps.store.rows[:1].nbytes if taps else 0,
            grain=self.grain,
            least=self._least,
        )

    def counts(self) -> PrefixCounts:
        return PrefixCounts(self.moves.restored, self._texts.evicted, len(self.saved.copies), self.saved.size)

    def places(self) -> dict[Text, Place]:
        """Where the rows of each text are, or will be."""
        self._hold_computed()
        return {**self._slots(), **self.saved.copies}

    def take(self, sequence: Sequence) -> None:
        """Give the request a free slot, and count what is cached of its tokens as computed."""
        self._texts.started += 1
        self._hold_computed()
        text = self._text_of(sequence)
        shared = self._compare(text)
        text.known = max(shared.values(), default=0)
        text.ended = self._texts.started
        source, hit = self._longest_hit(sequence, text, self._in_time(shared))
        self._texts.hold(text, hit - hit % BLOCK)  # from here on, losing the source costs only what lies behind it
        continues = bool(hit) and self._continues(text, source)
        if hit and not continues:
            self._drop_earlier_turns(text, source)
        origin = self._slots().get(source)
        beside = len(sequence.tokens) + sum(len(other.tokens) for other, _ in self.running.values())
        stays = origin in self.free and (continues or beside + source.positions > self.pool.limit)
        slot = origin if stays and origin is not None else self._cheapest(list(self.free))
        if continues and slot == origin:
            self._texts.cut(self.free.pop(slot))
        else:
            self.saved.offer(self.free.pop(slot), slot, needed=source if hit and origin is None else None)
        if hit and slot != origin:
            self.moves.add_rows(self.saved.copies[source] if origin is None else origin, slot, hit)
        if origin is None and continues:
            self.saved.drop(source)
        elif origin is None and source.count <= 2 * hit:  # such as a system prompt, which would else age while in use
            source.ended = self._texts.started
        self.running[slot] = sequence, text
        sequence.slot = slot
        sequence.computed = hit
        self.moves.wait(slot)

    def computed(self, sequence: Sequence, new: int = 0) -> None:
        """A request with `marks` has got further. new: how many tokens it has just committed."""

    def release(self, sequence: Sequence, keep: bool) -> None:
        """Free the request's slot. keep: later requests may use its rows."""
        self._hold_computed()
        slot = sequence.slot
        if not self.moves.waits(slot):
            self.pool.grow(slot, len(sequence.tokens))
        self.moves.leave(slot)
        text = self.free[slot] = self.running.pop(slot)[1]
        text.ended = self._texts.started
        self._texts.cut(text, text.count if keep else 0)  # it may have taps of positions that no hit can reach
        if not text.count:
            self._empty(slot)

    def work(self, copies: bool) -> list[Sequence]:
        """Make room for the next pass, and go on with the moves. Returns the requests that have lost their hit.

        The running requests must fit into the pool. copies: see `Moves.work`.
        """
        for slot, (sequence, _) in self.running.items():
            if not self.moves.waits(slot):
                self.pool.grow(slot, len(sequence.tokens))
        if not self.moves.busy and sum(self.pool.taken) <= self.pool.limit:
            return []
        needs = {slot: len(sequence.tokens) for slot, (sequence, _) in self.running.items()}
        self._shrink(self.pool.limit - sum(needs.values()))
        needs |= {slot: text.positions for slot, text in self.free.items()}
        lost = self.moves.work([needs[slot] for slot in sorted(needs)], copies)
        for place in lost:
            if isinstance(place, Copy):
                self.saved.lose(place)
        for slot in [slot for slot in self.free if slot in lost]:
            self._texts.cut(self.free[slot])
            self._empty(slot)
        return [sequence for slot, (sequence, _) in self.running.items() if slot in lost]

    def is_coming(self, sequence: Sequence) -> bool:
        """Whether a request that is as urgent is about to compute more of this one's prompt, as for `n` choices."""
        ahead = [
            (other, text)
            for other, text in self.running.values()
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

    def _shrink(self, room: float) -> None:
        """Until the free slots need no more: save a text, or else give up its end, in chunks that last a while."""
        while (excess := sum(text.positions for text in self.free.values()) - room) > 0:
            self._hold_computed()
            slots = [slot for slot, text in self.free.items() if text.positions]
            slot = self._cheapest([slot for slot in slots if not self.moves.ahead(slot, writing=True)] or slots)
            text = self.free[slot]
            keep = max(0, text.positions - int(excess))
            if self.saved.offer(text, slot, keep=keep - keep % math.lcm(BLOCK, self._chunk)) or not text.count:
                self._empty(slot)

    def _in_time(self, shared: dict[Text, int]) -> dict[Text, int]:
        """Without the texts whose rows are still on their way, where computing them is quicker."""
        if not self.moves.queue:
            return shared
        places = self.places()
        ahead = {other: self.moves.ahead(places[other], writing=False) for other in shared}
        hits = {other: self._texts.reach(other, count + BLOCK - 1) for other, count in shared.items()}
        ready = max((hits[other] for other in shared if not ahead[other]), default=0)
        return {
            other: count
            for other, count in shared.items()
            if ahead[other] <= max(self.moves.piece, COPIED_PER_COMPUTED * (hits[other] - ready))
        }

    def _will_hold(self, other: Sequence, text: Text, count: int) -> bool:
        """Whether it pays to wait for a running request that begins with the same `count` tokens."""
        return count > other.computed + BLOCK

    def _text_of(self, sequence: Sequence) -> Text:
        return Text(sequence.tokens, sequence.prompt_length, sequence.request.cache_salt) if self._enabled else Text()

    def _slots(self) -> dict[Text, int]:
        """Free ones first."""
        running = {text: slot for slot, (_, text) in self.running.items()}
        return {text: slot for slot, text in self.free.items()} | running

    def _hold_computed(self) -> None:
        """Catch up with the running requests, whose rounds do nothing for this cache."""
        for sequence, text in self.running.values() if self._enabled else ():
            text.ended = self._texts.started
            count = sequence.computed if self._cuts_anywhere else min(sequence.computed, sequence.prompt_length)
            if (count := count - count % self.grain) > text.count:
                self._texts.hold(text, count)

    def _compare(self, text: Text) -> dict[Text, int]:
        """How many tokens it shares with each text of its scope, those of free slots first.

        Whatever looks at another text's tokens must get it from here: else a hit would tell what another has sent.
        """
        return {other: text.shared(other) for other in (*self._slots(), *self.saved.copies) if other.salt == text.salt}

    def _longest_hit(self, sequence: Sequence, text: Text, shared: dict[Text, int]) -> tuple[Text, int]:
        """Where it is, on ties in a free slot, and how many positions. shared: see `_compare`."""
        hits = {other: self._usable(sequence, min(count, other.count)) for other, count in shared.items()}
        hit = max(hits.values(), default=0)
        if hit and sequence.request.speculate and self._taps is not None:
            # Without their taps, cached positions would be missing from the drafter's context.
            hit = self._usable(sequence, self._taps.cached(sequence.tokens[:hit], text.salt, len(sequence.tokens)))
        return (next(other for other in hits if hits[other] >= hit), hit) if hit else (Text(), 0)

    def _usable(self, sequence: Sequence, count: int) -> int:
        """How many of so many cached positions the request can start from."""
        count = min(count, sequence.longest_hit)
        return count - count % self.grain

    def _continues(self, text: Text, source: Text) -> bool:
        """Whether the source is of no further use once `text`, which holds its hit, has been computed."""
        common = self._in_common(text, source)
        if min(source.prompt_length, source.count) - common > self.grain:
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
        for other in (*self.free.values(), *self.saved.copies):
            shared = text.shared(other)
            near_end = other.prompt_length - shared <= max(self._chunk, shared // 16) and other.count <= 3 * shared
            if other is not source and near_end and other.known < shared < text.known:
                if other in self.saved.copies:
                    self.saved.drop(other)
                else:
                    self._texts.cut(other)
                    self._empty(self._slots()[other])

    def _cheapest(self, slots: list[int]) -> int:
        """Of these free slots, the first whose text is worth least, with the wait for its moves."""
        if not self.free[slots[0]].count and not self.moves.queue:
            return slots[0]
        waits = {slot: self.moves.ahead(slot, writing=True) / COPIED_PER_COMPUTED for slot in slots}
        return min(slots, key=lambda slot: self._texts.worth(self.free[slot]) + waits[slot])

    def _empty(self, slot: int) -> None:
        del self.free[slot]
        self.free = {slot: Text(), **self.free}

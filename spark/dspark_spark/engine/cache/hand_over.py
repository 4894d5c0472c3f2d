"""Carries the prefix cache over when the target is reloaded on purpose, as when a machine joins or leaves a pipeline.

`export_prefixes` copies the cached *texts* (the prompt and answer of a request) from the old target into this machine's
RAM. `import_prefixes` adds them to the new target's prefix cache. A text that had a KV cache slot gets a slot again,
and is copied there between later steps. The other texts stay in RAM, in the cache's *RAM tier*. The *taps*, which are
the hidden states that a drafter reads, are stored outside the target and need no copy.

Invariants:

- Both targets must have the same `layout`, a fingerprint of all that decides the bytes of KV entries. So a carried
  prefix has the bits that computing it again would give.
- The texts of running requests are copied first, and then the most recently used. What exceeds the limits is evicted.
- KV entries are copied in *pieces* of a few hundred tokens. A piece that several texts share is copied once.
- If the old target fails meanwhile, only the texts that have not been copied yet are lost.

Of a text's recurrent states or sliding windows, the last is carried, and each earlier state at which a hit is expected.
"""

import logging
import math
import time
from collections.abc import Callable, Collection, Hashable, Iterator
from copy import replace
from typing import Any, cast

from msgspec import Struct

from dspark.errors import GroupBrokenError
from dspark.models.description import ModelDescription
from dspark.models.saved import RemoteSaved, Saved
from dspark.models.segments import RecurrentTarget, SavingTarget, Taps, Target
from dspark.process.output import logs
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedState, CachedText, round_down
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.transfers import HostBuffer, KvTransfer, Location
from dspark_spark.engine.sequence import NO_SLOT

logger = logging.getLogger(__name__)

NEGLIGIBLE_S = 1.0
"""Copies that take less than this on the network are made even if recomputing looks faster, which may be noise."""


class HandOverLimits(Struct, frozen=True, kw_only=True):
    """What a hand-over may cost."""

    time_s: float = 30.0
    """The time for taking the texts out of the old target. No copy begins that is expected to end later."""
    host_bytes: float = math.inf
    """The RAM that this machine has for caches beside its weights: the smaller of the old and the new target's."""
    link_bytes_per_s: float = math.inf
    """The speed of the slowest link to another machine of either target."""


class CarriedState(Struct):
    """A copy of a text's `CachedState`. `was_offloaded` says that it was in the RAM tier, and not only in a slot."""

    position: int
    saved: Saved
    taps: Taps | None
    expects_hit: bool
    was_offloaded: bool


class CarriedText(Struct):
    """A copy of the first `length` KV entries of a text, and of some of its states, the last one first."""

    text: CachedText
    had_slot: bool
    is_running: bool
    length: int = 0
    pieces: dict[int, Saved] = {}
    """The KV entries, by the first position of each piece."""
    states: list[CarriedState] = []


class CarriedPrefixes(Struct):
    """The copied texts, the most urgent first. `layout` is that of the old target."""

    layout: str
    host_bytes: float
    texts: list[CarriedText] = []


class _Selection(Struct):
    """The part of a text that is to be copied. `states` has the last state first, which is at position `length`."""

    text: CachedText
    location: Location
    length: int
    states: list[CachedState]


def can_hand_over(target: ModelDescription) -> bool:
    """Return whether this target can save prefixes in a layout that another target of the same model may share."""
    return bool(target.layout) and target.saves_prefixes and not target.has_group_layout


def export_prefixes(
    model: Target,
    cache: PrefixCache,
    limits: HandOverLimits,
    running: Collection[CachedText],
    prefill_token_s: float,
    clock: Callable[[], float] = time.monotonic,
) -> CarriedPrefixes:
    """Copy the texts of a cache in which no request runs any more. The cache is of no further use afterwards.

    `running` are the texts whose requests will resume. `prefill_token_s` is the time for computing one token again.
    """
    started_s = clock()
    carried = CarriedPrefixes(model.description.layout, limits.host_bytes)
    cached_count = sum(1 for text in cache.slots.locate_texts() if text.cached_tokens)
    copier = _Copier(model, cache, limits, clock)
    try:
        copier.finish_transfers()
        selections = _Selector(model.description, cache, limits, prefill_token_s).select(running)
        # Unselected texts are freed first, and the others as they are copied, so that memory never holds all twice.
        selected = {selection.text for selection in selections}
        for text, location in cache.slots.locate_texts().items():
            if text not in selected and text.cached_tokens:
                copier.free(location)
        for selection in selections:
            had_slot = isinstance(selection.location, int)
            carried.texts.append(CarriedText(selection.text, had_slot, is_running=selection.text in running))
            copier.copy(selection, carried.texts[-1])
            copier.free(selection.location)
    except (GroupBrokenError, MemoryError) as error:
        logger.warning("the hand-over of cached prefixes ends early: %s", str(error) or "no memory is left")
    carried.texts = [text for text in carried.texts if text.length]
    if cached_count:
        logger.info(
            "handing over %d of %d cached texts, with %d tokens, took %.1f s",
            len(carried.texts),
            cached_count,
            sum(text.length for text in carried.texts),
            clock() - started_s,
            extra=logs.event("hand_over"),
        )
    return carried


def import_prefixes(carried: CarriedPrefixes, target: ModelDescription, cache: PrefixCache) -> list[CachedText]:
    """Add as many of the texts as fit to an empty cache, and return the added texts. This calls no other process."""
    if carried.layout != target.layout:
        if carried.texts:
            logger.info("the cached prefixes are dropped, because these machines compute other last bits")
        return []
    cache.index.clock = max((carried_text.text.last_used for carried_text in carried.texts), default=0)
    placer = _Placer(target, cache, carried.host_bytes)
    placed = [text for carried_text in carried.texts if (text := placer.place(carried_text)) is not None]
    # `free` must list the empty slots first, and then the others from the oldest text on.
    cache.slots.free = dict(sorted(cache.free.items(), key=lambda item: (item[1].kv_tokens > 0, item[1].last_used)))
    return placed


def _list_pieces(length: int, piece_tokens: int) -> Iterator[range]:
    return (range(start, min(start + piece_tokens, length)) for start in range(0, length, piece_tokens))


def _count_bytes(saved: Saved) -> int:
    return sum(array.nbytes for array in saved)


class _Selector:
    """Chooses what fits into the host's memory, and is quicker to copy than to compute."""

    def __init__(
        self, target: ModelDescription, cache: PrefixCache, limits: HandOverLimits, prefill_token_s: float
    ) -> None:
        self._target = target
        self._cache = cache
        self._limits = limits
        self._prefill_token_s = prefill_token_s
        self._bytes_by_key: dict[Hashable, int] = {}
        """The sizes of the chosen pieces, by the hash of the tokens up to their ends, and of the chosen states."""
        self._chosen_bytes = 0

    def select(self, running: Collection[CachedText]) -> list[_Selection]:
        """Return the parts to copy, the most urgent first."""
        locations = self._cache.slots.locate_texts()
        select_part = self._select_states if self._target.saves_states else self._select_entries
        selections = []
        for text in sorted(locations, key=lambda text: (text in running, text.last_used), reverse=True):
            location = locations[text]
            if not self._is_complete(location):
                continue
            if (selection := select_part(text, location)) is not None:
                selections.append(selection)
        return selections

    def _select_entries(self, text: CachedText, location: Location) -> _Selection | None:
        length = 0
        for piece in _list_pieces(text.cached_tokens, self._cache.transfers.piece_tokens):
            if not self._try_add({text.hash_prefix(piece.stop): len(piece) * self._target.position_bytes}, len(piece)):
                break
            length = piece.stop
        return _Selection(text, location, length, []) if length else None

    def _select_states(self, text: CachedText, location: Location) -> _Selection | None:
        """Choose the last state that can pass together with its KV entries, and earlier ones that expect a hit."""
        states: list[CachedState] = []
        for position, state in sorted(text.states.items(), reverse=True):
            is_readable = state.slot == location if state.buffer is None else self._is_complete(state.buffer)
            if not is_readable or (states and not state.holders[text]):
                continue
            sizes: dict[Hashable, int] = {state: self._target.state_bytes(position)}
            if not states:
                pieces = _list_pieces(position, self._cache.transfers.piece_tokens)
                sizes |= {text.hash_prefix(piece.stop): len(piece) * self._target.position_bytes for piece in pieces}
            if self._try_add(sizes, position):
                states.append(state)
        return _Selection(text, location, states[0].position, states) if states else None

    def _is_complete(self, location: Location) -> bool:
        """Return whether the location holds what the index says. The time may not have sufficed for its transfers."""
        return not any(transfer.destination == location for transfer in self._cache.transfers.pending)

    def _try_add(self, sizes: dict[Hashable, int], saved_tokens: int) -> bool:
        """Choose these parts if they fit, and are worth the `saved_tokens`. Return whether they were chosen."""
        new_bytes = sum(size for key, size in sizes.items() if key not in self._bytes_by_key)
        total_bytes = self._chosen_bytes + new_bytes
        link_bytes_per_s = self._limits.link_bytes_per_s
        is_quicker = new_bytes / link_bytes_per_s <= saved_tokens * self._prefill_token_s
        is_negligible = total_bytes / link_bytes_per_s <= NEGLIGIBLE_S
        if total_bytes > self._limits.host_bytes or not (is_quicker or is_negligible):
            return False
        self._bytes_by_key |= sizes
        self._chosen_bytes = total_bytes
        return True


class _Copier:
    """Copies pieces and states out of the old target, for as long as the time lasts."""

    def __init__(self, model: Target, cache: PrefixCache, limits: HandOverLimits, clock: Callable[[], float]) -> None:
        self._model = model
        self._cache = cache
        self._clock = clock
        self._started_s = clock()
        self._time_s = limits.time_s
        self._copies: dict[Hashable, Saved] = {}
        # Until copies have been timed, the link's speed stands for them, if anything has to cross it.
        remote_share = 1 - model.description.host_cache_share
        self._assumed_byte_s = remote_share / limits.link_bytes_per_s
        self._copied_bytes = 0
        self._copying_s = 0.0

    def finish_transfers(self) -> None:
        """Let the slots and the buffers catch up with the index, in at most half of the time."""
        while self._cache.transfers.busy and self._clock() - self._started_s < self._time_s / 2:
            self._cache.advance(has_time=True)
        self._cache.advance(has_time=False)  # this evicts what an invalid slot was to give

    def free(self, location: Location) -> None:
        if isinstance(location, HostBuffer):
            location.pieces = {}
        else:
            self._model.free_slot(self._cache.kv_cache, location, 0)

    def copy(self, selection: _Selection, into: CarriedText) -> None:
        """Copy as much of a selection as the time allows. `into` is valid at any moment, also after an error."""
        target = self._model.description
        text = selection.text
        states = list(selection.states)
        length = selection.length
        if target.saves_states:
            # KV entries are useless without a state after them, so the time must suffice for both.
            while states and not self._has_time_for(self._count_missing_bytes(text, states[0])):
                del states[0]
            length = states[0].position if states else 0
        for piece in _list_pieces(length, self._cache.transfers.piece_tokens):
            key = text.hash_prefix(piece.stop)
            if key not in self._copies:
                if not self._has_time_for(len(piece) * target.position_bytes):
                    return
                self._collect(key, self._read_piece, selection.location, piece)
            into.pieces[piece.start] = self._copies[key]
            if not target.saves_states:
                into.length = piece.stop
        for state in states:
            if state not in self._copies:
                if not self._has_time_for(target.state_bytes(state.position)):
                    return
                self._collect(state, self._read_state, state)
            is_offloaded = state.buffer is not None
            carried = CarriedState(state.position, self._copies[state], state.taps, state.holders[text], is_offloaded)
            into.states.append(carried)
            into.length = length

    def _count_missing_bytes(self, text: CachedText, state: CachedState) -> int:
        """Count the bytes that are yet to be copied for a hit at this state."""
        target = self._model.description
        pieces = _list_pieces(state.position, self._cache.transfers.piece_tokens)
        missing_tokens = sum(len(piece) for piece in pieces if text.hash_prefix(piece.stop) not in self._copies)
        state_bytes = 0 if state in self._copies else target.state_bytes(state.position)
        return missing_tokens * target.position_bytes + state_bytes

    def _has_time_for(self, size_bytes: int) -> bool:
        byte_s = self._copying_s / self._copied_bytes if self._copied_bytes else self._assumed_byte_s
        return self._clock() - self._started_s + size_bytes * byte_s < self._time_s

    def _collect(self, key: Hashable, read: Callable[..., Saved | RemoteSaved], *arguments: Any) -> None:
        """Keep under `key` what `read` returns, in this process, and time that."""
        started_s = self._clock()
        saved = read(*arguments)
        self._copies[key] = saved.collect() if isinstance(saved, RemoteSaved) else saved
        self._copied_bytes += _count_bytes(self._copies[key])
        self._copying_s += self._clock() - started_s

    def _read_piece(self, location: Location, piece: range) -> Any:
        if isinstance(location, HostBuffer):
            return location.pieces[piece.start]
        return cast(SavingTarget, self._model).save_kv(self._cache.kv_cache, location, piece.stop, piece.start)

    def _read_state(self, state: CachedState) -> Any:
        if state.buffer is not None:
            return state.buffer.pieces[0]
        return cast(RecurrentTarget, self._model).save_state(self._cache.kv_cache, state.slot, state.position)


class _Placer:
    """Finds each text a slot or room in the RAM tier of the new cache, without evicting an earlier one."""

    def __init__(self, target: ModelDescription, cache: PrefixCache, host_bytes: float) -> None:
        self._target = target
        self._cache = cache
        self._empty_slots = list(cache.free)
        self._free_pool_tokens = min(cache.pool.capacity_tokens, len(cache.free) * cache.slot_tokens)
        self._free_ram_bytes = min(cache.ram_tier.capacity_bytes, self._count_spare_host_bytes(host_bytes))
        self._offloaded_states: dict[int, CachedState] = {}
        """The states in the RAM tier by the `id` of their bytes, since several texts may hold one."""
        self._offloaded_piece_ids: set[int] = set()
        """The `id` of each whole piece in the RAM tier. Several texts may hold one, and it takes its memory once."""
        self._urgent_transfers: list[KvTransfer] = []

    def place(self, carried: CarriedText) -> CachedText | None:
        """Index a text where it was before, or else in the other place. Return it, unless neither can hold it."""
        text = replace(carried.text, cached_tokens=0, tail_end=0, states={}, spare_checkpoints=set())
        placement_attempts = [self._put_in_slot, self._put_in_ram_tier]
        if not carried.had_slot:
            placement_attempts.reverse()
        if not any(put(text, carried) for put in placement_attempts):
            return None
        for state in carried.states:
            if state.position not in text.states:
                self._offload_state(text, state)
        return text

    def _count_spare_host_bytes(self, host_bytes: float) -> float:
        """Count the bytes of the RAM tier that may lie wholly on the host, which is planned for its share alone."""
        host_share = self._target.host_cache_share
        if host_share == 1:
            return math.inf
        cache_bytes = self._free_pool_tokens * self._target.position_bytes + self._cache.ram_tier.capacity_bytes
        cache_bytes += len(self._empty_slots) * self._target.slot_bytes
        return max(0.0, host_bytes - host_share * cache_bytes) / (1 - host_share)

    def _put_in_slot(self, text: CachedText, carried: CarriedText) -> bool:
        max_tokens = int(min(self._free_pool_tokens, self._cache.slot_tokens))
        length = carried.length
        if not carried.states and length > max_tokens:
            length = round_down(max_tokens, BLOCK)
        if not self._empty_slots or not 0 < length <= max_tokens:
            return False
        slot = self._empty_slots.pop(0)
        self._free_pool_tokens -= length
        self._cache.free[slot] = text
        self._cache.index.insert(text, round_down(length, BLOCK))
        transfers = self._cache.transfers
        earlier_count = len(transfers.pending)
        # Running requests resume sooner if they need not share the link with idle texts.
        awaited_transfers = () if carried.is_running else tuple(self._urgent_transfers)
        transfers.add_kv(HostBuffer(pieces=carried.pieces, is_handed_over=True), slot, length, awaited_transfers)
        if carried.states and not (carried.states[0].was_offloaded and self._offload_state(text, carried.states[0])):
            last_state = carried.states[0]
            transfers.add_state(
                HostBuffer(pieces={0: last_state.saved}, is_handed_over=True), slot, last_state.position
            )
            self._cache.index.attach_state(
                text, CachedState(last_state.position, slot, taps=last_state.taps), expects_hit=True
            )
        if carried.is_running:
            self._urgent_transfers += transfers.pending[earlier_count:]
        return True

    def _put_in_ram_tier(self, text: CachedText, carried: CarriedText) -> bool:
        ram_tier = self._cache.ram_tier
        piece_tokens = self._cache.transfers.piece_tokens
        shareable_tokens = round_down(carried.length, piece_tokens)
        piece_ids = {id(piece) for start, piece in carried.pieces.items() if start < shareable_tokens}
        repeated_tokens = piece_tokens * len(piece_ids & self._offloaded_piece_ids)
        added_bytes = ram_tier.count_text_bytes(carried.length - repeated_tokens)
        state_bytes = self._count_state_bytes(carried.states[0]) if carried.states else 0
        if added_bytes + state_bytes > self._free_ram_bytes or ram_tier.is_full_of_texts:
            return False
        self._free_ram_bytes -= added_bytes
        self._offloaded_piece_ids |= piece_ids
        size_bytes = ram_tier.count_text_bytes(carried.length)
        ram_tier.add_buffer(text, HostBuffer(size_bytes, carried.pieces, shareable_tokens, is_handed_over=True))
        self._cache.index.insert(text, round_down(carried.length, BLOCK))
        return True

    def _count_state_bytes(self, carried: CarriedState) -> int:
        return 0 if id(carried.saved) in self._offloaded_states else self._target.state_bytes(carried.position)

    def _offload_state(self, text: CachedText, carried: CarriedState) -> bool:
        """Give the text a state in the RAM tier, and return whether that has room for it."""
        size_bytes = self._count_state_bytes(carried)
        if size_bytes > self._free_ram_bytes:
            return False
        self._free_ram_bytes -= size_bytes
        buffer = HostBuffer(size_bytes, {0: carried.saved}, is_handed_over=True)
        state = CachedState(carried.position, NO_SLOT, buffer, carried.taps)
        state = self._offloaded_states.setdefault(id(carried.saved), state)
        self._cache.index.attach_state(text, state, expects_hit=carried.expects_hit)
        self._cache.index.offloaded_states[state] = None
        return True

"""KV transfers: copying KV entries and recurrent states between slots, and between a slot and RAM.

A *text* is the prompt and the answer of one request, and a *slot* is one request's region of the KV cache.

The prefix cache updates its index as if a transfer took no time, and queues a `KvTransfer` here. The queue copies one
*piece* of a few hundred tokens at a time, between forward passes, so that no stream stalls for a whole text.

If the target `shares_cells`, slots can point to the same KV entries (*cells*). Most of a copy between slots is then
replaced by a *link*, which shares the cells and takes neither time nor memory. A paged target links a whole copy.

Invariants:

- Transfers that share a location run in the order in which they were queued, unless both only read it. So each
  transfer finds what the index promised.
- A request is blocked until the transfers of its slot are complete.
- A transfer belongs to no request. It continues if the request is cancelled or preempted, and its result stays cached.
- A transfer that runs out of memory fails together with all that depend on it, and `advance` reports what is lost.
- A piece may end inside an image. No request continues from there: after a failure, it starts again without its hit.
"""

import itertools
from collections import Counter
from collections.abc import Collection
from typing import Any, cast

from msgspec import Struct

from dspark.models.segments import RecurrentTarget, SavingTarget, Target
from dspark.process.hardware.device_health import try_kv_transfer
from dspark_spark.engine.cache.pool import KVPool

FREED_PIECES = 16
"""The number of pieces that one `advance` may free. That takes about as long as copying one."""
URGENT_PIECES = 3
"""The number of pieces that one `advance` may copy if the next forward pass would not fit into the KV pool otherwise.
If they do not free enough, a prefix is evicted."""


class HostBuffer(Struct, eq=False):
    """A copy in RAM of a text's KV entries, or of a recurrent state."""

    size_bytes: int = 0
    """The size of the state, or of the KV entries plus the hidden states that are cached with them for the drafter."""
    pieces: dict[int, Any] = {}
    """The opaque data that the target saved, by the first position of each piece. A state is one piece at 0."""
    shared_tokens: int = 0
    """The leading tokens whose pieces other buffers may hold too. `size_bytes` includes them."""
    is_evicted: bool = False
    """Whether the RAM tier has dropped the buffer, so that it lives only until its transfers are complete."""
    key: object = None
    """The (text, position) of a sliding window that `WindowCache` has copied, by which further requests find it."""
    is_handed_over: bool = False
    """Whether `hand_over` has brought the pieces from an earlier target. If this target refuses them, they are lost."""


Location = int | HostBuffer
"""A slot's number, or a buffer in RAM."""


class KvTransfer(Struct, eq=False):
    """A pending copy of KV entries, or of one recurrent state."""

    source: Location
    destination: Location
    pieces: list[range]
    """The token positions of the pieces left to copy, with the next piece last. A state has one piece, whose length
    only stands for its cost."""
    state_position: int | None = None
    """The position of the state that is copied, or None for KV entries."""
    after: Collection[KvTransfer] = ()
    """The transfers to wait for, besides those that share a location with this one."""
    last_served: int = -1
    """The serial number of the last piece that was copied, for round-robin scheduling."""
    is_link: bool = False
    """Whether its one piece is shared instead of copied. A link from a slot to itself stands for `add_detach`."""

    def touches(self, location: Location) -> bool:
        return location in (self.source, self.destination)


class _Queued:
    """The transfers before some place in the queue, by which those from there on must wait."""

    def __init__(self) -> None:
        self._transfers: set[KvTransfer] = set()
        self._read: set[Location] = set()
        self._written: set[Location] = set()

    def add(self, transfer: KvTransfer) -> None:
        self._transfers.add(transfer)
        self._read.add(transfer.source)
        self._written.add(transfer.destination)

    def holds_up(self, later: KvTransfer) -> bool:
        is_overwriting = later.destination in self._read or later.destination in self._written
        return is_overwriting or later.source in self._written or not self._transfers.isdisjoint(later.after)


class TransferQueue:
    """The pending transfers, and the slots whose requests are blocked on them or on memory in the KV pool."""

    def __init__(self, model: Target, kv_cache: Any, pool: KVPool, piece_tokens: int) -> None:
        self.pending: list[KvTransfer] = []
        self.piece_tokens = piece_tokens
        """The number of tokens that one `advance` copies."""
        self.restored_tokens = 0
        """The number of tokens that have been restored from RAM or from disk."""
        self.restored_from_disk_tokens = 0
        self._model = model
        self._kv_cache = kv_cache
        self._pool = pool
        self._blocked: dict[int, list[KvTransfer]] = {}
        """The transfers that each blocked slot waits for. The slots are in their order of arrival."""
        self._invalid_locations: set[Location] = set()
        self._piece_numbers = itertools.count()

    @property
    def busy(self) -> bool:
        return bool(self.pending or self._blocked or self._invalid_locations)

    def count_shareable(self, length: int) -> int:
        """Count the cells of a hit of `length` tokens that two slots can share instead of copying them.

        The last cells cannot be shared: a rollback may compute them again, and the disk tier restores whole pieces.
        """
        target = self._model.description
        if not target.shares_cells:
            return 0
        stable_tokens = max(0, length - (target.rollback or 0) - 1)
        return stable_tokens - stable_tokens % self.piece_tokens

    def add_detach(self, slot: int, length: int) -> None:
        """Queue an operation that stops sharing the slot's cells after `length`, which a request will overwrite."""
        if self._model.description.shares_cells:
            self.pending.append(KvTransfer(slot, slot, [range(length)], is_link=True))

    def add_kv(self, source: Location, destination: Location, length: int, after: Collection[KvTransfer] = ()) -> None:
        """Queue a transfer of the first `length` KV entries, except for those that a buffer shares already."""
        linked_tokens = 0
        if isinstance(source, int) and isinstance(destination, int):
            linked_tokens = length if self._model.description.is_paged else self.count_shareable(length)
        if linked_tokens:
            self.pending.append(KvTransfer(source, destination, [range(linked_tokens)], is_link=True))
            if linked_tokens == length:
                return
        first_copied = destination.shared_tokens if isinstance(destination, HostBuffer) else linked_tokens
        starts = range(first_copied, length, self.piece_tokens)
        pieces = [range(start, min(start + self.piece_tokens, length)) for start in starts]
        # A slot is filled from its start. A text is offloaded from its end, so that each piece frees memory.
        if not isinstance(destination, HostBuffer):
            pieces.reverse()
        self.pending.append(KvTransfer(source, destination, pieces, after=after))

    def add_state(self, source: Location, destination: Location, position: int) -> None:
        """Queue a transfer of the state at `position`. It costs as much as KV entries of its size, up to a piece."""
        target = self._model.description
        equivalent_tokens = 1 + target.state_bytes(position) // max(1, target.position_bytes)
        cost = min(self.piece_tokens, equivalent_tokens)
        self.pending.append(KvTransfer(source, destination, [range(cost)], position))

    def evict_buffer(self, buffer: HostBuffer) -> None:
        """Evict this host buffer. Transfers that read it still finish. If none does, those that fill it are dropped."""
        buffer.is_evicted = True
        if not any(transfer.source is buffer for transfer in self.pending):
            self.pending = [transfer for transfer in self.pending if transfer.destination is not buffer]

    def invalidate(self, location: Location) -> None:
        """Record that a slot or a buffer does not hold what the index says.

        The next `advance` reports it as lost, together with everything that was to be copied from it.
        """
        self._invalid_locations.add(location)

    def block(self, slot: int, transfers: list[KvTransfer] | None = None) -> None:
        """Block the slot's request until it has its memory in the KV pool and the `transfers` are complete.

        By default these are all pending transfers that read or write the slot.
        """
        if transfers is None:
            transfers = [transfer for transfer in self.pending if transfer.touches(slot)]
        self._blocked.setdefault(slot, []).extend(transfers)

    def is_blocked(self, slot: int) -> bool:
        return slot in self._blocked

    def unblock(self, slot: int) -> None:
        """Stop blocking the slot. Its transfers, if any are left, go on."""
        self._blocked.pop(slot, None)

    def count_backlogs(self, *, writing: bool) -> Counter[Location]:
        """Count the tokens that must be copied before each location can be read or, with `writing`, overwritten."""
        backlogs: Counter[Location] = Counter()
        for transfer in self.pending:
            if not transfer.is_link:
                token_count = sum(map(len, transfer.pieces))
                backlogs[transfer.destination] += token_count
                if writing:
                    backlogs[transfer.source] += token_count
        return backlogs

    def advance(self, needed_tokens: list[int], ahead_ends: dict[int, int], has_time: bool) -> set[Location]:
        """Free memory, unblock requests, and copy up to `piece_tokens`.

        Args:
            needed_tokens: the number of KV entries that the index counts on, by slot.
            ahead_ends: the `Sequence.ahead_end` of each running request, by slot.
            has_time: False to copy only what the next forward pass needs in order to fit into the KV pool.

        Returns:
            The locations that will not get what the index says, for lack of memory.
        """
        spent_tokens = 0 if has_time else self.piece_tokens
        freeing_budget = FREED_PIECES * self.piece_tokens
        lost: set[Location] = set()
        for location in self._invalid_locations:
            lost |= self._cancel_dependents(location, self.pending)
        self._invalid_locations.clear()
        while True:
            lost |= self.make_links()
            max_freed = sum(self._pool.allocated) if self._exceeds_slack() else freeing_budget
            freeing_budget -= self._free_unused(needed_tokens, ahead_ends, max_freed)
            is_urgent = self._exceeds_slack()
            self._unblock_ready(needed_tokens)
            if not self.pending:
                return lost
            pinning = self._find_pinning_transfers(needed_tokens)
            transfer = self._pick_next(pinning)
            if is_urgent and (transfer not in pinning or spent_tokens >= URGENT_PIECES * self.piece_tokens):
                # Copying will not free the memory in time for the next pass.
                lost |= self._fail((pinning or self.pending)[0])
            elif transfer is None and freeing_budget > 0:
                # This is a deadlock: a slot waits for the memory that its own source occupies.
                lost |= self._fail(self.pending[0])
            elif transfer is None or (spent_tokens + len(transfer.pieces[-1]) > self.piece_tokens and not is_urgent):
                return lost
            else:
                spent_tokens += len(transfer.pieces[-1])
                lost |= self._try_copy_piece(transfer)

    def _try_copy_piece(self, transfer: KvTransfer) -> set[Location]:
        """Copy the next piece. Return the locations that are lost if that fails."""
        try:
            return set() if try_kv_transfer(self._copy_piece, transfer) else self._fail(transfer)
        except ValueError:
            if not (isinstance(transfer.source, HostBuffer) and transfer.source.is_handed_over):
                raise
            return self._cancel_dependents(transfer.source, self.pending)

    def make_links(self) -> set[Location]:
        """Carry out the links that wait for no earlier transfer. Return the locations that are lost."""
        lost: set[Location] = set()
        earlier = _Queued()
        for transfer in list(self.pending):
            if lost and transfer not in self.pending:
                continue
            if not transfer.is_link or earlier.holds_up(transfer):
                earlier.add(transfer)
            elif not try_kv_transfer(self._make_link, transfer):
                lost |= self._fail(transfer)
        return lost

    def _make_link(self, link: KvTransfer) -> None:
        source = cast(int, link.source)
        slot = cast(int, link.destination)
        length = len(link.pieces[0])
        if source == slot:
            self._pool.detach(slot, length, self.count_shareable(length))
        else:
            is_paged = self._model.description.is_paged
            self._pool.share(source, slot, length, self.count_shareable(length) if is_paged else length)
        self.pending.remove(link)

    def _exceeds_slack(self) -> bool:
        """Return whether the slots exceed the pool's capacity by more than the one piece that `pool_slack` allows."""
        return self._pool.exceeds(self._pool.capacity_tokens + self.piece_tokens)

    def _free_unused(self, needed_tokens: list[int], ahead_ends: dict[int, int], max_tokens: int) -> int:
        """Free unused KV entries, in whole pieces, until the pool has no shortfall. Return how many were freed."""
        allocated = self._pool.allocated
        freed_tokens = 0
        while freed_tokens < max_tokens and (shortfall := self._pool.shortfall(needed_tokens)):
            in_use = [max(needed, self._count_pinned(slot)) for slot, needed in enumerate(needed_tokens)]
            slot = max(range(len(in_use)), key=lambda slot: allocated[slot] - in_use[slot])
            if allocated[slot] <= in_use[slot]:
                break
            length = allocated[slot] - min(shortfall, max_tokens - freed_tokens)
            length = max(in_use[slot], length - length % self.piece_tokens)
            freed_tokens += allocated[slot] - length
            self._pool.shrink(slot, length, ahead_ends.get(slot, 0))
        return freed_tokens

    def _count_pinned(self, slot: int) -> int:
        """Count the slot's leading KV entries that pending transfers rely on."""
        pinned_tokens = 0
        for transfer in self.pending:
            if not transfer.touches(slot):
                continue
            if transfer.state_position is None:
                pinned_tokens = max(pinned_tokens, transfer.pieces[0].stop, transfer.pieces[-1].stop)
            elif transfer.source == slot:
                # Freeing any KV entry may destroy the slot's state.
                pinned_tokens = max(pinned_tokens, self._pool.allocated[slot])
            else:
                pinned_tokens = max(pinned_tokens, transfer.state_position)
        return pinned_tokens

    def _find_pinning_transfers(self, needed_tokens: list[int]) -> list[KvTransfer]:
        """Return the transfers that keep their source slot from freeing memory which the pool is short of."""
        if not self._pool.shortfall(needed_tokens):
            return []
        allocated = self._pool.allocated
        return [
            transfer
            for transfer in self.pending
            if isinstance(transfer.source, int) and allocated[transfer.source] > needed_tokens[transfer.source]
        ]

    def _unblock_ready(self, needed_tokens: list[int]) -> None:
        """Give blocked slots their memory, and unblock those whose transfers are complete.

        Memory is given strictly in the order of arrival, so that short prompts cannot starve a long one.
        """
        all_fit_so_far = True
        for slot, awaited in list(self._blocked.items()):
            all_fit_so_far = all_fit_so_far and self._pool.can_grow(slot, needed_tokens[slot])
            if all_fit_so_far:
                self._pool.grow(slot, needed_tokens[slot])
            has_memory = self._pool.allocated[slot] >= needed_tokens[slot]
            if has_memory and not any(transfer in self.pending for transfer in awaited):
                del self._blocked[slot]

    def _pick_next(self, pinning: list[KvTransfer]) -> KvTransfer | None:
        """Pick a runnable transfer by round robin, so that a short one does not wait for the end of a long one.

        While the pool is over its capacity, the `pinning` transfers go first.
        """
        runnable = []
        earlier = _Queued()
        for transfer in self.pending:
            if not earlier.holds_up(transfer) and self._next_piece_fits(transfer):
                runnable.append(transfer)
            earlier.add(transfer)
        if self._pool.exceeds(self._pool.capacity_tokens):
            runnable = [transfer for transfer in runnable if transfer in pinning] or runnable
        return min(runnable, key=lambda transfer: transfer.last_served, default=None)

    def _next_piece_fits(self, transfer: KvTransfer) -> bool:
        if isinstance(transfer.destination, HostBuffer):
            return True
        return self._pool.can_grow(transfer.destination, transfer.state_position or transfer.pieces[-1].stop)

    def _copy_piece(self, transfer: KvTransfer) -> None:
        source = transfer.source
        destination = transfer.destination
        piece = transfer.pieces[-1]
        kv_cache = self._kv_cache
        saving_target = cast(SavingTarget, self._model)
        recurrent_target = cast(RecurrentTarget, self._model)
        if isinstance(destination, HostBuffer):
            assert isinstance(source, int)
            if transfer.state_position is None:
                destination.pieces[piece.start] = saving_target.save_kv(kv_cache, source, piece.stop, start=piece.start)
            else:
                destination.pieces[0] = recurrent_target.save_state(kv_cache, source, transfer.state_position)
        elif isinstance(source, int):
            self._pool.grow(destination, piece.stop)
            self._model.copy_kv(kv_cache, source, destination, piece.stop, start=piece.start)
        elif transfer.state_position is None:
            self._pool.grow(destination, piece.stop)
            saving_target.restore_kv(kv_cache, source.pieces[piece.start], destination, piece.stop, start=piece.start)
            self.restored_tokens += len(piece)
        else:
            recurrent_target.restore_state(kv_cache, source.pieces[0], destination)
        transfer.pieces.pop()
        transfer.last_served = next(self._piece_numbers)
        if not transfer.pieces:
            self.pending.remove(transfer)

    def _fail(self, transfer: KvTransfer) -> set[Location]:
        """Cancel the transfer and the later ones that depend on it. Return the locations that are lost."""
        return self._cancel_dependents(transfer.destination, self.pending[self.pending.index(transfer) :])

    def _cancel_dependents(self, location: Location, transfers: list[KvTransfer]) -> set[Location]:
        """Cancel the `transfers` that rely on a lost location, directly or not. Return it and their destinations."""
        lost = {location}
        for transfer in list(transfers):
            if transfer.source in lost or transfer.destination in lost:
                lost.add(transfer.destination)
                self.pending.remove(transfer)
        return lost

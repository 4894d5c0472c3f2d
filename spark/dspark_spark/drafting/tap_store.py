"""Paged host memory for taps.

Taps are kept after they have been sent, so that another worker can take a request over. They also stay cached after the
request has ended, because a hit in the engine's prefix cache computes none. A full block's key is the digest of all
tokens up to its end, so requests with the same prefix share it.

All blocks are in one anonymous mmap. The OS commits its pages on first write, or all at once in `make_resident`.
"""

from collections import OrderedDict
from collections.abc import Hashable

import numpy as np

from dspark import system
from dspark.models.segments import Taps

BLOCK = 16
"""Positions in a block. The blocks of engines' prefix caches are multiples of it."""


class TapStore:
    """Stores `positions` rows of `width` bf16 values. At most `cached_positions` are kept that no request holds."""

    def __init__(self, positions: int, width: int, cached_positions: int = 0) -> None:
        self.blocks = positions // BLOCK
        memory = system.anonymous_memory(2 * self.blocks * BLOCK * width, huge=True)
        self.rows: Taps = np.frombuffer(memory, np.uint16).reshape(-1, width)
        self.cache_limit = cached_positions // BLOCK
        self._free = list(reversed(range(self.blocks)))
        self._holders = [0] * self.blocks  # the reference count of each block
        self._by_key: dict[Hashable, int] = {}
        self._key_by_block: dict[int, Hashable] = {}
        self._evictable: OrderedDict[int, None] = OrderedDict()  # cached and not held, least recently used first

    @property
    def cached_bytes(self) -> int:
        return len(self._evictable) * self.rows[:BLOCK].nbytes

    @property
    def held_bytes(self) -> int:
        return (self.blocks - len(self._free) - len(self._evictable)) * self.rows[:BLOCK].nbytes

    def make_resident(self) -> None:
        """Write to every page, so that the store's memory no longer counts as free. Call this before any other use."""
        self.rows.fill(0)

    def take(self) -> int | None:
        """Allocate a block to write to. Return None if running requests hold them all."""
        if not self._free:
            if not self._evictable:
                return None
            self._evict()
        block = self._free.pop()
        self._holders[block] = 1
        return block

    def cache(self, block: int, key: Hashable) -> None:
        """Cache a full block under `key`, replacing an older block of that key."""
        if not self.cache_limit:
            return
        older_block = self._by_key.get(key)
        if older_block is not None:
            del self._key_by_block[older_block]
            if older_block in self._evictable:
                del self._evictable[older_block]
                self._free.append(older_block)
        self._by_key[key] = block
        self._key_by_block[block] = key

    def find(self, key: Hashable) -> int | None:
        return self._by_key.get(key)

    def hold(self, block: int) -> None:
        """Add a reference to `block`, which protects it from eviction."""
        self._holders[block] += 1
        self._evictable.pop(block, None)

    def release(self, block: int) -> None:
        """Drop a reference to `block`. After the last reference, it is freed unless it is cached under a key."""
        self._holders[block] -= 1
        if self._holders[block]:
            return
        if block not in self._key_by_block:
            self._free.append(block)
            return
        self._evictable[block] = None
        if len(self._evictable) > self.cache_limit:
            self._evict()

    def discard(self, key: Hashable) -> None:
        """Evict the block of this key now, unless a request holds it."""
        if (block := self.find(key)) is not None and block in self._evictable:
            self._evictable.move_to_end(block, last=False)
            self._evict()

    def _evict(self) -> None:
        block, _ = self._evictable.popitem(last=False)
        del self._by_key[self._key_by_block.pop(block)]
        self._free.append(block)


class PagedTaps:
    """One request's taps, sliced by position. `blocks[0]` holds the positions from `first_block * BLOCK` on."""

    def __init__(self, store: TapStore) -> None:
        self.blocks: list[int] = []
        self.first_block = 0
        self._store = store

    def __getitem__(self, positions: slice, /) -> Taps:
        """Return a view if the blocks are contiguous, and otherwise a copy."""
        rows = self._store.rows
        count = positions.stop - positions.start
        if count <= 0:
            return rows[:0]
        index, offset = divmod(positions.start - self.first_block * BLOCK, BLOCK)
        blocks = self.blocks[index : index + (offset + count - 1) // BLOCK + 1]
        if len(blocks) == 1 or blocks == list(range(blocks[0], blocks[0] + len(blocks))):
            first_row = blocks[0] * BLOCK + offset
            return rows[first_row : first_row + count]
        return rows.take([blocks[i // BLOCK] * BLOCK + i % BLOCK for i in range(offset, offset + count)], axis=0)

    def drop(self, count: int) -> None:
        """Release the first `count` blocks. The earliest is evicted first: a context may start late, but has no gap."""
        for block in self.blocks[:count]:
            self._store.release(block)
        del self.blocks[:count]
        self.first_block += count

"""A first-fit allocator for the buffers of asynchronous transfers, such as those of UCX.

The pool is one range of addresses. Only its beginning is *ready*, which means registered, for instance with an RDMA
card. The rest costs no memory until the pool grows. The lowest gap that fits is taken, so that a steady state stays in
the same few pages. A block is reused only after it has been given back.
"""

import logging
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from .. import system
from .base import TransportError

logger = logging.getLogger(__name__)

MIN_BLOCK_BYTES: Final = 4096
_GROWTH_BYTES: Final = 4 * 2**20


class BlockPool:
    """Hands out blocks of up to ``limit_bytes`` in all, cut from ``memory`` or else from private memory.

    ``register`` is called with the whole ready range each time that it grows, and may raise TransportError.
    """

    def __init__(
        self, limit_bytes: int, register: Callable[[memoryview], None], memory: memoryview | None = None
    ) -> None:
        self.ready_bytes = 0
        self._memory = memory or memoryview(system.anonymous_memory(_round_up(limit_bytes)))
        self._register = register
        self._gaps: list[tuple[int, int]] = []  # the free (start, end) ranges, in order
        self._taken: dict[int, tuple[int, memoryview]] = {}  # each block's offset and the block, by the block's `id`

    def reserve(self, total_bytes: int) -> None:
        """Make ``total_bytes`` ready, or as much as the limit allows. Raises TransportError."""
        new_ready_bytes = min(_round_up(total_bytes), len(self._memory))
        if new_ready_bytes > self.ready_bytes:
            self._register(self._memory[:new_ready_bytes])
            self._free(self.ready_bytes, new_ready_bytes)
            self.ready_bytes = new_ready_bytes

    def take(self, size: int, may_grow: bool = True) -> memoryview | None:
        """Return a block of at least ``size`` bytes, or None if no gap fits and the pool may not or cannot grow."""
        block_bytes = _round_up(size)
        for gap_index, (start, end) in enumerate(self._gaps):
            if end - start >= block_bytes:
                remaining_gap = [(start + block_bytes, end)] if end - start > block_bytes else []
                self._gaps[gap_index : gap_index + 1] = remaining_gap
                block = self._memory[start : start + block_bytes]
                self._taken[id(block)] = start, block
                return block
        return self.take(size, may_grow=False) if may_grow and self._grow(block_bytes) else None

    def offset_of(self, block: memoryview) -> int:
        """Return where a block that has been taken begins in the pool's memory."""
        return self._taken[id(block)][0]

    def give(self, block: memoryview) -> None:
        """Return a block to the pool, after its transfer has ended."""
        start, _ = self._taken.pop(id(block))
        self._free(start, start + len(block))

    def _grow(self, block_bytes: int) -> bool:
        """Extend the ready range until a block of `block_bytes` bytes fits at its end. Return whether that worked."""
        start, end = self._gaps[-1] if self._gaps else (0, 0)
        block_start = start if end == self.ready_bytes else self.ready_bytes  # a gap at the end counts
        needed_ready_bytes = block_start + block_bytes
        if needed_ready_bytes > len(self._memory):
            return False
        try:
            self.reserve(max(needed_ready_bytes, self.ready_bytes + _GROWTH_BYTES))
        except TransportError as error:
            logger.warning("a message of %d bytes finds no memory: %s", block_bytes, str(error))
            return False
        return True

    def _free(self, start: int, end: int) -> None:
        """Add a range to the sorted gaps, and merge it with the gaps that it touches."""
        gaps = self._gaps
        first = last = bisect_left(gaps, (start, end))
        if first and gaps[first - 1][1] == start:
            first -= 1
            start = gaps[first][0]
        if last < len(gaps) and gaps[last][0] == end:
            end = gaps[last][1]
            last += 1
        gaps[first:last] = [(start, end)]


def _round_up(size: int) -> int:
    return -(-size // MIN_BLOCK_BYTES) * MIN_BLOCK_BYTES or MIN_BLOCK_BYTES

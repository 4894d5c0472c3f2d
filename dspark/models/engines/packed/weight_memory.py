"""The memory for a model's packed weights, which another core can clear while the server still imports its modules."""

import mmap
import threading
from contextlib import suppress

import numpy as np

from dspark.native import numa, step_library
from dspark.process.memory import huge_pages
from dspark.system import address_of, anonymous_memory

_STEP_BYTES = 8 * huge_pages.SIZE
"""The memory that is cleared without Python's lock, which a busy main thread may keep for 5 ms."""


class WeightMemory:
    """`size_bytes` of new memory at the address `base`, which is the start of a huge page."""

    def __init__(self, size_bytes: int) -> None:
        native = step_library.library()
        assert native is not None
        self.size_bytes = size_bytes
        self.mapping = anonymous_memory(size_bytes + huge_pages.SIZE, huge=size_bytes >= huge_pages.SIZE)
        start = address_of(self.mapping)
        numa.spread(native, start, size_bytes + huge_pages.SIZE)
        self.base = start + -start % huge_pages.SIZE
        self._cleared_bytes = 0
        self._is_taken = False
        self._clearing = threading.Lock()

    def begin_clearing(self) -> None:
        """Let the kernel clear the pages now, from front to back. That can take longer than filling them."""
        with suppress(RuntimeError):  # no further thread can be started
            threading.Thread(target=self._clear, name="dspark-clear", daemon=True).start()

    def end_clearing(self) -> int:
        """Return how many bytes from `base` on are cleared. Call this before the first write."""
        self._is_taken = True
        with self._clearing:
            return self._cleared_bytes

    def _clear(self) -> None:
        # `huge_pages.Populator` would hold the lock of the address space, for which every import waits.
        weights = np.frombuffer(self.mapping, np.uint8)[self.base - address_of(self.mapping) :]
        with self._clearing:
            while not self._is_taken and (end := self._cleared_bytes + _STEP_BYTES) <= self.size_bytes:
                weights[self._cleared_bytes : end : mmap.PAGESIZE] = 0
                self._cleared_bytes = end

"""Allocates the memory for the packed (CPU) engine's weights, and faults it in while the server imports its modules.

The operating system *clears* (zeroes) each page on first use, which can take longer than loading the weights into it.
"""

import mmap
import threading
from contextlib import suppress

import numpy as np

from dspark.native import numa, step_library
from dspark.process.memory import huge_pages
from dspark.system import address_of, anonymous_memory

_STEP_BYTES = 8 * huge_pages.PAGE_BYTES
"""The bytes that one numpy call touches. After each call, the thread may wait 5 ms to get the GIL back."""


class WeightMemory:
    """`size_bytes` of new memory at the address `base`, which is the start of a huge page."""

    def __init__(self, size_bytes: int) -> None:
        native = step_library.library()
        assert native is not None
        self.size_bytes = size_bytes
        self.mapping = anonymous_memory(size_bytes + huge_pages.PAGE_BYTES, huge=size_bytes >= huge_pages.PAGE_BYTES)
        start = address_of(self.mapping)
        numa.spread(native, start, size_bytes + huge_pages.PAGE_BYTES)
        self.base = start + -start % huge_pages.PAGE_BYTES
        self._cleared_bytes = 0
        self._should_stop = False
        self._clearing_lock = threading.Lock()

    def begin_clearing(self) -> None:
        """Start a thread that touches the pages from front to back."""
        with suppress(RuntimeError):  # no further thread can be started
            threading.Thread(target=self._clear, name="dspark-clear", daemon=True).start()

    def end_clearing(self) -> int:
        """Stop that thread, and return how many bytes from `base` on are cleared. Call this before the first write."""
        self._should_stop = True
        with self._clearing_lock:
            return self._cleared_bytes

    def _clear(self) -> None:
        # `huge_pages.Populator` would hold the kernel's mmap lock, which would block every import.
        weights = np.frombuffer(self.mapping, np.uint8)[self.base - address_of(self.mapping) :]
        with self._clearing_lock:
            while not self._should_stop and (end := self._cleared_bytes + _STEP_BYTES) <= self.size_bytes:
                weights[self._cleared_bytes : end : mmap.PAGESIZE] = 0
                self._cleared_bytes = end

"""Asks Linux for transparent huge pages, which save TLB misses. On an old kernel, the calls have no effect."""

import ctypes
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from dspark import system

PAGE_BYTES = 2 << 20
"""The size of a huge page in bytes."""
SETTING_FILE = Path("/sys/kernel/mm/transparent_hugepage/enabled")
_MADV_HUGEPAGE = 14
_MADV_POPULATE_WRITE = 23
_MADV_COLLAPSE = 25


def are_offered() -> bool:
    """Return whether the kernel has transparent huge pages, and they are not switched off."""
    try:
        return "[never]" not in SETTING_FILE.read_text("ascii")
    except OSError:  # another system, or a kernel without them
        return False


def collapse(addresses: Iterable[int]) -> None:
    """Convert the memory around each address to a huge page now. This needs Linux 6.1."""
    pages = {address & -PAGE_BYTES for address in addresses}  # rounded down to a huge page
    _advise((range(page, page + PAGE_BYTES) for page in pages), _MADV_COLLAPSE)


def prefer(mappings: Iterable[range]) -> None:
    """Request huge pages for the parts of `mappings` that have not been written yet."""
    _advise(mappings, _MADV_HUGEPAGE)


class Populator:
    """Faults in new memory from front to back, ahead of the threads that write to it. It changes no byte.

    The kernel clears a huge page at its first write, which can take longer than filling it. Threads that fill weights
    side by side would all wait for the same page. Here every thread faults in the next unclaimed page instead.

    `addresses` are whole huge pages of `memory`. Before Linux 5.14 this has no effect.
    """

    def __init__(self, memory: system.Memory, addresses: range, thread_count: int) -> None:
        self._memory = memory  # it must stay mapped while the threads run
        self._unclaimed_pages = iter(addresses[::PAGE_BYTES])
        self._claimed_end = addresses.start
        self._is_stopped = False
        self._threads: list[threading.Thread] = []
        with suppress(RuntimeError):  # no further thread can be started
            for _ in range(thread_count):
                thread = threading.Thread(
                    target=self.populate_until, args=(addresses.stop,), name="dspark-populate", daemon=True
                )
                thread.start()
                self._threads.append(thread)

    def populate_until(self, address: int) -> None:
        """Fault in pages on the calling thread too, until all pages before `address` are claimed."""
        _advise(self._claim_until(address), _MADV_POPULATE_WRITE)

    def stop(self) -> None:
        """Fault in no further page, and wait for the threads."""
        self._is_stopped = True
        for thread in self._threads:
            thread.join()

    def _claim_until(self, address: int) -> Iterator[range]:
        while not self._is_stopped and self._claimed_end < address:
            page = next(self._unclaimed_pages, None)
            if page is None:
                return
            self._claimed_end = page + PAGE_BYTES
            yield range(page, page + PAGE_BYTES)


def large_allocations() -> set[range]:
    """Return this process's anonymous mappings that can hold a huge page, in order to find another library's memory."""
    mappings = set()
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, permissions, _, _, _, *name = line.split(maxsplit=5)
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        if permissions == b"rw-p" and name in ([], [b"[heap]"]) and end - start >= PAGE_BYTES:
            mappings.add(range(start, end))
    return mappings


def _advise(ranges: Iterable[range], advice: int) -> None:
    if (library := system.c_library()) is None:
        return
    madvise = library.madvise
    madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    for addresses in ranges:
        madvise(addresses.start, len(addresses), advice)

"""Allocates the wire protocol's buffers at an address that is a multiple of 64 bytes.

Frames and their bodies are aligned to 64 bytes within this memory. On some CPUs a copy takes four to fifteen times as
long if source and destination have different offsets in their cache lines. That includes the kernel's copies, and a
large ``bytearray`` always starts 16 bytes into a cache line.
"""

from ctypes import addressof, c_char

from .limits import ALIGNMENT_BYTES


def aligned_memory(length_bytes: int) -> memoryview:
    """Return new, zeroed, writable memory."""
    storage = memoryview(bytearray(length_bytes + ALIGNMENT_BYTES))
    start = -addressof(c_char.from_buffer(storage)) % ALIGNMENT_BYTES
    return storage[start : start + length_bytes]

"""Adds checksums to the KV entries and recurrent states that the prefix cache copies out of llama.cpp.

llama.cpp trusts the bytes that it restores, and may abort on a damaged number, so they are checked first. A header
holds the first position, the end position, a check value of those two, and a checksum of each array that follows.
"""

import numpy as np
from msgspec import Struct

from dspark.models import saved
from dspark.models.saved import Bytes, Saved

_STATE_MARKER = -1
"""The value that a state's header has in place of the first position."""


class Checksums(Struct, frozen=True):
    """Adds such headers and verifies them. A failed check raises ValueError."""

    cache_kind: int
    """A number that tells apart KV caches which have the same layout but incompatible contents."""

    def wrap_entries(self, start: int, end: int, parts: list[Bytes]) -> Saved:
        """Put a header before the KV entries of the positions [start, end)."""
        return [saved.encode_header(start, end, *self._compute_checksums(start, end, parts)), *parts]

    def wrap_state(self, position: int, data: Bytes) -> Saved:
        """Put a header before the state after `position` tokens."""
        return self.wrap_entries(_STATE_MARKER, position, [data])

    def verify_entries(self, arrays: Saved) -> tuple[int, int]:
        """Check what `wrap_entries` returned, and return its `start` and `end`."""
        start, end, *checksums = saved.decode_header(arrays, 2 + len(arrays), None)  # the header is `arrays[0]`
        if checksums != self._compute_checksums(start, end, arrays[1:]):
            raise ValueError("these bytes are damaged, or were not saved from such a cache")
        return start, end

    def verify_state(self, arrays: Saved) -> int:
        """Check what `wrap_state` returned, and return its `position`."""
        start, position = self.verify_entries(arrays)
        if start != _STATE_MARKER:
            raise ValueError("KV entries were saved in these bytes, and no state")
        return position

    def _compute_checksums(self, start: int, end: int, parts: list[Bytes]) -> list[int]:
        return [(start << 32) + 2 * end + self.cache_kind, *map(_checksum, parts)]


def _checksum(data: Bytes) -> int:
    """Sum the data as 64-bit words. Unlike a CRC, that runs as fast as memory can be read."""
    words = np.frombuffer(data, "<i8", data.nbytes // 8)
    total = int(words.sum()) + int.from_bytes(data[words.nbytes :].tobytes(), "little") + data.nbytes
    return total % (1 << 64) - (1 << 63)  # a header's fields are int64

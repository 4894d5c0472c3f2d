"""Lets the texts of the RAM tier share the memory of a common prefix, such as a system prompt or a chat's history.

An offloaded text is stored in *pieces* of a few hundred tokens, which never change. So buffers share a piece by holding
the same object, and it is freed with the last of them.

Invariant: a piece that several buffers hold lies within the `shared_tokens` of each.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from dspark_spark.engine.cache.index import CachedText, round_down
from dspark_spark.engine.cache.transfers import HostBuffer


class SharedPrefix(NamedTuple):
    """The leading tokens of a text that need no copy, because `buffer` has their pieces."""

    buffer: HostBuffer
    length: int = 0

    def share_with(self, new_buffer: HostBuffer) -> None:
        new_buffer.pieces |= {start: piece for start, piece in self.buffer.pieces.items() if start < self.length}
        new_buffer.shared_tokens = self.length
        self.buffer.shared_tokens = max(self.buffer.shared_tokens, self.length)


def find_shared_prefix(
    text: CachedText, length: int, buffers: Mapping[CachedText, HostBuffer], piece_tokens: int
) -> SharedPrefix:
    """Return the longest prefix of the text's first `length` tokens, in whole pieces, that one of `buffers` has now.

    The last token is left out, so that the text's transfer has a piece to copy.
    """
    longest = SharedPrefix(HostBuffer())
    for other_text, buffer in buffers.items():
        if buffer.is_handed_over:  # this target may yet refuse the pieces of an earlier one
            continue
        common_tokens = round_down(min(text.match(other_text), other_text.cached_tokens, length - 1), piece_tokens)
        if common_tokens <= longest.length:
            continue
        missing_starts = (start for start in range(0, common_tokens, piece_tokens) if start not in buffer.pieces)
        copied_tokens = next(missing_starts, common_tokens)
        if copied_tokens > longest.length:
            longest = SharedPrefix(buffer, copied_tokens)
    return longest


def count_repeated_pieces(buffers: Iterable[HostBuffer]) -> int:
    """Count by how many pieces the sum of the buffers' sizes exceeds their memory."""
    references = [
        (start, id(piece))
        for buffer in buffers
        if buffer.shared_tokens
        for start, piece in buffer.pieces.items()
        if start < buffer.shared_tokens
    ]
    return len(references) - len(set(references))

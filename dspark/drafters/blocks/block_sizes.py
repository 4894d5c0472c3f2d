"""All that a worker's round must know of a drafter that drafts a block at once, whatever its network."""

from __future__ import annotations

from typing import Protocol


class BlockSizes(Protocol):
    @property
    def vocab_size(self) -> int:
        """The size of the target's vocabulary."""

    @property
    def draft_vocab_size(self) -> int: ...

    @property
    def tap_width(self) -> int:
        """The number of features in one token's concatenated taps."""

    @property
    def block_size(self) -> int:
        """The number of drafts in a block."""

    @property
    def tail(self) -> int | None:
        """The sliding window of the network's attention, or None if it attends to its whole context."""

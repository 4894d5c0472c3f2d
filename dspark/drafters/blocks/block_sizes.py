"""All that a worker's round must know of a drafter that drafts a block at once, whatever its network."""

from __future__ import annotations

from typing import Protocol


class BlockSizes(Protocol):
    @property
    def vocab_size(self) -> int:
        """The target's."""

    @property
    def draft_vocab_size(self) -> int: ...

    @property
    def tap_width(self) -> int:
        """Features of one row of concatenated taps."""

    @property
    def block_size(self) -> int:
        """Drafts of a block."""

    @property
    def tail(self) -> int | None:
        """How many of the last context rows matter to a draft; None for all."""

"""The sizes that a worker needs of any drafter that computes all its draft positions (a block) in one pass."""

from typing import Protocol


class BlockSizes(Protocol):
    @property
    def vocab_size(self) -> int:
        """The size of the target's vocabulary."""

    @property
    def draft_vocab_size(self) -> int: ...

    @property
    def tap_width(self) -> int:
        """The total width of one token's taps, which are the target's hidden states that the drafter reads."""

    @property
    def block_size(self) -> int:
        """The number of drafts in a block."""

    @property
    def sliding_window(self) -> int | None:
        """The sliding window of the network's attention, or None if it attends to its whole context."""

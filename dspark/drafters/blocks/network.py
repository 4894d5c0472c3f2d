"""What a `BlockDrafter` needs of its network, whoever computes it.

Context rows go in, and one block a request comes out. Base logits and hidden rows are arrays of the network's own kind:
they are only handed back to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.models.segments import Logits, Taps

Block = tuple[Any, Any]
"""Base logits and hidden rows of one request, `depth` of each."""


class Contexts(Protocol):
    """Memory for the contexts of all slots."""

    def extend(self, slot: int, first: int, taps: Taps) -> None:
        """The target's taps [rows, taps * d] of positions first, first + 1, ..."""

    def catch_up(self) -> None:
        """Do what `extend` has put off until `blocks`, if anything."""

    def blocks(self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]) -> Sequence[Block]:
        """One block for each place (slot, context end, anchor)."""
        ...


class BlockNetwork(Protocol):
    """A `TorchBlockNetwork`, `PackedDrafter` in native passes, or a `ShardedNetwork` of either."""

    @property
    def config(self) -> BlockSizes: ...

    def new_contexts(self, slots: int, length: int) -> Contexts: ...

    def draft_logits(self, block: Block, previous: Sequence[int], best: int = 0, also: int = -1) -> Logits:
        """Logits of the draft after `previous`, the anchor and the drafts so far; the caller may change them.

        best, also: the caller reads only so many of the largest (0: all) and this one; the others may be -inf.
        """
        ...

    def confidence_logit(self, hidden: Any, previous: int) -> float | None:
        """Logit of the confidence that the draft at this hidden row is accepted; None without a confidence head."""
        ...

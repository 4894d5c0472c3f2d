"""What a `BlockDrafter` needs of its network, whoever computes it.

The taps of committed tokens go in, and one block for each request comes out. Base logits and hidden states may be
arrays of any type, because they are only handed back to the network.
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
        """Add the target's taps [tokens, taps * d] of positions first, first + 1, ..."""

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

        The caller reads only the `best` largest logits (0 for all) and that of the id `also`. Others may be -inf.
        """
        ...

    def confidence_logit(self, hidden: Any, previous: int) -> float | None:
        """Logit of the confidence that the draft at this hidden row is accepted; None without a confidence head."""
        ...

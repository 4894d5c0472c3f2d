"""The interface between a `BlockDrafter` and its network, on any engine.

The target's hidden states (taps) of committed tokens go in. For each request one block comes out, with the outputs at
all its draft positions. These may be arrays of any type, because they are only handed back to the network.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.models.segments import Logits, Taps

Block = tuple[Any, Any]
"""One request's logits before the Markov head's bias (base logits) and its hidden states, for `depth` positions."""


class DrafterKvCache(Protocol):
    """The drafter's KV cache for all slots."""

    def extend(self, slot: int, first: int, taps: Taps) -> None:
        """Add the target's taps [tokens, taps * d] of positions first, first + 1, ..."""

    def catch_up(self) -> None:
        """Compute any KV entries that `extend` has deferred."""

    def blocks(self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]) -> Sequence[Block]:
        """Compute a block for each (slot, context length, last committed token) in `places`."""
        ...


class BlockNetwork(Protocol):
    """A drafter's network: a `TorchBlockNetwork`, a `PackedDrafter`, or a `ShardedNetwork` of either."""

    @property
    def config(self) -> BlockSizes: ...

    def new_contexts(self, slots: int, length: int) -> DrafterKvCache: ...

    def draft_logits(self, block: Block, previous: Sequence[int], best: int = 0, also: int = -1) -> Logits:
        """Return the logits after `previous`, the last committed token and the drafts so far. They may be modified.

        The caller reads only the `best` largest logits (0 for all) and that of the id `also`. Others may be -inf.
        """
        ...

    def confidence_logit(self, hidden: Any, previous: int) -> float | None:
        """Return the log-odds that this position's draft is accepted, or None without a confidence head."""
        ...

"""The interface between a `BlockDrafter` and its network, on any engine.

The network's inputs are the taps of the committed tokens. One pass gives each request a *block*: the outputs at all
its draft positions. Those may be arrays of any type, because only the network reads them.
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

    def new_contexts(self, slots: int, length: int) -> DrafterKvCache:
        """Allocate the KV cache for `slots` requests of at most `length` tokens."""
        ...

    def draft_logits(self, block: Block, previous: Sequence[int], top_k: int = 0, extra_draft_id: int = -1) -> Logits:
        """Return the next logits. `previous` is the last committed token and the drafts so far.

        The caller may modify the result. It reads only the `top_k` largest logits (0 for all) and the logit of
        `extra_draft_id` (-1 for none), so all others may be -inf.
        """
        ...

    def confidence_logit(self, hidden: Any, previous: int) -> float | None:
        """Return the log-odds that this position's draft is accepted, or None without a confidence head."""
        ...

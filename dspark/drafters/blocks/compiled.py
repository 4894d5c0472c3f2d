"""A DSpark drafter whose whole drafting loop can run in C, in `native/chain.c`, instead of token by token in Python.

That needs a network on the packed engine (dspark's CPU kernels), and the checkpoint's n-gram index, `phrases`.
"""

from numpy.typing import ArrayLike

from dspark.drafters.blocks.draft_source import BlockDraftSource
from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.phrases import PhraseIndex
from dspark.drafters.kind import DraftChain


class CompiledBlockDrafter(BlockDrafter):
    """A `BlockDrafter` that implements `kind.CompiledDrafter`. Its network must have `native_heads`."""

    def __init__(
        self, network: PackedDrafter, draft_ids: ArrayLike, slots: int, length: int, phrases: PhraseIndex
    ) -> None:
        super().__init__(network, draft_ids, slots, length, phrases=phrases)
        self._draft_source = BlockDraftSource(network, phrases)

    def native_draft_source(self, chain: DraftChain) -> int:
        """Return the address of the C structure that predicts this request's drafts, valid until the next call."""
        slot = chain.slot
        return self._draft_source.bind(
            self._blocks[slot], self._histories[slot].tokens, self._ends[slot], nearly_greedy=chain.policy.nearly_greedy
        )

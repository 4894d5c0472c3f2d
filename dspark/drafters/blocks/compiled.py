"""A block drafter whose whole drafting loop can run in C, in `native/chain.c`.

That needs a network on the packed CPU engine, and the n-gram index of `phrases`.
"""

from numpy.typing import ArrayLike

from dspark.drafters.blocks.draft_source import BlockDraftSource
from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.phrases import PhraseIndex
from dspark.drafters.kind import DraftChain


class CompiledBlockDrafter(BlockDrafter):
    """A `CompiledDrafter`. Its network must have `native_heads`."""

    def __init__(
        self, network: PackedDrafter, draft_ids: ArrayLike, slots: int, length: int, phrases: PhraseIndex
    ) -> None:
        super().__init__(network, draft_ids, slots, length, phrases=phrases)
        self._draft_source = BlockDraftSource(network, phrases)

    def native_draft_source(self, chain: DraftChain) -> int:
        slot = chain.slot
        nearly_greedy = chain.policy.nearly_greedy
        return self._draft_source.bind(
            self._blocks[slot], self._histories[slot].tokens, self._ends[slot], nearly_greedy=nearly_greedy
        )

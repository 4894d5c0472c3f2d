"""A packed block drafter with phrases, whose outlooks a sampler can also take in C."""

from __future__ import annotations

from numpy.typing import ArrayLike

from dspark.drafter_kinds.blocks.drafter import BlockDrafter
from dspark.drafter_kinds.kind import Chain
from dspark.models.drafters.phrases import PhraseIndex
from dspark.models.packed.block_outlook import BlockOutlook
from dspark.models.packed.drafter import PackedDrafter


class CompiledBlockDrafter(BlockDrafter):
    """A `CompiledDrafter`. Its network must have `native_heads`."""

    def __init__(
        self, network: PackedDrafter, draft_ids: ArrayLike, slots: int, length: int, phrases: PhraseIndex
    ) -> None:
        super().__init__(network, draft_ids, slots, length, phrases=phrases)
        self._compiled = BlockOutlook(network, phrases)

    def compiled_outlook(self, chain: Chain) -> int:
        slot, cold = chain.slot, chain.policy.cold
        return self._compiled.of(self._blocks[slot], self._histories[slot].tokens, self._ends[slot], cold=cold)

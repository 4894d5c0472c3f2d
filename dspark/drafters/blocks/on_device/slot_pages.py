"""The paged KV cache of a worker's block drafter, in which each slot keeps the same pages for good."""

from collections.abc import Sequence

import torch

from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.sizes import LOOKAHEAD_TOKENS, PAGE_TOKENS, count_pages


class SlotPages(PagedKVCache):
    """The pages of `slots` contexts of up to `length` positions. Slots share none, and a round uploads no block table.

    With a sliding `window`, a slot's pages form a ring buffer that holds the window and the block after it.
    """

    def __init__(
        self,
        shapes: Sequence[KvShape],
        slots: int,
        length: int,
        window: int | None,
        device: torch.device,
        dtype: torch.dtype,
    ) -> None:
        slot_pages = count_pages(min(length, window or length) + LOOKAHEAD_TOKENS)
        super().__init__(shapes, slots, length, slots * slot_pages * PAGE_TOKENS, device, dtype)
        ring_indices = torch.arange(self.block_tables.shape[1]) % slot_pages
        self.block_tables[:slots].copy_(1 + slot_pages * torch.arange(slots)[:, None] + ring_indices)

    def reserve(self, slot: int, start: int, end: int) -> None:
        """Do nothing, since every position has its page."""

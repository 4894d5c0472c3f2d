"""The tokens of a pass over the paged KV cache: the host stages them, and the pass reads them at fixed addresses.

So one CUDA graph serves every batch that is padded to its number of tokens, whatever its requests and their lengths.
A *segment* is one request's new tokens, and a *slot* is its part of the KV cache.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_cuda import attention_plan
from dspark.models.engines.on_cuda.attention_plan import SPAN_TOKENS, HeadSizes, Int64s, count_within_groups
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.segments import Segment

_ID, _POSITION, _SLOT, _FIRST_PART, _PART_COUNT, _TOKEN_WORDS = range(6)
"""The columns of a token, and then their number. `attention_plan` explains parts."""


class SegmentArrays(NamedTuple):
    """The segments of a pass: each one's slot, first position and length, and all their token ids."""

    slots: Int64s
    starts: Int64s
    token_counts: Int64s
    ids: Int64s | Sequence[int]

    @classmethod
    def of(cls, segments: Sequence[Segment]) -> SegmentArrays:
        ids: list[int] = []
        for segment in segments:
            ids += segment.tokens
        rows = [(segment.slot, segment.start, len(segment.tokens)) for segment in segments]
        slots, starts, token_counts = np.array(rows, np.int64).reshape(-1, 3).T
        return cls(slots, starts, token_counts, ids)

    @classmethod
    def reserving(cls, cache: PagedKVCache, segments: Sequence[Segment]) -> SegmentArrays:
        """Convert the segments, and reserve the pages that they write. Raises MemoryError."""
        for segment in segments:
            cache.reserve(segment.slot, segment.start, segment.start + len(segment.tokens))
        return cls.of(segments)


class PagedTokens(NamedTuple):
    """The tokens of a pass on the device. Each tensor but `items` is a contiguous int64 [tokens]."""

    ids: Tensor
    positions: Tensor
    slots: Tensor
    first_parts: Tensor
    part_counts: Tensor
    items: Tensor


class PagedBatch:
    """The buffers for passes of up to `max_tokens` tokens through a network with these head `sizes`."""

    def __init__(self, sizes: HeadSizes, max_tokens: int, device: torch.device) -> None:
        self.max_tokens = max_tokens
        self._sizes = sizes
        self._tokens = MirroredTable(max_tokens, _TOKEN_WORDS, device)
        max_items = max_tokens + attention_plan.MAX_SPLIT_ITEMS
        self._items = MirroredTable(1 + max_items, attention_plan.ITEM_WORDS, device, torch.int32)
        self.ids = self._tokens.on_device[:, _ID]
        """The staged token ids. A drafter on the device writes its drafts here."""
        self._planned_shape: tuple[bytes, ...] = ()

    def stage(
        self,
        cache: PagedKVCache,
        segments: SegmentArrays,
        padded_count: int,
        *,
        lookahead_tokens: int = 0,
        window: int = 0,
    ) -> None:
        """Upload the segments, padded to `padded_count` tokens. Their pages must have been reserved.

        The pass may advance the positions by up to `lookahead_tokens`. A `window` promises that no token sees a key
        which is more than that before its segment.
        """
        slots, starts, token_counts, ids = segments
        first_spans = np.maximum(starts - window, 0) // SPAN_TOKENS if window else np.zeros_like(starts)
        end_spans = (starts + token_counts + (lookahead_tokens + SPAN_TOKENS - 1)) // SPAN_TOKENS
        token_count = len(ids)
        tokens = self._tokens.edit()
        tokens[:token_count, _ID] = ids
        tokens[:token_count, _POSITION] = starts.repeat(token_counts) + count_within_groups(token_counts)
        tokens[:token_count, _SLOT] = slots.repeat(token_counts)
        tokens[token_count:padded_count] = 0, 0, cache.padding_slot, 0, 0
        shape = token_counts.tobytes(), first_spans.tobytes(), end_spans.tobytes()
        if shape != self._planned_shape:  # most decoding steps keep the plan of the step before
            plan = attention_plan.plan_attention(self._sizes, token_counts, first_spans, end_spans)
            tokens[:token_count, _FIRST_PART] = plan.first_parts
            tokens[:token_count, _PART_COUNT] = plan.part_counts
            items = self._items.edit()
            items[0, 0] = len(plan.items)
            items[1 : 1 + len(plan.items)] = plan.items
            self._items.upload(1 + len(plan.items))
            self._planned_shape = shape
        self._tokens.upload(padded_count)
        cache.upload_block_tables()

    def read(self, padded_count: int) -> PagedTokens:
        """Return the staged tokens. A CUDA graph can capture this call."""
        # Triton compiles a kernel anew for a pointer that is not aligned to 16 bytes, so each column gets an even size.
        table = self._tokens.on_device
        columns = table.new_empty(_TOKEN_WORDS, padded_count + padded_count % 2)[:, :padded_count]
        columns.copy_(table[:padded_count].T)
        ids, positions, slots, first_parts, part_counts = columns.unbind()
        return PagedTokens(ids, positions, slots, first_parts, part_counts, self._items.on_device)

"""The tokens of a pass over the paged KV cache: the host stages them, and the pass reads them at fixed addresses.

So one CUDA graph serves every batch that is padded to its number of tokens, whatever its requests and their lengths.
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
from dspark.models.engines.on_cuda.paged_recurrence import STRETCH_WORDS, settle_stretches, upload_stretches
from dspark.models.engines.on_cuda.pending_anchors import PendingAnchors
from dspark.models.engines.on_torch.recurrent_cache import RecurrentSegmentWork
from dspark.models.segments import Segment

_ID, _POSITION, _SLOT, _FIRST_PLAN_COLUMN = range(4)
"""The columns of a token. For each kind of heads, its first part and its number of parts follow (`attention_plan`)."""
_PADDING_PARTS = (0, -1)


class SegmentArrays(NamedTuple):
    """The segments of a pass: each one's slot, first position and length, and all their token ids."""

    slots: Int64s
    starts: Int64s
    token_counts: Int64s
    ids: Int64s | Sequence[int]
    stretches: Sequence[RecurrentSegmentWork] = ()
    """The work of each segment in recurrent layers, if there are any."""
    pending_drafts: Int64s | int = 0
    """The drafts of each segment's round in flight. `PagedBatch.settle` moves it on by those that are accepted."""
    source: Sequence[Segment] = ()
    """The segments that `of` has converted."""

    @classmethod
    def of(cls, segments: Sequence[Segment]) -> SegmentArrays:
        ids: list[int] = []
        for segment in segments:
            ids += segment.tokens
        rows = [(segment.slot, segment.start, len(segment.tokens)) for segment in segments]
        slots, starts, token_counts = np.array(rows, np.int64).reshape(-1, 3).T
        return cls(slots, starts, token_counts, ids, source=segments)

    @classmethod
    def reserving(cls, cache: PagedKVCache, segments: Sequence[Segment]) -> SegmentArrays:
        """Convert the segments, reserve the pages that they write, and plan their recurrent states.

        States and windows count as advanced from here on, so a pass that fails loses them. Raises MemoryError.
        """
        return cls.of(segments)._replace(stretches=_reserve(cache, segments))

    @classmethod
    def reserving_ahead(cls, cache: PagedKVCache, segments: Sequence[Segment], pending_drafts: Int64s) -> SegmentArrays:
        """Do what `reserving` does, for segments that may each turn out to start up to `pending_drafts` later.

        No state passes a segment's earliest start, since the round in flight may end the request there.
        """
        arrays = cls.of(segments)
        furthest_counts = (arrays.token_counts + pending_drafts).tolist()
        furthest_segments = [
            Segment(segment.slot, segment.start, range(token_count), rollback_floor=segment.start)
            for segment, token_count in zip(segments, furthest_counts, strict=True)
        ]
        stretches = _reserve(cache, furthest_segments)
        ends = (arrays.starts + arrays.token_counts).tolist()
        rows = (arrays.token_counts.cumsum() - arrays.token_counts).tolist()
        stretches = [
            RecurrentSegmentWork(work.slot, work.state_position, work.start, work.rollback_floor, end, row)
            for work, end, row in zip(stretches, ends, rows, strict=False)
        ]
        return arrays._replace(stretches=stretches, pending_drafts=pending_drafts)


def _reserve(cache: PagedKVCache, segments: Sequence[Segment]) -> list[RecurrentSegmentWork]:
    cache.reserve_pass(segments)
    if cache.recurrent is None:
        return []
    stretches = cache.recurrent.begin(segments)
    cache.recurrent.finish(segments, stretches)
    return stretches


class DevicePlan(NamedTuple):
    """An `AttentionPlan` on the device. The first row of `items` holds their number."""

    items: Tensor
    first_parts: Tensor
    part_counts: Tensor


class PagedTokens(NamedTuple):
    """The tokens of a pass on the device. `ids`, `positions` and `slots` are each a contiguous int64 [tokens]."""

    ids: Tensor
    positions: Tensor
    slots: Tensor
    plans: Sequence[DevicePlan]
    """The attention's plan for each kind of heads."""
    stretches: Tensor | None
    """The table of `paged_recurrence`."""


class PagedBatch:
    """The buffers for passes of up to `max_tokens` tokens through a network whose layers have these `head_kinds`."""

    def __init__(
        self, head_kinds: Sequence[HeadSizes], max_tokens: int, device: torch.device, *, is_recurrent: bool = False
    ) -> None:
        self.max_tokens = max_tokens
        self._head_kinds = head_kinds
        self._tokens = MirroredTable(max_tokens, _FIRST_PLAN_COLUMN + 2 * len(head_kinds), device)
        max_items = max_tokens + attention_plan.MAX_SPLIT_ITEMS
        self._items = [MirroredTable(1 + max_items, attention_plan.ITEM_WORDS, device, torch.int32) for _ in head_kinds]
        self._stretches = MirroredTable(1 + max_tokens, STRETCH_WORDS, device, torch.int32) if is_recurrent else None
        self.ids = self._tokens.on_device[:, _ID]
        """The staged token ids. A drafter on the device writes its drafts here."""
        self._planned_shape: list[bytes] = []

    def stage(
        self,
        cache: PagedKVCache,
        segments: SegmentArrays,
        padded_count: int,
        *,
        lookahead_tokens: int = 0,
        window: int = 0,
        padding_ids: Sequence[int] = (),
    ) -> None:
        """Upload the segments, padded to `padded_count` tokens. Their pages must have been reserved.

        The pass may advance the positions by up to `lookahead_tokens`. A `window` promises that no token sees a key
        which is more than that before its segment. The padding begins with `padding_ids`, and goes on with zeros.
        """
        slots, starts, token_counts, ids, stretches, pending_drafts, _ = segments
        first_spans_by_kind = [_find_first_spans(starts, sizes.window or window) for sizes in self._head_kinds]
        end_spans = (starts + token_counts + pending_drafts + (lookahead_tokens + SPAN_TOKENS - 1)) // SPAN_TOKENS
        token_count = len(ids)
        tokens = self._tokens.edit()
        tokens[:token_count, _ID] = ids
        tokens[:token_count, _POSITION] = starts.repeat(token_counts) + count_within_groups(token_counts)
        tokens[:token_count, _SLOT] = slots.repeat(token_counts)
        tokens[token_count:padded_count] = 0, 0, cache.padding_slot, *_PADDING_PARTS * len(self._head_kinds)
        tokens[token_count : token_count + len(padding_ids), _ID] = padding_ids
        shape = [array.tobytes() for array in (token_counts, end_spans, *first_spans_by_kind)]
        if shape != self._planned_shape:  # most decoding steps keep the plan of the step before
            for kind, (sizes, item_table) in enumerate(zip(self._head_kinds, self._items, strict=True)):
                plan = attention_plan.plan_attention(sizes, token_counts, first_spans_by_kind[kind], end_spans)
                tokens[:token_count, _FIRST_PLAN_COLUMN + 2 * kind] = plan.first_parts
                tokens[:token_count, _FIRST_PLAN_COLUMN + 2 * kind + 1] = plan.part_counts
                items = item_table.edit()
                items[0, 0] = len(plan.items)
                items[1 : 1 + len(plan.items)] = plan.items
                item_table.upload(1 + len(plan.items))
            self._planned_shape = shape
        self._tokens.upload(padded_count)
        if self._stretches is not None:
            upload_stretches(self._stretches, stretches, pending_drafts)
        cache.upload_block_tables()

    def settle(self, anchors: PendingAnchors, padded_count: int) -> None:
        """Apply the results of the round in flight to the staged tokens. A CUDA graph can capture this call."""
        tokens = self._tokens.on_device[:padded_count]
        slots = tokens[:, _SLOT]
        tokens[:, _ID] = anchors.fill_in(tokens[:, _ID], slots)
        tokens[:, _POSITION] = tokens[:, _POSITION] + anchors.count_accepted(slots)
        if self._stretches is not None:
            settle_stretches(self._stretches.on_device[1 : 1 + padded_count], anchors)

    def read(self, padded_count: int) -> PagedTokens:
        """Return the staged tokens. A CUDA graph can capture this call."""
        # Triton compiles a kernel anew for a pointer that is not aligned to 16 bytes, so each column gets an even size.
        table = self._tokens.on_device
        columns = table.new_empty(table.shape[1], padded_count + padded_count % 2)[:, :padded_count]
        columns.copy_(table[:padded_count].T)
        ids, positions, slots, *parts = columns.unbind()
        plans = [DevicePlan(items.on_device, *parts[2 * kind : 2 * kind + 2]) for kind, items in enumerate(self._items)]
        return PagedTokens(ids, positions, slots, plans, self._stretches.on_device if self._stretches else None)


def _find_first_spans(starts: Int64s, window: int) -> Int64s:
    return np.maximum(starts - window, 0) // SPAN_TOKENS if window else np.zeros_like(starts)

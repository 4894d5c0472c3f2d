"""Batched attention with padding and masks, for a GPU on which the Triton kernels of `split_keys` cannot run.

The KV cache is dense, with a slot for each request, so the keys of neighbouring slots are a view and need no copy. Only
the queries are padded into a rectangle, and a mask hides what a query must not see. The call therefore also reads stale
KV entries, which must be finite: zero times NaN is NaN.

Segments are padded to the longest of their call, so a segment that is much longer than the others gets a separate call.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.masked import MASK_ALIGNMENT, attend_masked
from dspark.models.segments import Segment

TILE_TOKENS = 16
"""The tokens that one read of a request's keys serves: a kernel's tile of 64 queries, at 4 heads per KV head."""
CALL_COST_POSITIONS = 8192
"""The overhead of one more call, in KV positions read.

Five launches of 8 µs take about as long as reading 8,192 positions of 4 kB at 1 TB/s.
"""
MAX_DECODE_TOKENS = 2 * TILE_TOKENS
"""The length above which a segment counts as a prefill chunk. Decoding requests are never padded to such a length."""


class BatchedAttention:
    """An `Attention` with static shapes that never synchronises, so that a CUDA graph can capture it.

    Tokens that only pad the batch need a slot that no request has. They may share it, and their results are garbage.

    Args:
        slots: the slot of each token, as int64 on the KV cache's device.
        positions: the position of each token, likewise.
        span: the number of KV positions to read, which exceeds every position.
        width: the number of queries that each slot is padded to.
        columns: each token's index among its slot's `width` queries, or None if each slot has one token.
        read_slots: the slots that the call covers, including all of `slots`, by default the whole KV cache. A range is
            read in place. A tensor has the slot of each `width` tokens, and is gathered, which suits scattered slots.
    """

    def __init__(
        self,
        cache: KVCache,
        slots: Tensor,
        positions: Tensor,
        span: int,
        *,
        columns: Tensor | None = None,
        width: int = 1,
        read_slots: range | Tensor | None = None,
    ) -> None:
        read_slots = range(cache.slots) if read_slots is None else read_slots
        device = positions.device
        self._cache = cache
        self._slots = slots
        self._positions = positions
        self._span = span
        rows = torch.arange(len(slots), device=device)
        self._read_slots: slice | Tensor
        if isinstance(read_slots, range):
            self._read_slots = slice(read_slots.start, read_slots.stop)
            self._batch_indices = slots - read_slots.start if read_slots.start else slots
        else:
            self._read_slots = read_slots
            self._batch_indices = rows // width
        self._columns = torch.zeros_like(slots) if columns is None else columns
        # A padding query repeats token 0, because a query without any visible key would give NaN.
        token_of_query = torch.zeros(len(read_slots), width, dtype=torch.int64, device=device)
        token_of_query[self._batch_indices, self._columns] = rows
        self._token_of_query = token_of_query[:, None, None]
        self._heads = torch.arange(cache.heads, device=device)
        query_positions = positions[token_of_query]
        self._masks = {
            kind: self._build_mask(query_positions.repeat(1, kind.group)[:, None, :, None], kind.window)
            for kind in set(cache.kinds)
        }

    def _build_mask(self, query_positions: Tensor, window: int) -> Tensor:
        """Return the mask to add to the scores. It has their dtype, or every layer would convert it."""
        key_positions = torch.arange(-(-self._span // MASK_ALIGNMENT) * MASK_ALIGNMENT, device=query_positions.device)
        is_masked = key_positions > query_positions
        if window:
            is_masked = is_masked | (key_positions <= query_positions - window)
        aligned_mask = torch.zeros_like(is_masked, dtype=self._cache.dtype).masked_fill_(is_masked, -torch.inf)
        return aligned_mask[..., : self._span]

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        keys = self._cache.keys[layer]
        values = self._cache.values[layer]
        self._cache.store(layer, self._slots, self._positions, new)
        # [slots, kv_heads, group, width, head_dim]: the query heads of a KV head become rows, so no key is repeated.
        queries = q[self._token_of_query, self._heads.view(keys.shape[1], -1, 1)]
        out = attend_masked(
            queries.flatten(2, 3),
            keys[self._read_slots, :, : self._span],
            values[self._read_slots, :, : self._span],
            self._masks[self._cache.kinds[layer]],
            sinks,
        )
        return torch.unflatten(out, 2, queries.shape[2:4])[self._batch_indices, :, :, self._columns].flatten(1)


@dataclass(frozen=True, slots=True)
class AttentionBatch:
    """The segments that attend in one call, by their indices.

    The call covers `slots`, with `width` tokens and `span` KV positions each.
    """

    segments: tuple[int, ...]
    slots: range
    width: int
    span: int

    @property
    def cost(self) -> int:
        """The estimated cost of the call, in KV positions read."""
        return CALL_COST_POSITIONS + len(self.slots) * -(-self.width // TILE_TOKENS) * self.span

    def joined(self, later: AttentionBatch) -> AttentionBatch:
        """Return the batch that covers this batch and `later`, whose slots come after this batch's slots."""
        slots = range(self.slots.start, later.slots.stop)
        return AttentionBatch(
            self.segments + later.segments, slots, max(self.width, later.width), max(self.span, later.span)
        )


def group_into_batches(segments: Sequence[Segment], *, padded: bool = True) -> list[AttentionBatch]:
    """Group the segments into one call for decoding and one for prefill, or more if padding costs more than a call."""
    decode_batches: list[AttentionBatch] = []
    prefill_batches: list[AttentionBatch] = []
    for segment_index, segment in sorted(enumerate(segments), key=lambda numbered: numbered[1].slot):
        width = len(segment.tokens)
        slots = range(segment.slot, segment.slot + 1)
        segment_batch = AttentionBatch((segment_index,), slots, width, segment.start + width)
        batches = decode_batches if width <= MAX_DECODE_TOKENS else prefill_batches
        needs_new_batch = not batches or segment.slot in batches[-1].slots
        if needs_new_batch or (
            padded and batches[-1].joined(segment_batch).cost > batches[-1].cost + segment_batch.cost
        ):
            batches.append(segment_batch)
        else:
            batches[-1] = batches[-1].joined(segment_batch)
    return decode_batches + prefill_batches

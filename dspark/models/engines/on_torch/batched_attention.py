"""Batched attention with padding and masks, for a GPU on which the Triton kernels of `split_keys` cannot run.

The KV cache is dense, with a *slot* for each request, so the keys of neighbouring slots are a view and need no copy.
Only the queries are padded into a rectangle, and a mask hides what a query must not see. The call therefore also reads
stale KV entries, which must be finite: zero times NaN is NaN.

A *segment* is one request's new tokens. Segments are padded to the longest of their call, so a segment that is much
longer than the others gets a separate call.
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
        span: a bound above every position.
        columns: an int64 below `width` that tells the tokens of one slot apart, or None if each slot has one token.
        among: the slots that are read, which include all of `slots`, or None for the whole KV cache. As a tensor, it
            has the slot of every `width` tokens. Those slots are then copied out, which suits a few that lie far apart.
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
        among: range | Tensor | None = None,
    ) -> None:
        among = range(cache.slots) if among is None else among
        device = positions.device
        self._cache = cache
        self._slots = slots
        self._positions = positions
        self._span = span
        rows = torch.arange(len(slots), device=device)
        self._among: slice | Tensor
        if isinstance(among, range):
            self._among = slice(among.start, among.stop)
            self._batch_indices = slots - among.start if among.start else slots
        else:
            self._among = among
            self._batch_indices = rows // width
        self._columns = torch.zeros_like(slots) if columns is None else columns
        # A padding query repeats token 0, because a query without any visible key would give NaN.
        sources = torch.zeros(len(among), width, dtype=torch.int64, device=device)
        sources[self._batch_indices, self._columns] = rows
        self._sources = sources[:, None, None]
        self._heads = torch.arange(cache.heads, device=device)
        latest = positions[sources]
        self._masks = {
            kind: self._mask(latest.repeat(1, kind.group)[:, None, :, None], kind.window) for kind in set(cache.kinds)
        }

    def _mask(self, latest: Tensor, window: int) -> Tensor:
        """Return the mask to add to the scores. It has their dtype, or every layer would convert it."""
        places = torch.arange(-(-self._span // MASK_ALIGNMENT) * MASK_ALIGNMENT, device=latest.device)
        hidden = (places > latest) | (places <= latest - window) if window else places > latest
        return torch.zeros_like(hidden, dtype=self._cache.dtype).masked_fill_(hidden, -torch.inf)[..., : self._span]

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        keys = self._cache.keys[layer]
        values = self._cache.values[layer]
        self._cache.store(layer, self._slots, self._positions, new)
        # [slots, kv_heads, group, width, head_dim]: the query heads of a KV head become rows, so no key is repeated.
        queries = q[self._sources, self._heads.view(keys.shape[1], -1, 1)]
        out = attend_masked(
            queries.flatten(2, 3),
            keys[self._among, :, : self._span],
            values[self._among, :, : self._span],
            self._masks[self._cache.kinds[layer]],
            sinks,
        )
        return torch.unflatten(out, 2, queries.shape[2:4])[self._batch_indices, :, :, self._columns].flatten(1)


@dataclass(frozen=True, slots=True)
class AttentionBatch:
    """The segments that attend in one call, by their indices.

    The call covers the slots `among`, with `width` tokens and `span` KV positions each.
    """

    segments: tuple[int, ...]
    among: range
    width: int
    span: int

    @property
    def cost(self) -> int:
        return CALL_COST_POSITIONS + len(self.among) * -(-self.width // TILE_TOKENS) * self.span

    def joined(self, later: AttentionBatch) -> AttentionBatch:
        among = range(self.among.start, later.among.stop)
        return AttentionBatch(
            self.segments + later.segments, among, max(self.width, later.width), max(self.span, later.span)
        )


def blocks_of(segments: Sequence[Segment], *, padded: bool = True) -> list[AttentionBatch]:
    """Group the segments into one call for decoding and one for prefill, or more if padding costs more than a call."""
    short: list[AttentionBatch] = []
    long: list[AttentionBatch] = []
    for number, segment in sorted(enumerate(segments), key=lambda numbered: numbered[1].slot):
        width = len(segment.tokens)
        single = AttentionBatch((number,), range(segment.slot, segment.slot + 1), width, segment.start + width)
        blocks = short if width <= MAX_DECODE_TOKENS else long
        apart = not blocks or segment.slot in blocks[-1].among
        if apart or (padded and blocks[-1].joined(single).cost > blocks[-1].cost + single.cost):
            blocks.append(single)
        else:
            blocks[-1] = blocks[-1].joined(single)
    return short + long

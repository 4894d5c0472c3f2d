"""Attention of many requests in one call of torch's, for a GPU on which `split_keys` cannot run.

Keys and values are read where they lie: a run of neighbouring slots, up to one position, is a view of the cache. Only
the queries are laid out for it, and a mask hides what a row must not see. So the call also reads garbage rows, and
these must be finite: zero times NaN is NaN.

Requests are padded to the longest of their call, and one that is much longer than the others gets a call of its own.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.masked import MASK_ALIGNMENT, attend_masked
from dspark.models.segments import Segment

TILE = 16
"""The tokens of a request that one reading of its keys serves: a kernel's 64 queries, at four heads to a KV head."""
CALL = 8192
"""What a further call costs, in positions read: five launches of 8 µs are 8,192 times 4 kB at 1 TB/s, roughly."""
MAX_DECODE_TOKENS = 2 * TILE
"""The length above which a segment counts as a prefill chunk. Decoding requests are never padded to such a length."""


class BatchedAttention:
    """An `Attention` whose shapes depend on no data, and which never waits for the device: a CUDA graph can hold it.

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
            self._lines = slots - among.start if among.start else slots
        else:
            self._among = among
            self._lines = rows // width
        self._columns = torch.zeros_like(slots) if columns is None else columns
        # A place without a row of its own repeats row 0, so that no query is left without a key.
        sources = torch.zeros(len(among), width, dtype=torch.int64, device=device)
        sources[self._lines, self._columns] = rows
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
        # [slots, kv_heads, group, width, hd]: query heads of one KV head become extra rows, so no key is repeated.
        queries = q[self._sources, self._heads.view(keys.shape[1], -1, 1)]
        out = attend_masked(
            queries.flatten(2, 3),
            keys[self._among, :, : self._span],
            values[self._among, :, : self._span],
            self._masks[self._cache.kinds[layer]],
            sinks,
        )
        return torch.unflatten(out, 2, queries.shape[2:4])[self._lines, :, :, self._columns].flatten(1)


@dataclass(frozen=True, slots=True)
class AttentionBatch:
    """Segments that attend in one call, by their numbers; and the slots, rows and positions that the call covers."""

    segments: tuple[int, ...]
    among: range
    width: int
    span: int

    @property
    def cost(self) -> int:
        return CALL + len(self.among) * -(-self.width // TILE) * self.span

    def joined(self, later: AttentionBatch) -> AttentionBatch:
        among = range(self.among.start, later.among.stop)
        return AttentionBatch(
            self.segments + later.segments, among, max(self.width, later.width), max(self.span, later.span)
        )


def blocks_of(segments: Sequence[Segment], *, padded: bool = True) -> list[AttentionBatch]:
    """One block for all that decode and one for the chunks; more only where padding would cost more than a call."""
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

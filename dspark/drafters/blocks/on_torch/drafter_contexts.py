"""Keys and values of a dense drafter's contexts, and the attention of all blocks of a round in one call a layer.

Block rows store their keys and values just past the context end, where the next round's context rows overwrite them
before any query can read them: a block attends to [0, context end + block) of its own slot only. A layer with a window
keeps a ring of that many rows, and the block after it: keys carry their position, so their order does not matter.
"""

from __future__ import annotations

from functools import partial
from typing import Protocol

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.models.engines.on_torch.split_keys import Runs, SplitKeys


class BlockAttention(Protocol):
    """Attention of block rows over context and block. q [..., heads, hd], k and v [..., kv_heads, hd]."""

    def __call__(self, layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor: ...


class ContextMemory:
    """Allocated once: for each layer keys and values [slots, kv_heads, kept rows + block, head_dim], as `like`."""

    def __init__(self, config: DrafterConfig, slots: int, length: int, like: Tensor) -> None:
        c = config
        self.config = config
        self.slots = slots
        self.length = length
        self.kept = [min(window or length, length) for window in c.windows or (0,) * c.layers]
        self.keys = [like.new_zeros(slots, c.kv_heads, n + c.block_rows, c.head_dim) for n in self.kept]
        self.values = [torch.zeros_like(keys) for keys in self.keys]
        self.split_keys = SplitKeys(c.heads, self.keys)

    def clear(self, slot: int) -> None:
        for rows in (*self.keys, *self.values):
            rows[slot].zero_()

    def places(self, slots: Tensor, positions: Tensor) -> list[Tensor]:
        """Return, for each layer, the indices in the KV cache where these positions are stored."""
        places = {self.length: positions}
        if windows := set(self.kept) - {self.length}:
            last = positions.new_zeros(self.slots).scatter_reduce_(0, slots, positions, "amax")[slots]
            # Two writes to one place have no order, so a row that a later one replaces goes where the block will be.
            places |= {kept: torch.where(positions > last - kept, positions % kept, kept) for kept in windows}
        return [places[kept] for kept in self.kept]


class SlotAttention:
    """The `BlockAttention` of blocks [requests, block rows, ...] over their own slots. No end exceeds `span`."""

    def __init__(self, memory: ContextMemory, slots: Tensor, ends: Tensor, span: int) -> None:
        self._memory = memory
        self._slots = slots
        self._ends = ends
        self._span = span
        # Gathering the slots of a batch reads, writes and reads their rows again: from a third of all slots on it is
        # cheaper to attend to every slot where it lies.
        self._in_place = 3 * len(slots) >= memory.slots
        self._plans: dict[tuple[int, bool, int], tuple[Tensor, Tensor | Runs]] = {}

    def __call__(self, layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        memory = self._memory
        slots = self._slots
        requests, block, kv_heads, head_dim = k.shape
        c = memory.config
        kind = memory.kept[layer], layer in c.causal, c.windows[layer] if c.window_slides else 0
        if kind not in self._plans:
            self._plans[kind] = self._plan(*kind, q)
        places, mask = self._plans[kind]
        memory.keys[layer][slots[:, None], :, places] = k
        memory.values[layer][slots[:, None], :, places] = v
        scale = 1.0 if c.gemma else None
        if isinstance(mask, Runs):
            mixed = memory.split_keys(q.flatten(0, 1), memory.keys[layer], memory.values[layer], mask, scale=scale)
            return mixed.view(requests, block, -1)
        keys, values = (rows[layer][:, :, : mask.shape[-1]] for rows in (memory.keys, memory.values))
        # Query heads of one kv head become extra rows: one product per kv head instead of repeated keys.
        rows = q.view(requests, block, kv_heads, -1, head_dim).permute(0, 2, 3, 1, 4).flatten(2, 3)
        attend = partial(F.scaled_dot_product_attention, attn_mask=mask, scale=scale)
        if self._in_place:
            mixed = attend(self._by_slot(rows), keys, values)[slots]
        else:
            mixed = attend(rows, keys[slots], values[slots])
        return torch.unflatten(mixed, 2, (-1, block)).permute(0, 3, 1, 2, 4).flatten(2)

    def _plan(self, kept: int, causal: bool, sliding: int, q: Tensor) -> tuple[Tensor, Tensor | Runs]:
        """Where the block's rows are kept, and the runs of `SplitKeys` or what is added to the scores.

        sliding: the window of each row, or 0. It hides keys amid the ring, which only a mask can do.
        """
        c = self._memory.config
        block = q.shape[1]
        rows, keys = (torch.arange(size, device=q.device) for size in (block, min(self._span, kept) + block))
        first = self._ends.clamp(max=kept)[:, None]
        if not (sliding or self._memory.split_keys.unused_because):
            latest = first + (rows if causal else torch.full_like(rows, block - 1))
            return first + rows, Runs.even(self._slots, latest, len(keys))
        ahead = (keys - first)[:, None]  # of the anchor: [requests, 1, keys]
        unseen = ahead > (rows[:, None] if causal else block - 1)
        if sliding:
            in_ring = -1 - (self._ends[:, None, None] - 1 - keys) % kept
            unseen = unseen | ((torch.where(ahead < 0, in_ring, ahead) - rows[:, None]).abs() >= sliding)
        mask = q.new_zeros(unseen.shape).masked_fill_(unseen, -torch.inf)[:, None]
        if causal or sliding:
            mask = mask.repeat(1, 1, c.heads // c.kv_heads, 1)
        return first + rows, self._by_slot(mask) if self._in_place else mask

    def _by_slot(self, rows: Tensor) -> Tensor:
        spread = rows.new_zeros(self._memory.slots, *rows.shape[1:])
        spread[self._slots] = rows
        return spread

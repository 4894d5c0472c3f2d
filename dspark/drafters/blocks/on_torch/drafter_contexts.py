"""The KV cache of a DSpark or DFlash drafter on plain torch, with a *slot* per request, and its batched attention.

A block is the draft positions of one request, and starts at its last committed token (the anchor). It attends to its
own slot's context and to itself. Its keys and values are stored just after the context, where the next committed tokens
overwrite them before any query can read them, so no rollback is needed.

A layer with a sliding window stores its context in a ring buffer, and the block after that. RoPE has already been
applied to the keys, so their order does not matter.
"""

from functools import partial
from typing import Protocol

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig


class BlockAttention(Protocol):
    """Attends from a block to its context and itself. q is [..., heads, head_dim], and k and v have kv_heads."""

    def __call__(self, layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor: ...


class ContextMemory:
    """The preallocated KV cache, with the device and dtype of `like`.

    Each layer has keys and values [slots, kv_heads, capacity + block positions, head_dim].
    """

    def __init__(self, config: DrafterConfig, slots: int, length: int, like: Tensor) -> None:
        c = config
        self.config = config
        self.slots = slots
        self.length = length
        self.capacities = [min(window or length, length) for window in c.windows or (0,) * c.layers]
        self.keys = [like.new_zeros(slots, c.kv_heads, n + c.block_rows, c.head_dim) for n in self.capacities]
        self.values = [torch.zeros_like(keys) for keys in self.keys]

    def clear(self, slot: int) -> None:
        for rows in (*self.keys, *self.values):
            rows[slot].zero_()

    def places(self, slots: Tensor, positions: Tensor) -> list[Tensor]:
        """Return, for each layer, the indices in the KV cache where these positions are stored."""
        cache_indices = {self.length: positions}
        if ring_capacities := set(self.capacities) - {self.length}:
            last_positions = positions.new_zeros(self.slots).scatter_reduce_(0, slots, positions, "amax")[slots]
            # Two writes to one index have no defined order. So if a later position of this batch has the same ring
            # index, the earlier one is diverted to the block's area, which is overwritten anyway.
            cache_indices |= {
                capacity: torch.where(positions > last_positions - capacity, positions % capacity, capacity)
                for capacity in ring_capacities
            }
        return [cache_indices[capacity] for capacity in self.capacities]


class SlotAttention:
    """The `BlockAttention` of one batch. `ends` are the context lengths of its `slots`, and none exceeds `span`."""

    def __init__(self, memory: ContextMemory, slots: Tensor, ends: Tensor, span: int) -> None:
        self._memory = memory
        self._slots = slots
        self._ends = ends
        self._span = span
        # Gathering the batch's slots triples their memory traffic. Once the batch has a third of all slots, it is
        # cheaper to attend to every slot in place.
        self._in_place = 3 * len(slots) >= memory.slots
        self._masks_by_layer_type: dict[tuple[int, bool, int], tuple[Tensor, Tensor]] = {}

    def __call__(self, layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        memory = self._memory
        slots = self._slots
        requests, block_rows, kv_heads, head_dim = k.shape
        c = memory.config
        sliding_window = c.windows[layer] if c.window_slides else 0
        layer_type = memory.capacities[layer], layer in c.causal, sliding_window
        if layer_type not in self._masks_by_layer_type:
            self._masks_by_layer_type[layer_type] = self._build_mask(*layer_type, q)
        cache_indices, mask = self._masks_by_layer_type[layer_type]
        memory.keys[layer][slots[:, None], :, cache_indices] = k
        memory.values[layer][slots[:, None], :, cache_indices] = v
        scale = 1.0 if c.gemma else None
        keys, values = (rows[layer][:, :, : mask.shape[-1]] for rows in (memory.keys, memory.values))
        # For GQA, the query heads of one KV head become extra query rows, so that the keys need not be repeated.
        rows = q.view(requests, block_rows, kv_heads, -1, head_dim).permute(0, 2, 3, 1, 4).flatten(2, 3)
        attend = partial(F.scaled_dot_product_attention, attn_mask=mask, scale=scale)
        if self._in_place:
            attended = attend(self._scatter_to_slots(rows), keys, values)[slots]
        else:
            attended = attend(rows, keys[slots], values[slots])
        return torch.unflatten(attended, 2, (-1, block_rows)).permute(0, 3, 1, 2, 4).flatten(2)

    def _build_mask(self, capacity: int, causal: bool, window: int, q: Tensor) -> tuple[Tensor, Tensor]:
        """Return the cache indices of the block, and the mask.

        `window` is a sliding window that is measured from each query, or 0.
        """
        c = self._memory.config
        block_rows = q.shape[1]
        row_indices = torch.arange(block_rows, device=q.device)
        key_indices = torch.arange(min(self._span, capacity) + block_rows, device=q.device)
        anchor_indices = self._ends.clamp(max=capacity)[:, None]
        offsets = (key_indices - anchor_indices)[:, None]  # each key's offset from the anchor: [requests, 1, keys]
        is_masked = offsets > (row_indices[:, None] if causal else block_rows - 1)
        if window:
            ring_offsets = -1 - (self._ends[:, None, None] - 1 - key_indices) % capacity
            distances = (torch.where(offsets < 0, ring_offsets, offsets) - row_indices[:, None]).abs()
            is_masked = is_masked | (distances >= window)
        mask = q.new_zeros(is_masked.shape).masked_fill_(is_masked, -torch.inf)[:, None]
        if causal or window:
            mask = mask.repeat(1, 1, c.heads // c.kv_heads, 1)
        return anchor_indices + row_indices, self._scatter_to_slots(mask) if self._in_place else mask

    def _scatter_to_slots(self, rows: Tensor) -> Tensor:
        scattered = rows.new_zeros(self._memory.slots, *rows.shape[1:])
        scattered[self._slots] = rows
        return scattered

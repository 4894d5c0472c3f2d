"""Keys and values of a torch drafter's contexts, and the blocks that attend to them.

Block rows store their keys and values just past the context end, where the next round's context rows overwrite them
before any query can read them: a block attends to [0, context end + block) of its own slot only.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

if TYPE_CHECKING:
    from dspark.models.drafter import DrafterNetwork

Place = tuple[int, int, int]
"""A block to draft: its slot, where the slot's context ends, and the anchor, which stands there."""


class TorchContexts:
    """Context KV of every slot, allocated once: [layers, slots, kv_heads, length + block, head_dim]."""

    def __init__(self, network: DrafterNetwork, slots: int, length: int) -> None:
        c = network.config
        self._network = network
        shape = (c.layers, slots, c.kv_heads, length + c.block_size, c.head_dim)
        self._keys = torch.zeros(shape, dtype=network.embed.dtype, device=network.embed.device)
        self._values = torch.zeros_like(self._keys)

    @torch.inference_mode()
    def extend(self, slot: int, first: int, taps: np.ndarray | Tensor) -> None:
        """Context rows at first, first + 1, ...: taps [rows, taps * d], as floats or in bf16 as uint16."""
        if isinstance(taps, np.ndarray):  # a copy: torch wants memory that it might write to
            taps = torch.from_numpy(taps.astype(np.int16)).view(torch.bfloat16)
        rows = len(taps)
        context = self._network.context_rows(taps.to(device=self._keys.device, dtype=self._keys.dtype))
        positions = torch.arange(first, first + rows, device=self._keys.device)
        for layer in range(self._network.config.layers):
            k, v = self._network.context_kv(layer, context, positions)
            self._keys[layer, slot, :, first : first + rows] = k.transpose(0, 1)
            self._values[layer, slot, :, first : first + rows] = v.transpose(0, 1)

    @torch.inference_mode()
    def blocks(self, places: Sequence[Place], depths: Sequence[int]) -> list[tuple[Tensor, Tensor]]:
        """Base logits [depth, draft vocabulary] and hidden rows [depth, d] of each block."""
        hidden = self.hidden(places)
        wanted = [rows[:depth] for rows, depth in zip(hidden, depths, strict=True)]
        return [(self._network.base_logits(rows), rows) for rows in wanted]

    @torch.inference_mode()
    def hidden(self, places: Sequence[Place]) -> Tensor:
        """Backbone of each block: [blocks, block size, d]."""
        c = self._network.config
        device = self._keys.device
        ids = torch.full((len(places), c.block_size), c.mask_token_id, device=device)
        ids[:, 0] = torch.tensor([anchor for _, _, anchor in places], device=device)
        ends = torch.tensor([end for _, end, _ in places], device=device)
        positions = ends[:, None] + torch.arange(c.block_size, device=device)
        return self._network.backbone(ids, positions, _SlotAttention(self._keys, self._values, places))


class _SlotAttention:
    """Attention of block rows [blocks, block size, ...] over their own slots."""

    def __init__(self, keys: Tensor, values: Tensor, places: Sequence[Place]) -> None:
        self._keys, self._values, self._places = keys, values, places

    def __call__(self, layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        requests, block, heads, head_dim = q.shape
        out = q.new_empty(requests, block, heads * head_dim)
        for i, (slot, end, _) in enumerate(self._places):
            keys, values = self._keys[layer, slot], self._values[layer, slot]
            keys[:, end : end + block] = k[i].transpose(0, 1)
            values[:, end : end + block] = v[i].transpose(0, 1)
            kv_heads = keys.shape[0]
            rows = q[i].view(block, kv_heads, -1, head_dim).permute(1, 2, 0, 3).reshape(1, kv_heads, -1, head_dim)
            seen = slice(0, end + block)
            mixed = F.scaled_dot_product_attention(rows, keys[None, :, seen], values[None, :, seen])
            out[i] = mixed.view(kv_heads, -1, block, head_dim).permute(2, 0, 1, 3).reshape(block, -1)
        return out

"""Keys and values of a torch drafter's contexts, and the blocks that attend to them.

Block rows store their keys and values just past the context end, where the next round's context rows overwrite them
before any query can read them: a block attends to [0, context end + block) of its own slot only. A layer with a window
keeps a ring of that many rows, and the block behind it: keys carry their position, so their order does not matter.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Protocol

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.drafters.drafter_config import DrafterConfig

Place = tuple[int, int, int]
"""A block to draft: its slot, where the slot's context ends, and the anchor, which stands there."""


class BlockAttention(Protocol):
    """Attention of block rows over context and block. q [..., heads, hd], k and v [..., kv_heads, hd]."""

    def __call__(self, layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor: ...


class Network(Protocol):
    """What contexts need of a drafter's network, which has no state of its own."""

    config: DrafterConfig
    embed: Tensor

    def context_rows(self, taps: Tensor) -> Tensor: ...

    def context_kv(self, layer: int, context: Tensor, positions: Tensor) -> tuple[Tensor, Tensor]: ...

    def backbone(self, ids: Tensor, positions: Tensor, attention: BlockAttention) -> Tensor: ...

    def base_logits(self, hidden: Tensor) -> Tensor: ...


class TorchContexts:
    """Context KV of every slot, allocated once: for each layer [slots, kv_heads, kept rows + block, head_dim]."""

    def __init__(self, network: Network, slots: int, length: int) -> None:
        c = network.config
        self._network = network
        self._kept = [min(window or length, length) for window in c.windows or (0,) * c.layers]
        self._keys = [network.embed.new_zeros(slots, c.kv_heads, n + c.block_rows, c.head_dim) for n in self._kept]
        self._values = [torch.zeros_like(keys) for keys in self._keys]

    @torch.inference_mode()
    def extend(self, slot: int, first: int, taps: np.ndarray | Tensor) -> None:
        """Context rows at first, first + 1, ...: taps [rows, taps * d], as floats or in bf16 as uint16."""
        if isinstance(taps, np.ndarray):  # a copy: torch wants memory that it might write to
            taps = torch.from_numpy(taps.astype(np.int16)).view(torch.bfloat16)
        embed, end = self._network.embed, first + len(taps)
        taps = taps[-max(self._kept) :]
        context = self._network.context_rows(taps.to(embed))
        positions = torch.arange(end - len(taps), end, device=embed.device)
        for layer, kept in enumerate(self._kept):
            k, v = self._network.context_kv(layer, context[-kept:], positions[-kept:])
            ring = positions[-kept:] % kept
            self._keys[layer][slot].index_copy_(1, ring, k.transpose(0, 1))
            self._values[layer][slot].index_copy_(1, ring, v.transpose(0, 1))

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
        device = self._network.embed.device
        ids = torch.full((len(places), c.block_rows), c.mask_token_id, device=device)
        ids[:, 0] = torch.tensor([anchor for _, _, anchor in places], device=device)
        ends = torch.tensor([end for _, end, _ in places], device=device)
        positions = ends[:, None] + torch.arange(c.block_rows, device=device)
        return self._network.backbone(ids, positions, partial(self._attend, places))[:, c.first_row :]

    def _attend(self, places: Sequence[Place], layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Attention of block rows [blocks, block rows, ...] over their own slots."""
        requests, block, heads, head_dim = q.shape
        out = q.new_empty(requests, block, heads * head_dim)
        for i, (slot, context_end, _) in enumerate(places):
            keys, values, end = self._keys[layer][slot], self._values[layer][slot], min(context_end, self._kept[layer])
            keys[:, end : end + block] = k[i].transpose(0, 1)
            values[:, end : end + block] = v[i].transpose(0, 1)
            kv_heads = keys.shape[0]
            rows = q[i].view(block, kv_heads, -1, head_dim).permute(1, 2, 0, 3).reshape(1, kv_heads, -1, head_dim)
            seen, mask = slice(0, end + block), None
            if layer in self._network.config.causal:
                mask = q.new_ones(block, end + block, dtype=torch.bool).tril(end).repeat(heads // kv_heads, 1)
            mixed = F.scaled_dot_product_attention(rows, keys[None, :, seen], values[None, :, seen], mask)
            out[i] = mixed.view(kv_heads, -1, block, head_dim).permute(2, 0, 1, 3).reshape(block, -1)
        return out

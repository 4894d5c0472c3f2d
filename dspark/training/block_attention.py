"""The attention with which a DSpark drafter is trained: many draft blocks of the same text in one pass.

A *block* is the positions that the drafter computes at once, and begins at an *anchor* token of the text. It attends to
the text before its anchor (the *context*) and to itself. Serving has one block per request, and does not use this.
"""

from collections.abc import Sequence

import torch
from torch import Tensor


class PackedBlockAttention:
    """Attention for several blocks of each sequence, which share that sequence's context.

    `context` has each layer's keys and values, as [sequences, positions, kv_heads, head_dim]. `anchors` [sequences,
    blocks] are the blocks' positions. `windows` has each layer's sliding window, measured from the anchor, or 0.
    `causal` lists the layers in which attention within a block is causal.
    """

    def __init__(
        self,
        context: list[tuple[Tensor, Tensor]],
        anchors: Tensor,
        windows: Sequence[int] = (),
        causal: Sequence[int] = (),
    ) -> None:
        self._context = context
        self._causal = causal
        length = context[0][0].shape[1]
        distances = anchors[:, :, None] - torch.arange(length, device=anchors.device)
        self._windows = windows or (0,) * len(context)
        self._masks = {}
        for window in set(self._windows):
            visible = (distances > 0) & (distances <= window) if window else distances > 0
            # The shape [sequences, 1, blocks, 1, positions] broadcasts over the KV heads and a block's queries.
            self._masks[window] = torch.where(visible, 0.0, -torch.inf)[:, None, :, None, :]

    def __call__(self, layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Attend with `q`, `k` and `v`, each [sequences, blocks, block size, heads or kv_heads, head_dim]."""
        context_k, context_v = self._context[layer]
        batch, blocks, block_size, heads, head_dim = q.shape
        kv_heads = k.shape[3]
        group = heads // kv_heads
        rows = block_size * group  # the query heads of one KV head become rows, so no key is repeated
        q = q.view(batch, blocks, block_size, kv_heads, group, head_dim).permute(0, 3, 1, 2, 4, 5)
        q = q.reshape(batch, kv_heads, blocks, rows, head_dim) * head_dim**-0.5
        length = context_k.shape[1]
        context_scores = q.reshape(batch, kv_heads, blocks * rows, head_dim) @ context_k.permute(0, 2, 3, 1)
        context_scores = context_scores.view(batch, kv_heads, blocks, rows, length) + self._masks[self._windows[layer]]
        block_scores = q @ k.permute(0, 3, 1, 4, 2)
        if layer in self._causal:
            positions = torch.arange(block_size, device=q.device)
            block_scores = block_scores.masked_fill(positions > positions.repeat_interleave(group)[:, None], -torch.inf)
        weights = torch.softmax(torch.cat([context_scores, block_scores], dim=-1), dim=-1)
        context_weights, block_weights = torch.split(weights, [length, block_size], dim=-1)
        out = context_weights.reshape(batch, kv_heads, blocks * rows, length) @ context_v.transpose(1, 2)
        out = out.view(batch, kv_heads, blocks, rows, head_dim) + block_weights @ v.permute(0, 3, 1, 2, 4)
        out = out.view(batch, kv_heads, blocks, block_size, group, head_dim).permute(0, 2, 3, 1, 4, 5)
        return out.reshape(batch, blocks, block_size, heads * head_dim)

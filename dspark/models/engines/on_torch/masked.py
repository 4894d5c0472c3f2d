"""Wraps torch's masked `scaled_dot_product_attention`, and adds attention sinks (as in gpt-oss), which it lacks."""

import torch
from torch import Tensor
from torch.nn import functional as F

MASK_ALIGNMENT = 16
"""CUDA's kernel copies a mask in every call unless its rows start at multiples of this."""
_MAX_SCORES_PER_CHUNK = 1 << 25


def attend_masked(q: Tensor, keys: Tensor, values: Tensor, mask: Tensor | None, sinks: Tensor | None) -> Tensor:
    """Attend with `q` [batch, kv_heads, query heads per KV head * tokens, head_dim], and return the same shape.

    `keys` and `values` are [batch, kv_heads, positions, head_dim], and `mask` is added to the scores. `sinks` is fp32
    [heads], and gives each head one more softmax score, which has no value.
    """
    out = F.scaled_dot_product_attention(q, keys, values, attn_mask=mask)
    if sinks is None:
        return out
    # A sink enlarges the softmax's denominator, which scales the output down. torch does not return that denominator,
    # so it is recomputed here, in chunks to bound the memory.
    chunk_rows = max(1, _MAX_SCORES_PER_CHUNK // keys.shape[:3].numel())
    log_denominators = []
    for start in range(0, q.shape[2], chunk_rows):
        scores = (q[:, :, start : start + chunk_rows] @ keys.mT).float().mul_(q.shape[3] ** -0.5)
        if mask is not None:
            scores += mask.expand(*q.shape[:3], -1)[:, :, start : start + chunk_rows]
        log_denominators.append(scores.logsumexp(-1))
    output_scales = (torch.cat(log_denominators, 2).view(len(q), len(sinks), -1) - sinks[:, None]).sigmoid_()
    return (out * output_scales.view(*q.shape[:3], 1)).to(q.dtype)

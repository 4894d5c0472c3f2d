"""torch's attention under a mask, with the sinks that it does not know."""

import torch
from torch import Tensor
from torch.nn import functional as F

MASK_ALIGNMENT = 16
"""CUDA's kernel copies a mask in every call unless its rows start at multiples of this."""
_SCORES_AT_ONCE = 1 << 25


def attend_masked(q: Tensor, keys: Tensor, values: Tensor, mask: Tensor | None, sinks: Tensor | None) -> Tensor:
    """q [batch, kv_heads, group * rows, hd], head by head; keys, values [batch, kv_heads, positions, hd].

    `mask` is added to the scores. `sinks`, fp32 [heads], gives each head one more softmax score, which has no value.
    """
    out = F.scaled_dot_product_attention(q, keys, values, attn_mask=mask)
    if sinks is None:
        return out
    # A sink only takes its share of the softmax's sum, which torch does not give out.
    step = max(1, _SCORES_AT_ONCE // keys.shape[:3].numel())
    sums = []
    for first in range(0, q.shape[2], step):
        scores = (q[:, :, first : first + step] @ keys.mT).float().mul_(q.shape[3] ** -0.5)
        if mask is not None:
            scores += mask.expand(*q.shape[:3], -1)[:, :, first : first + step]
        sums.append(scores.logsumexp(-1))
    shares = (torch.cat(sums, 2).view(len(q), len(sinks), -1) - sinks[:, None]).sigmoid_()
    return (out * shares.view(*q.shape[:3], 1)).to(q.dtype)

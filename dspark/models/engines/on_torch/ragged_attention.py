"""Attention that loops over the requests of a batch, for CPUs. A GPU uses it only for a single request.

In fp32 on a CPU, the tokens of a segment that may hold drafts attend one by one. Each token then makes the same call as
without speculation, and gets the same bits, so drafts cannot change greedy output.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.masked import MASK_ALIGNMENT, attend_masked
from dspark.models.segments import Segment

STEPWISE_ROWS = 33
"""The longest segment that attends token by token: the last committed token, and at most 32 drafts."""


class RaggedAttention:
    """An `Attention` over segments of different lengths, without padding.

    The bits of torch's matmuls depend on how their inputs are aligned, so queries are copied out of the batch.
    """

    def __init__(self, cache: KVCache, segments: Sequence[Segment]) -> None:
        self._cache = cache
        self._segments = segments
        self._masks = {kind: [self._build_mask(segment, *kind) for segment in segments] for kind in set(cache.kinds)}

    def _build_mask(self, segment: Segment, window: int, group: int) -> Tensor | None:
        """Return the mask that `attend_together` adds to the scores, or None if the tokens attend one by one."""
        token_count = len(segment.tokens)
        cache = self._cache
        exceeds_window = 0 < window < segment.start + token_count
        if _needs_bit_exact_drafts(cache, segment) or (token_count == 1 and not exceeds_window):
            return None
        end = segment.start + token_count
        device = cache.device
        padding = 0 if device.type == "cpu" else -end % MASK_ALIGNMENT
        mask = torch.ones(token_count, end + padding, dtype=torch.bool, device=device).tril(segment.start)
        mask = mask.triu(segment.start - window + 1) if exceeds_window else mask
        additive_mask = torch.zeros_like(mask, dtype=cache.dtype).masked_fill_(~mask, -torch.inf)
        return additive_mask.repeat(group, 1)[:, :end]

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        outputs = []
        row = 0
        kind = self._cache.kinds[layer]
        # The query heads of a KV head become rows of one matmul, so that GQA repeats no keys.
        q = torch.unflatten(q, 1, (-1, kind.group))
        for segment, mask in zip(self._segments, self._masks[kind], strict=True):
            token_count = len(segment.tokens)
            slot = slice(segment.slot, segment.slot + 1)
            rows = slice(row, row + token_count)
            end = segment.start + token_count
            keys = self._cache.keys[layer][slot, :, :end]
            values = self._cache.values[layer][slot, :, :end]
            if new is not None:
                keys[0, :, segment.start :], values[0, :, segment.start :] = (t[rows].transpose(0, 1) for t in new)
            if mask is None:
                outputs += _attend_one_by_one(q[rows], keys, values, kind.window, sinks)
            else:
                outputs.append(attend_together(q[rows], keys, values, mask, sinks))
            row += token_count
        return (outputs[0] if len(outputs) == 1 else torch.cat(outputs)).flatten(1)


def _needs_bit_exact_drafts(cache: KVCache, segment: Segment) -> bool:
    """Return whether the segment may verify drafts, on a device where that must not change a token's bits."""
    may_verify = segment.start > 0 and len(segment.tokens) <= STEPWISE_ROWS
    return may_verify and cache.device.type == "cpu" and cache.dtype is torch.float32


def attends_one_by_one(cache: KVCache, segment: Segment) -> bool:
    """Return whether each token of the segment makes an attention call of its own, in a layer without a window."""
    return len(segment.tokens) == 1 or _needs_bit_exact_drafts(cache, segment)


def _attend_one_by_one(q: Tensor, keys: Tensor, values: Tensor, window: int, sinks: Tensor | None) -> list[Tensor]:
    """Attend with each token in a separate call.

    `q` [tokens, kv_heads, group, head_dim] belongs to the last positions of `keys` and `values`, which are [1,
    kv_heads, positions, head_dim].
    """
    outputs = []
    for end, query in enumerate(torch.split(q, 1), keys.shape[2] - len(q) + 1):
        visible_count = min(window or end, end)
        start = end - visible_count
        visible_kv = keys.narrow(2, start, visible_count), values.narrow(2, start, visible_count)
        outputs.append(attend_masked(query.clone() if query.device.type == "cpu" else query, *visible_kv, None, sinks))
    return outputs


def attend_together(q: Tensor, keys: Tensor, values: Tensor, mask: Tensor, sinks: Tensor | None) -> Tensor:
    """Attend with all tokens in one masked call. Shapes are as in `_attend_one_by_one`, and the result has q's."""
    rows, kv_heads, group, head_dim = q.shape
    q = q.permute(1, 2, 0, 3).contiguous().view(1, kv_heads, group * rows, head_dim)
    out = attend_masked(q, keys, values, mask, sinks)
    return out.reshape(kv_heads, group, rows, head_dim).permute(2, 0, 1, 3)

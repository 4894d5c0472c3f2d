"""Flash decoding on a GPU: a request's keys are split into up to 64 parts, so that all multiprocessors have work.

With a mask, torch's kernel gives each KV head of a request one thread block, which walks the whole context while most
of the GPU is idle. dspark's kernels (`split_kernels`) need Triton, so a *trial* at load compiles them and compares
their results with torch's.

Targets and draft models use them in every pass. So do DSpark and DFlash drafters, except in layers whose window slides
with each token.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.engines.on_torch.masked import attend_masked
from dspark.models.engines.on_torch.triton_trial import find_triton_obstacle

_TRIAL_KEYS = 300
"""The number of keys in the trial, which is enough for two parts."""


class SplitAttentionMetadata(NamedTuple):
    """The tokens of a call, request by request. Tensors are contiguous int64 on the device."""

    slots: Tensor
    """The slot of each token."""
    latest: Tensor
    """The last key that each token attends to. It rises by at most one from token to token."""
    bounds: Tensor
    """The index of each request's first token, and then the end of the last request."""
    width: int
    """The maximum number of tokens of a request."""
    span: int
    """An upper bound on the number of KV positions of a request."""

    @classmethod
    def even(cls, slots: Tensor, latest: Tensor, span: int) -> SplitAttentionMetadata:
        """Describe requests with equally many tokens. `slots` is [requests], and `latest` is [requests, tokens]."""
        width = latest.shape[1]
        bounds = torch.arange(0, latest.numel() + 1, width, device=latest.device)
        return cls(slots.repeat_interleave(width), latest.flatten().contiguous(), bounds, width, span)


class SplitKeys:
    """Split-key attention for `heads` query heads over contiguous caches [slots, kv_heads, length, head_dim].

    `unused_because` is None, or says why the caller must attend with masks instead.
    """

    def __init__(self, heads: int, caches: list[Tensor]) -> None:
        self.unused_because: str | None = "this is no GPU"
        if not caches[0].is_cuda:
            return
        self._no_sinks = caches[0].new_full((heads,), -torch.inf, dtype=torch.float32)
        fallback_warning = "attention does not split the keys, so long contexts leave most of the card idle"
        keys_by_head_shape = {(keys.shape[1], keys.shape[3]): keys for keys in caches}
        for example_keys in keys_by_head_shape.values():
            trial = _Trial(heads, example_keys)
            self.unused_because = find_triton_obstacle(trial.run_kernels, trial.run_reference, fallback_warning)
            if self.unused_because:
                return

    def __call__(
        self,
        q: Tensor,
        keys: Tensor,
        values: Tensor,
        metadata: SplitAttentionMetadata,
        *,
        window: int = 0,
        sinks: Tensor | None = None,
        scale: float | None = None,
    ) -> Tensor:
        """Map q [tokens, heads, head_dim] to [tokens, heads * head_dim]. A CUDA graph can capture the call."""
        dense_q = q if q.stride()[1:] == (q.shape[2], 1) else q.contiguous()
        return _attend(dense_q, keys, values, self._no_sinks if sinks is None else sinks, metadata, window, scale)


def _attend(
    q: Tensor,
    keys: Tensor,
    values: Tensor,
    sinks: Tensor,
    metadata: SplitAttentionMetadata,
    window: int,
    scale: float | None,
) -> Tensor:
    from dspark.models.engines.on_torch import split_kernels

    out: Tensor = split_kernels.attend(q, keys, values, sinks, metadata, window, scale or q.shape[2] ** -0.5)
    return out


class _Trial:
    """A random request, which is run with every tile size so that no later call has to compile a kernel."""

    def __init__(self, heads: int, example_keys: Tensor) -> None:
        _, kv_heads, _, head_dim = example_keys.shape
        self._group = heads // kv_heads
        random = torch.Generator().manual_seed(0)
        self._widths = sorted({max(1, queries // self._group) for queries in (16, 32, 64)})
        shapes = (self._widths[-1], heads, head_dim), *2 * [(1, kv_heads, _TRIAL_KEYS, head_dim)]
        self._q, self._keys, self._values = (torch.randn(shape, generator=random).to(example_keys) for shape in shapes)
        self._sinks = torch.linspace(0, 6, heads, device=example_keys.device)
        self._latest = torch.arange(_TRIAL_KEYS - len(self._q), _TRIAL_KEYS, device=example_keys.device)

    def run_kernels(self) -> Tensor:
        outputs = []
        for width in self._widths:
            metadata = SplitAttentionMetadata.even(self._latest.new_zeros(1), self._latest[None, :width], _TRIAL_KEYS)
            q = self._q[:width]
            outputs.append(_attend(q, self._keys, self._values, self._sinks, metadata, window=0, scale=None))
        return torch.cat(outputs)

    def run_reference(self) -> Tensor:
        """Compute the reference for `run_kernels` with torch's attention, in which each token is a request."""
        q = self._q
        is_masked = torch.arange(_TRIAL_KEYS, device=self._q.device) > self._latest[:, None, None, None]
        mask = q.new_zeros(is_masked.shape).masked_fill_(is_masked, -torch.inf)
        keys, values = (cached.expand(len(q), -1, -1, -1) for cached in (self._keys, self._values))
        out = attend_masked(torch.unflatten(q, 1, (-1, self._group)), keys, values, mask, self._sinks)
        return torch.cat([out[:width].flatten(1) for width in self._widths])

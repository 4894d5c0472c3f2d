"""The decoder's operators as Triton kernels in bf16. A token's results do not depend on the rest of its batch."""

from dataclasses import dataclass

import torch
import triton
from torch import Tensor

from dspark.models.engines.on_cuda.kernels import attention as attention_kernels
from dspark.models.engines.on_cuda.kernels import matmul, rotation
from dspark.models.engines.on_cuda.kernels.norm import rms_norm
from dspark.models.engines.on_cuda.paged_attention import KeyRange, PagedAttention, PagedOperators
from dspark.models.engines.on_cuda.paged_batch import PagedTokens
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_torch.attention import Attention
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.operators import HeadTransform, Norm

ARITHMETIC_VERSION = 1
"""Raise this with any change to the bits of these kernels, since it is part of the keys of stored prefixes."""


class TritonLinear(Linear):
    """A linear layer for inputs [tokens, in], whose results have `dtype`."""

    def __init__(self, weight: Tensor, bias: Tensor | None, dtype: torch.dtype, tiling: matmul.Tiling) -> None:
        super().__init__(weight, bias)
        self._weight = weight.contiguous()
        self._dtype = dtype
        self._tiling = tiling

    def __call__(self, x: Tensor, residual: Tensor | None = None) -> Tensor:
        return self._multiply(x, residual, gate=None)

    def gated(self, x: Tensor, gelu: bool) -> Tensor:
        return self._multiply(x, residual=None, gate="gelu" if gelu else "silu")

    def _multiply(self, x: Tensor, residual: Tensor | None, gate: str | None) -> Tensor:
        tile = self._tiling.choose(len(x), self.out_features)
        y: Tensor = matmul.multiply(x.contiguous(), self._weight, self._bias, residual, gate, self._dtype, tile)
        return y


@dataclass(frozen=True, slots=True)
class TritonNorm(Norm):
    """An RMS norm for inputs [tokens, width]."""

    def __call__(self, x: Tensor) -> Tensor:
        normed: Tensor = rms_norm(x.contiguous(), self.weight, self.eps)
        return normed


class TritonOperators(PagedOperators):
    """The operators on `device`. Logits are in fp32, so that fewer of them are equal."""

    can_capture = True
    uses_kernels = True

    def __init__(self, device: torch.device) -> None:
        gpu_name = torch.cuda.get_device_name(device)
        self.name = f"version {ARITHMETIC_VERSION} on Triton {triton.__version__} and {gpu_name}"
        self.tiling = matmul.Tiling.for_gpu(device)

    def linear(self, weight: Tensor, bias: Tensor | None = None) -> Linear:
        return TritonLinear(weight, bias, weight.dtype, self.tiling)

    def lm_head(self, weight: Tensor) -> Linear:
        return TritonLinear(weight, None, torch.float32, self.tiling)

    def norm(self, weight: Tensor | None, eps: float) -> Norm:
        return TritonNorm(weight, eps)

    def self_attention(
        self,
        attention: Attention,
        layer: int,
        qkv: Tensor,
        transform: HeadTransform,
        angles: tuple[Tensor, Tensor],
        sinks: Tensor | None,
    ) -> Tensor:
        assert isinstance(attention, PagedAttention)
        norm = None
        if transform.query_norm is not None:
            assert isinstance(transform.key_norm, Norm)
            norm = transform.query_norm.weight, transform.key_norm.weight, transform.query_norm.eps
        addresses = attention.cache.block_tables, attention.tokens.slots, attention.tokens.positions
        rotation_angles = angles if transform.has_rope else None
        queries = rotation.rotate_and_store(
            qkv, attention.layers[layer], addresses, rotation_angles, norm, transform.query_scale
        )
        return attention.attend(layer, queries)

    def attend_to_pages(
        self, queries: Tensor, pages: Tensor, cache: PagedKVCache, tokens: PagedTokens, keys: KeyRange, scale: float
    ) -> Tensor:
        work = tokens.items, tokens.first_parts, tokens.part_counts, cache.attention_scratch
        attended: Tensor = attention_kernels.attend(
            queries.contiguous(), pages, cache.block_tables, tokens.slots, keys, scale, work
        )
        return attended

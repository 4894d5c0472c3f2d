"""The decoder's operators as Triton kernels in bf16. A token's results do not depend on the rest of its batch."""

from collections.abc import Callable
from dataclasses import dataclass

import torch
import triton
from torch import Tensor

from dspark.models.engines.on_cuda.gpu_ranks import route_alike
from dspark.models.engines.on_cuda.kernels import attention as attention_kernels
from dspark.models.engines.on_cuda.kernels import delta_net, experts, matmul, rotation
from dspark.models.engines.on_cuda.kernels.norm import rms_norm
from dspark.models.engines.on_cuda.kernels.streams import TritonStreamOperators
from dspark.models.engines.on_cuda.paged_attention import PagedAttention, PagedOperators
from dspark.models.engines.on_cuda.paged_recurrence import PagedRecurrence
from dspark.models.engines.on_torch.attention import Attention
from dspark.models.engines.on_torch.delta_mixer import DeltaMixer, DeltaWeights, RecurrentPass
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.operators import HeadTransform, Norm
from dspark.models.engines.on_torch.routed_experts import ExpertWeights
from dspark.models.engines.shares import NetworkRanks

ARITHMETIC_VERSION = 2
"""Raise this with any change to the bits of these kernels, since it is part of the keys of stored prefixes."""


class TritonLinear(Linear):
    """A linear layer for inputs [tokens, in], whose results have `dtype`."""

    def __init__(self, weight: Matrix, bias: Tensor | None, dtype: torch.dtype) -> None:
        super().__init__(weight, bias)
        self._weight = weight._replace(codes=weight.codes.contiguous())
        self._dtype = dtype
        self._tiling = matmul.Tiling.for_gpu(weight.codes.device, weight.format)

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
    """An RMS norm of the last dimension."""

    def __call__(self, x: Tensor) -> Tensor:
        normed: Tensor = rms_norm(x.contiguous(), self.weight, self.eps)
        return normed


class TritonDeltaMixer(DeltaMixer):
    def __call__(self, projected: Tensor, recurrence: RecurrentPass) -> Tensor:
        assert isinstance(recurrence, PagedRecurrence)
        cache, stretches = recurrence
        layer = self._weights.layer
        mixed: Tensor = delta_net.mix(projected, self._weights, cache.states[layer], cache.inputs[layer], stretches)
        return mixed


class TritonOperators(PagedOperators):
    """The operators on `device`. Logits are in fp32, so that fewer of them are equal."""

    can_capture = True
    uses_kernels = True
    streams = TritonStreamOperators()

    def __init__(self, device: torch.device) -> None:
        gpu_name = torch.cuda.get_device_name(device)
        self.name = f"version {ARITHMETIC_VERSION} on Triton {triton.__version__} and {gpu_name}"

    def linear(self, weight: Matrix, bias: Tensor | None = None) -> Linear:
        return TritonLinear(weight, bias, torch.bfloat16)

    def lm_head(self, weight: Matrix) -> Linear:
        return TritonLinear(weight, None, torch.float32)

    def routed_experts(
        self, weights: ExpertWeights, dtype: torch.dtype, ranks: NetworkRanks | None
    ) -> Callable[[Tensor, Tensor], Tensor]:
        def run_experts(x: Tensor, scores: Tensor) -> Tensor:
            outputs: Tensor = experts.run_experts(x, scores, weights, experts.choose_tile_rows(weights, len(x)))
            return outputs

        return route_alike(run_experts, ranks)

    def delta_mixer(self, weights: DeltaWeights) -> DeltaMixer:
        return TritonDeltaMixer(weights)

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
        norms = None
        if (query_norm := transform.query_norm) is not None:
            key_norm = transform.key_norm if transform.computes_kv else query_norm
            assert isinstance(key_norm, Norm)
            includes_values = transform.value_norm is not None
            norms = rotation.HeadNorms(query_norm.weight, key_norm.weight, query_norm.eps, includes_values)
        queries = rotation.rotate_and_store(
            qkv,
            attention.find_pages(layer).pages,
            (attention.find_block_tables(layer), attention.tokens.slots, attention.tokens.positions),
            angles if transform.has_rope else None,
            norms,
            transform.heads,
            transform.query_scale,
        )
        return attention(layer, queries, None, sinks)

    def attend_to_pages(self, queries: Tensor, attention: PagedAttention, layer: int, sinks: Tensor | None) -> Tensor:
        pages, head_kind = attention.find_pages(layer)
        attended: Tensor = attention_kernels.attend(
            queries.contiguous(),
            pages,
            attention.find_block_tables(layer),
            attention.tokens.slots,
            attention.find_keys(layer),
            attention.scale_for(queries),
            sinks,
            attention.tokens.plans[head_kind],
            attention.cache.attention_scratch,
        )
        return attended

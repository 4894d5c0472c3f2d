"""The operators on which the torch decoder is written: products, norms, attention, experts and the delta rule.

`Operators` computes them in plain torch, and is the reference. The engine `cuda` substitutes Triton kernels, so each
family's network is written once.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_torch.attention import Attention
from dspark.models.engines.on_torch.delta_mixer import DeltaMixer, DeltaWeights
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.rotation import rotate
from dspark.models.engines.on_torch.routed_experts import ExpertWeights, RoutedExperts, build_routed_sum
from dspark.models.engines.on_torch.streams import StreamOperators
from dspark.models.engines.shares import NetworkRanks


@dataclass(frozen=True, slots=True)
class Norm:
    """RMS norm of the last dimension."""

    weight: Tensor | None
    eps: float

    def __call__(self, x: Tensor) -> Tensor:
        return F.rms_norm(x, x.shape[-1:], self.weight, self.eps)


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadTransform:
    """What an attention layer does to its heads between their projection and attention: norms, RoPE and a scale."""

    heads: int
    kv_heads: int
    query_norm: Norm | None
    key_norm: Callable[[Tensor], Tensor]
    value_norm: Norm | None
    has_rope: bool
    query_scale: float
    computes_kv: bool
    """Whether the layer has its own keys and values, instead of reading an earlier layer's."""

    def __call__(self, qkv: Tensor, angles: tuple[Tensor, Tensor]) -> tuple[Tensor, tuple[Tensor, Tensor] | None]:
        """Return the queries of `qkv` [tokens, all heads, head_dim], and its keys and values if it has any."""
        heads = self.heads
        qk = qkv[:, : heads + self.kv_heads]
        if self.query_norm is not None:
            q = self.query_norm(qk[:, :heads])
            qk = torch.cat([q, self.key_norm(qk[:, heads:])], dim=1) if self.computes_kv else q
        if self.has_rope:
            qk = rotate(qk, *angles)
        if self.query_scale != 1:
            qk[:, :heads] *= self.query_scale
        if not self.computes_kv:
            return qk[:, :heads], None
        v = qkv[:, -self.kv_heads :]  # without a value projection, this is the output of the key projection
        return qk[:, :heads], (qk[:, heads:], v if self.value_norm is None else self.value_norm(v))


class Operators:
    """The operators in plain torch."""

    takes_all_formats = False
    """Whether matrices may be in any `MatrixFormat`. Otherwise only experts may be quantised, in MXFP4."""
    streams = StreamOperators()

    def linear(self, weight: Matrix, bias: Tensor | None = None) -> Linear:
        return Linear(weight, bias)

    def lm_head(self, weight: Matrix) -> Linear:
        """Return the product that gives logits. Its result may have more precision than its input."""
        return Linear(weight)

    def routed_experts(
        self, weights: ExpertWeights, dtype: torch.dtype, ranks: NetworkRanks | None
    ) -> Callable[[Tensor, Tensor], Tensor]:
        """Return a function that computes what `RoutedExperts` does."""
        return RoutedExperts(weights, build_routed_sum(weights, dtype), ranks)

    def delta_mixer(self, weights: DeltaWeights) -> DeltaMixer:
        return DeltaMixer(weights)

    def norm(self, weight: Tensor | None, eps: float) -> Norm:
        return Norm(weight, eps)

    def self_attention(
        self,
        attention: Attention,
        layer: int,
        qkv: Tensor,
        transform: HeadTransform,
        angles: tuple[Tensor, Tensor],
        sinks: Tensor | None,
    ) -> Tensor:
        """Transform a layer's projected heads, store its keys and values, and attend."""
        return attention(layer, *transform(qkv, angles), sinks)


PLAIN_TORCH = Operators()

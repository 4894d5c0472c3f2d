"""The operators on which a block drafter's network is written, in plain torch, for training and for CPUs.

Each weight has a product of its own here, since training needs its gradient and its inputs. On a GPU,
`fused_operators` substitutes the operators of the engine `cuda`.
"""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.models.engines.on_torch.operators import Norm
from dspark.models.engines.on_torch.rotation import rotate

type Operator = Callable[[Tensor], Tensor]
type Angles = tuple[Tensor, Tensor]


class Product(Protocol):
    """Multiplies x [..., in] by a weight, and adds the result to `residual` if there is one."""

    def __call__(self, x: Tensor, residual: Tensor | None = None) -> Tensor: ...


class SelfAttention(Protocol):
    """One layer's attention, from its normed input [..., d] up to its output projection."""

    def __call__(self, h: Tensor, angles: Angles, attention: Any) -> Tensor:
        """Attend from a block to its context and itself, through the kind of `attention` that the operators take."""

    def kv(self, rows: Tensor, angles: Angles) -> tuple[Tensor, Tensor]:
        """Return the keys, after their norm and RoPE, and the values [..., kv_heads, head_dim] of `rows` [..., d]."""


class DrafterOperators:
    """The plain operators, whose attention is a `BlockAttention`. `linear` makes the product with a weight."""

    def __init__(self, linear: Callable[[Tensor], Operator]) -> None:
        self._linear = linear

    def product(self, weight: Tensor) -> Product:
        multiply = self._linear(weight)
        return lambda x, residual=None: multiply(x) if residual is None else residual + multiply(x)

    def logit_product(self, weight: Tensor) -> Product:
        """Return a product that gives logits. Its result may have more precision than its input."""
        return self.product(weight)

    def gated_product(self, gate_weight: Tensor, up_weight: Tensor, gelu: bool) -> Operator:
        """Return the first half of an MLP, whose activation is GELU or SiLU."""
        gate = self._linear(gate_weight)
        up = self._linear(up_weight)
        return lambda h: (F.gelu(gate(h), approximate="tanh") if gelu else F.silu(gate(h))) * up(h)

    def norm(self, weight: Tensor, eps: float) -> Operator:
        return Norm(weight, eps)

    def self_attention(self, config: DrafterConfig, layer: int, weights: Mapping[str, Tensor]) -> SelfAttention:
        """Return the attention of a layer, whose `weights` are named relative to it."""
        return _SeparateHeads(config, layer, weights, self._linear)


class _SeparateHeads:
    """A `SelfAttention` with one product each for queries, keys and values."""

    def __init__(
        self, config: DrafterConfig, layer: int, weights: Mapping[str, Tensor], linear: Callable[[Tensor], Operator]
    ) -> None:
        self._config = config
        self._layer = layer
        self._q, self._k = (linear(weights[f"self_attn.{part}_proj.weight"]) for part in "qk")
        self._v = None if config.values_from_keys else linear(weights["self_attn.v_proj.weight"])
        self._q_norm, self._k_norm = (Norm(weights[f"self_attn.{part}_norm.weight"], config.rms_eps) for part in "qk")

    def __call__(self, h: Tensor, angles: Angles, attention: Callable[[int, Tensor, Tensor, Tensor], Tensor]) -> Tensor:
        q = self._q(h).view(*h.shape[:-1], self._config.heads, self._config.head_dim)
        return attention(self._layer, rotate(self._q_norm(q), *angles), *self.kv(h, angles))

    def kv(self, rows: Tensor, angles: Angles) -> tuple[Tensor, Tensor]:
        c = self._config
        shape = (*rows.shape[:-1], c.kv_heads, c.head_dim)
        k = self._k(rows).view(shape)
        v = k if self._v is None else self._v(rows).view(shape)
        if c.gemma:
            v = F.rms_norm(v, (c.head_dim,), None, c.rms_eps)
        return rotate(self._k_norm(k), *angles), v

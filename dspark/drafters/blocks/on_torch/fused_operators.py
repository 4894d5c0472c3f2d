"""A block drafter's operators on a GPU, which are those of the engine `cuda`. A layer then takes nine kernels.

Queries, keys and values come from one product, and so do the MLP's gate and its input. The attention is a
`PagedAttention`.
"""

from collections.abc import Mapping, Sequence
from copy import replace

import torch
from torch import Tensor

from dspark.drafters import gpu_operators
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.on_torch.drafter_operators import Angles, DrafterOperators, Operator, Product
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_cuda.paged_attention import PagedAttention, PagedOperators
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.operators import HeadTransform, Norm


def choose_paged_operators(config: DrafterConfig, device: str, dtype: torch.dtype) -> PagedOperators:
    """Return the engine's operators for a worker's drafter, after a trial on a decoder with the drafter's heads."""
    decoder = DecoderConfig(
        vocab_size=config.vocab_size,
        hidden_size=config.hidden_size,
        layers=1,
        heads=config.heads,
        kv_heads=config.kv_heads,
        head_dim=config.head_dim,
        intermediate_size=config.intermediate_size,
        rms_eps=config.rms_eps,
        max_context=config.max_context,
        tied_embeddings=False,
        qk_norm=True,
    )
    return gpu_operators.choose_operators(device, dtype, decoder)


class FusedOperators(DrafterOperators):
    """The drafter's operators on those of the `engine`."""

    def __init__(self, engine: PagedOperators) -> None:
        self.engine = engine

    def product(self, weight: Tensor) -> Product:
        return _for_any_shape(self.engine.linear(Matrix(weight)))

    def logit_product(self, weight: Tensor) -> Product:
        return _for_any_shape(self.engine.lm_head(Matrix(weight)))

    def gated_product(self, gate_weight: Tensor, up_weight: Tensor, gelu: bool) -> Operator:
        gate_and_up = self.engine.linear(Matrix(_join([gate_weight, up_weight])))
        return lambda h: gate_and_up.gated(h.flatten(0, -2), gelu).view(*h.shape[:-1], -1)

    def norm(self, weight: Tensor, eps: float) -> Operator:
        return self.engine.norm(weight, eps)

    def self_attention(self, config: DrafterConfig, layer: int, weights: Mapping[str, Tensor]) -> JoinedHeads:
        return JoinedHeads(config, layer, weights, self.engine)


class JoinedHeads:
    """A `SelfAttention` with one product for all heads. The context takes only its rows for keys and values."""

    def __init__(
        self, config: DrafterConfig, layer: int, weights: Mapping[str, Tensor], engine: PagedOperators
    ) -> None:
        self._layer = layer
        self._head_dim = config.head_dim
        self._engine = engine
        parts = "qk" if config.values_from_keys else "qkv"
        qkv = _join([weights[f"self_attn.{part}_proj.weight"] for part in parts])
        self._qkv = engine.linear(Matrix(qkv))
        self._kv = engine.linear(Matrix(qkv[config.heads * config.head_dim :]))
        query_norm, self._key_norm = (Norm(weights[f"self_attn.{part}_norm.weight"], config.rms_eps) for part in "qk")
        self._transform = HeadTransform(
            heads=config.heads,
            kv_heads=config.kv_heads,
            query_norm=query_norm,
            key_norm=self._key_norm,
            value_norm=Norm(None, config.rms_eps) if config.gemma else None,
            has_rope=True,
            query_scale=1,
            computes_kv=True,
        )
        self._kv_transform = replace(self._transform, heads=0)

    def __call__(self, h: Tensor, angles: Angles, attention: PagedAttention) -> Tensor:
        qkv = self._project(self._qkv, h.flatten(0, -2))
        cos, sin = (table.flatten(0, -3) for table in angles)
        attended = self._engine.self_attention(attention, self._layer, qkv, self._transform, (cos, sin), None)
        return attended.view(*h.shape[:-1], -1)

    def kv(self, rows: Tensor, angles: Angles) -> tuple[Tensor, Tensor]:
        _, entries = self._kv_transform(self._project(self._kv, rows), angles)
        assert entries is not None
        return entries

    def store(self, rows: Tensor, angles: Angles, attention: PagedAttention) -> None:
        """Write the keys and values of the context's `rows` [tokens, d] to their pages."""
        if not self._engine.uses_kernels:
            attention.store(self._layer, *self.kv(rows, angles))
            return
        from dspark.models.engines.on_cuda.kernels.rotation import HeadNorms, rotate_and_store

        gain = self._key_norm.weight
        norms = HeadNorms(gain, gain, self._key_norm.eps, includes_values=self._transform.value_norm is not None)
        addresses = attention.find_block_tables(self._layer), attention.tokens.slots, attention.tokens.positions
        pages = attention.find_pages(self._layer).pages
        query_heads = 0
        rotate_and_store(self._project(self._kv, rows), pages, addresses, angles, norms, query_heads, 1.0)

    def _project(self, linear: Linear, rows: Tensor) -> Tensor:
        return torch.unflatten(linear(rows), 1, (-1, self._head_dim))


def _for_any_shape(linear: Linear) -> Product:
    def multiply(x: Tensor, residual: Tensor | None = None) -> Tensor:
        residual_rows = None if residual is None else residual.flatten(0, -2).contiguous()
        return linear(x.flatten(0, -2), residual_rows).view(*x.shape[:-1], -1)

    return multiply


def _join(weights: Sequence[Tensor]) -> Tensor:
    """Concatenate the rows of these weights. They become views of the result, so that no weight is in VRAM twice."""
    joined = torch.cat(list(weights))
    for weight, rows in zip(weights, torch.split(joined, [len(weight) for weight in weights]), strict=True):
        weight.data = rows
    return joined

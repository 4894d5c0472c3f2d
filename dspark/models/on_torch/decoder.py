"""The target network: one compact decoder for every family, on torch.

A forward pass takes *segments*: for each request the slot that owns its KV rows, the position of its first new token
and the new tokens (a prefill chunk, one decode token, or anchor + drafts to verify). All segments share the matrix
products. On a CPU attention runs per segment, so a request's arithmetic does not depend on who else is in the batch
beyond the product's own blocking; on a GPU segments attend together (`attention`). Taps (outputs of chosen
layers, which the drafter conditions on) are captured in the same pass.

KV rows past the committed length of a slot are garbage by contract: the next pass over those positions rewrites them
before any query can see them (causal masks stop at the segment's own rows). That is the whole rollback.

Layer indices of taps are zero-based indices of the layer whose *output* is tapped (the native DSpark convention).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.config import DecoderConfig
from dspark.models.on_torch.attention import Attention, lay_out
from dspark.models.on_torch.kv_cache import KVCache
from dspark.models.on_torch.linear import Linear
from dspark.models.on_torch.placing import joined_weights
from dspark.models.on_torch.ragged_attention import RaggedAttention
from dspark.models.on_torch.rotation import RopeTable, rotate
from dspark.models.on_torch.staging import Staging
from dspark.models.segments import Segment
from dspark.models.shares import Share


@dataclass(frozen=True, slots=True)
class NetworkResult:
    """logits [rows, vocab] for the rows asked for; taps [all rows, taps * hidden] in bf16 or None; hidden [rows, d].

    finite: on a GPU, whether all rows of the pass are. If not, the caller adds their slots to `KVCache.spoiled`.
    """

    logits: Tensor
    taps: Tensor | None
    hidden: Tensor
    finite: Tensor | None = None


class _Layer:
    """Weights of one decoder block. It takes them out of `weights`: one that is laid out anew is freed at once."""

    def __init__(self, prefix: str, weights: dict[str, Tensor], config: DecoderConfig) -> None:
        def get(name: str) -> Tensor:
            return weights.pop(f"{prefix}{name}.weight")

        self.input_norm = get("input_layernorm")
        self.post_norm = get("post_attention_layernorm")
        self.qkv = Linear(get("self_attn.qkv_proj"))
        self.out = Linear(get("self_attn.o_proj"))
        self.gate_up = Linear(get("mlp.gate_up_proj"))
        self.down = Linear(get("mlp.down_proj"))
        self.q_norm = get("self_attn.q_norm") if config.qk_norm else None
        self.k_norm = get("self_attn.k_norm") if config.qk_norm else None
        self.qkv_bias = weights.pop(f"{prefix}self_attn.qkv_proj.bias", None)
        self.attention_output_norm = get("attention_output_norm") if config.output_norms else None
        self.mlp_output_norm = get("mlp_output_norm") if config.output_norms else None


class TargetModel:
    """A loaded target. Not thread-safe: the engine thread owns it.

    weights: Hugging Face names of the Llama family (``model.layers.0.self_attn.q_proj.weight`` ...), any float dtype;
    as pairs they are placed one by one, and need never be on the host together.
    share: what part of a larger network config and weights are.
    Raises ModelConfigError naming a tensor that is missing, has another shape, or has no place in this network.
    """

    def __init__(
        self,
        config: DecoderConfig,
        weights: Mapping[str, Tensor] | Iterable[tuple[str, Tensor]],
        *,
        device: str = "cpu",
        dtype: torch.dtype = torch.float32,
        max_positions: int | None = None,
        share: Share | None = None,
    ) -> None:
        self._share = share
        self.config, self.device, self.dtype = config, torch.device(device), dtype
        weights = joined_weights(
            config, weights.items() if isinstance(weights, Mapping) else weights, self.device, dtype
        )
        self.staging = Staging(self.device, grows=True)
        self._embedding_scale = torch.tensor(config.embedding_scale, dtype=dtype).item()  # rounded, as in training
        self.embed = weights["model.embed_tokens.weight"]
        self._norm = weights["model.norm.weight"]
        self._layers = [_Layer(f"model.layers.{i}.", weights, config) for i in range(config.layers)]
        self._lm_head = Linear(self.embed if config.tied_embeddings else weights["lm_head.weight"])
        length = min(config.max_context, max_positions or config.max_context)
        self._rope = RopeTable(config.head_dim, config.rope_theta, length, self.device, dtype, config.rope_scaling)
        theta = config.window_rope_theta
        self._window_rope = RopeTable(config.head_dim, theta, length, self.device, dtype) if theta else None

    def new_cache(self, slots: int, length: int) -> KVCache:
        return KVCache(self.config, slots, length, self.device, self.dtype)

    @torch.inference_mode()
    def forward(
        self,
        cache: KVCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> NetworkResult:
        """Run all segments in one pass.

        logit_rows: indices into the concatenated rows whose logits are wanted, in that order; None is every row.
        """
        finite = None
        if self.device.type == "cpu":
            ids = torch.tensor([t for s in segments for t in s.tokens])
            positions = torch.tensor([s.start + i for s in segments for i in range(len(s.tokens))])
            x, taps = self.run_layers(ids, positions, RaggedAttention(cache, segments), tap_layers)
            if logit_rows is not None and list(logit_rows) != list(range(len(ids))):
                x = x[torch.tensor(list(logit_rows), dtype=torch.int64)]
        else:
            x, taps, finite = self._run_in_blocks(cache, segments, tap_layers, logit_rows)
        logits, hidden = self.head(x)
        return NetworkResult(logits, taps, hidden, finite)

    def head(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """What follows `run_layers`: the logits of these rows, and the rows after the final norm."""
        hidden = self._normed(x, self._norm)
        return self._lm_head(hidden), hidden

    def _run_in_blocks(
        self, cache: KVCache, segments: Sequence[Segment], tap_layers: Sequence[int], logit_rows: Sequence[int] | None
    ) -> tuple[Tensor, Tensor | None, Tensor]:
        """The rows run in the order of their blocks, and come back in the caller's."""
        laid = lay_out(cache, segments, logit_rows, self.staging)
        x, taps = self.run_layers(laid.ids, laid.positions, laid.attention, tap_layers)
        return x[laid.wanted], None if taps is None else taps[laid.places], x.isfinite().all()

    def run_layers(
        self, ids: Tensor, positions: Tensor, attention: Attention, tap_layers: Sequence[int]
    ) -> tuple[Tensor, Tensor | None]:
        """Embedding and every block: the residual stream [rows, d] before the final norm, and the taps."""
        angles = self._rope.at(positions)
        window_angles = self._window_rope.at(positions) if self._window_rope else angles
        x = self._embedded(ids)
        if self._embedding_scale != 1:
            x *= self._embedding_scale
        taps = []
        for index, layer in enumerate(self._layers):
            cos, sin = window_angles if self.config.window(index) else angles
            x = self._block(index, layer, x, cos, sin, attention)
            if index in tap_layers:
                taps.append(x.to(torch.bfloat16))
        return x, torch.cat(taps, dim=-1) if taps else None

    def _block(self, index: int, layer: _Layer, x: Tensor, cos: Tensor, sin: Tensor, attention: Attention) -> Tensor:
        c = self.config
        rows = x.shape[0]
        h = F.rms_norm(x, (c.hidden_size,), layer.input_norm, c.rms_eps)
        qkv = layer.qkv(h) if layer.qkv_bias is None else layer.qkv(h) + layer.qkv_bias
        qkv = qkv.view(rows, c.heads + 2 * c.kv_heads, c.head_dim)
        q, k, v = torch.split(qkv, [c.heads, c.kv_heads, c.kv_heads], dim=1)
        if layer.q_norm is not None and layer.k_norm is not None:
            q = F.rms_norm(q, (c.head_dim,), layer.q_norm, c.rms_eps)
            k = F.rms_norm(k, (c.head_dim,), layer.k_norm, c.rms_eps)
            qk = torch.cat([q, k], dim=1)
        else:
            qk = qkv[:, : c.heads + c.kv_heads]
        if index not in c.unrotated_layers:
            qk = rotate(qk, cos, sin)
        if c.query_scale != 1:
            qk[:, : c.heads] *= c.query_scale
        attended = layer.out(attention(index, qk[:, : c.heads], (qk[:, c.heads :], v), None))
        x = x + self._normed(self._summed(attended), layer.attention_output_norm)
        h = F.rms_norm(x, (c.hidden_size,), layer.post_norm, c.rms_eps)
        gate, up = torch.split(layer.gate_up(h), c.intermediate_size, dim=-1)
        gate = F.gelu(gate, approximate="tanh") if c.gelu else F.silu(gate)
        return x + self._normed(self._summed(layer.down(gate * up)), layer.mlp_output_norm)

    def _embedded(self, ids: Tensor) -> Tensor:
        if self._share is None or (held := self._share.embedded) is None:
            return self.embed[ids]
        nearest = ids.clamp(held.start, held.stop - 1)
        return self._summed(self.embed[nearest - held.start].masked_fill_((nearest != ids)[:, None], 0))

    def _summed(self, part: Tensor) -> Tensor:
        return part if self._share is None else self._share.ranks.sum_tensor(part)

    def _normed(self, x: Tensor, weight: Tensor | None) -> Tensor:
        return x if weight is None else F.rms_norm(x, weight.shape, weight, self.config.rms_eps)

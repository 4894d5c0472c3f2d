"""One stage of the drafter: latent attention, then MoE, each inside a hyper-connection.

A row is several residual streams [..., streams, d]. Everything between two large matrices is computed in fp32.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.deepseek_v4.config import V4Config
from dspark.drafters.deepseek_v4.small_steps import SmallSteps
from dspark.drafters.deepseek_v4.tensors import EXPERT_MATRICES
from dspark.drafters.deepseek_v4.weights import Weights
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating


def normed(x: Tensor, c: V4Config, weight: Tensor | None = None) -> Tensor:
    return F.rms_norm(x, x.shape[-1:], weight, c.rms_eps)


class Rotation(NamedTuple):
    """The RoPE tables for some positions, each [..., 1, head_dim] to broadcast over heads.

    Neighbouring values rotate in pairs. The first of a pair has the negative angle, and unrotated values have 0.
    """

    cos: Tensor
    sin: Tensor

    def __call__(self, heads: Tensor, direction: int = 1) -> Tensor:
        partners = torch.unflatten(heads, -1, (-1, 2)).flip(-1).flatten(-2)
        return torch.addcmul(heads * self.cos, partners, self.sin, value=direction)

    def undo(self, heads: Tensor) -> Tensor:
        return self(heads, -1)


def weighed(streams: Tensor, weights: Tensor | None) -> Tensor:
    """One vector for each row. Without weights it is the first stream."""
    return streams[..., 0, :] if weights is None else (weights[..., None] * streams).sum(-2)


class StreamMixer:
    """Weighs the streams of a row by what they hold (`hc_*`). V4's heads use `logits` alone, a sublayer `around`."""

    def __init__(self, c: V4Config, weights: Weights, name: str, steps: SmallSteps) -> None:
        self._c = c
        self._coefficients = steps.coefficients
        self._fn = weights.floats(f"{name}_fn")
        self._base = weights.floats(f"{name}_base")
        scales = weights.floats(f"{name}_scale")
        self._sizes = [c.streams, c.streams, c.streams**2][: len(scales)]
        self._scale = torch.cat([scale.expand(size) for scale, size in zip(scales, self._sizes, strict=True)])

    def logits(self, streams: Tensor) -> Tensor:
        return torch.addcmul(self._base, F.linear(normed(streams.flatten(-2), self._c), self._fn), self._scale)

    def around(
        self, streams: Tensor, handed: Tensor | None, sublayer: Callable[[Tensor], Tensor]
    ) -> tuple[Tensor, Tensor]:
        """The new streams, and the weights that are `handed` to the next sublayer."""
        c = self._c
        before, after, mixing = torch.split(self._coefficients(self.logits(streams)), self._sizes, -1)
        x = weighed(streams, handed if c.design.reads_late else before)
        carried = torch.unflatten(mixing, -1, (c.streams, c.streams)).mT @ streams
        return torch.addcmul(carried, after[..., None], sublayer(x)[..., None, :]), before


class LatentAttention:
    """One vector for each position is key and value of all heads."""

    def __init__(self, c: V4Config, weights: Weights, prefix: str, steps: SmallSteps) -> None:
        self._c = c
        self._rounded = steps.rounded
        self._q_down, self._q_up, self._kv, self._out = (
            weights.matrix(f"{prefix}{name}.weight") for name in ("wq_a", "wq_b", "wkv", "wo_b")
        )
        self._q_norm, self._kv_norm = (weights.floats(f"{prefix}{name}_norm.weight") for name in ("q", "kv"))
        self._sink = weights.floats(f"{prefix}attn_sink")[:, None]
        self._groups = weights.in_groups(f"{prefix}wo_a.weight", c.groups)

    def keys(self, x: Tensor, rotation: Rotation) -> Tensor:
        """[..., head_dim] of rows [..., d]."""
        return self._rounded(rotation(normed(self._kv(x), self._c, self._kv_norm)[..., None, :])[..., 0, :])

    def __call__(self, x: Tensor, rotation: Rotation, context: Tensor, unseen: Tensor) -> Tensor:
        """Attend from `x` [requests, block, d] to itself and to the keys `context` [requests, window, head_dim].

        `unseen` masks keys of both.
        """
        c = self._c
        q = torch.unflatten(self._q_up(normed(self._q_down(x), c, self._q_norm)), -1, (c.heads, c.head_dim))
        q = rotation(normed(q, c) if c.design.norms_heads else q)
        keys = torch.cat((context.float(), self.keys(x, rotation)), 1)
        scores = torch.unflatten(q.flatten(1, 2) @ keys.mT, 1, (-1, c.heads)) * c.head_dim**-0.5
        scores = scores.masked_fill(unseen, -torch.inf)
        # The sink takes a share of the attention, and has no value.
        shares = torch.cat((scores, self._sink.expand(*scores.shape[:-1], 1)), -1).softmax(-1)[..., :-1]
        heads = rotation.undo((shares.flatten(1, 2) @ keys).view(q.shape))
        return self._out(self._groups(heads.flatten(-2)))


class ExpertMixture:
    """The MoE sublayer. This rank has the routed experts `held` and the shared one, and `summed` is the all-reduce."""

    def __init__(
        self, c: V4Config, weights: Weights, prefix: str, held: range, summed: Callable[[Tensor], Tensor]
    ) -> None:
        self._c = c
        self._summed = summed
        self._dtype = weights.dtype
        self._router = weights.floats(f"{prefix}gate.weight")
        self._bias = weights.floats(f"{prefix}gate.bias")
        self._routed = weights.experts(f"{prefix}experts.", held, c.swiglu_limit)
        self._gate, self._up, self._down = (
            weights.matrix(f"{prefix}shared_experts.{name}.weight") for name in EXPERT_MATRICES
        )

    def __call__(self, x: Tensor) -> Tensor:
        c = self._c
        rows = x.flatten(0, -2)
        affinity = F.softplus(F.linear(rows, self._router)).sqrt()
        chosen = (affinity + self._bias).topk(c.chosen_experts).indices  # the bias chooses, and does not weigh
        shares = affinity.gather(-1, chosen)
        shares = shares * (c.routed_scale / shares.sum(-1, keepdim=True))
        rows = rows.to(self._dtype)  # once for three readers
        routed = self._summed(self._routed(rows, chosen, shares).float())
        return (routed + self._down(Gating(c.swiglu_limit)(self._gate(rows), self._up(rows)))).view(x.shape)


class Stage:
    def __init__(
        self,
        c: V4Config,
        weights: Weights,
        prefix: str,
        held: range,
        summed: Callable[[Tensor], Tensor],
        steps: SmallSteps,
    ) -> None:
        self._c = c
        self.attention = LatentAttention(c, weights, f"{prefix}attn.", steps)
        self._experts = ExpertMixture(c, weights, f"{prefix}ffn.", held, summed)
        self._attention_mixer = StreamMixer(c, weights, f"{prefix}hc_attn", steps)
        self._experts_mixer = StreamMixer(c, weights, f"{prefix}hc_ffn", steps)
        self._attention_norm = weights.floats(f"{prefix}attn_norm.weight")
        self._experts_norm = weights.floats(f"{prefix}ffn_norm.weight")

    def __call__(
        self, streams: Tensor, handed: Tensor | None, rotation: Rotation, context: Tensor, unseen: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Takes and gives what `StreamMixer.around` does."""
        c = self._c
        streams, handed = self._attention_mixer.around(
            streams, handed, lambda x: self.attention(normed(x, c, self._attention_norm), rotation, context, unseen)
        )
        return self._experts_mixer.around(streams, handed, lambda x: self._experts(normed(x, c, self._experts_norm)))

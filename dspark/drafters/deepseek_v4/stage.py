"""One stage of the drafter: latent attention, then experts, each inside a hyper-connection.

A row is several residual streams [..., streams, d]. Everything between two large matrices is computed in fp32.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.deepseek_v4.config import V4Config
from dspark.drafters.deepseek_v4.tensors import EXPERT_MATRICES
from dspark.drafters.deepseek_v4.weights import Weights
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating

_FP8_LARGEST, _FP8_MANTISSA_BITS, _FP8_LOWEST_POWER, _LEAST_PEAK = 448.0, 3, -9, 1e-4


def normed(x: Tensor, c: V4Config, weight: Tensor | None = None) -> Tensor:
    return F.rms_norm(x, x.shape[-1:], weight, c.rms_eps)


class Rotation(NamedTuple):
    """Of the rows at some positions: [..., 1, rotated / 2] each, to meet [..., heads, head_dim]."""

    cos: Tensor
    sin: Tensor

    def __call__(self, heads: Tensor) -> Tensor:
        """Only the last values of a head turn, in pairs of neighbours."""
        rotated = 2 * self.cos.shape[-1]
        a, b = torch.unflatten(heads[..., -rotated:], -1, (-1, 2)).unbind(-1)
        turned = torch.stack((a * self.cos - b * self.sin, a * self.sin + b * self.cos), -1).flatten(-2)
        return torch.cat((heads[..., :-rotated], turned), -1)

    def undo(self, heads: Tensor) -> Tensor:
        return Rotation(self.cos, -self.sin)(heads)


def through_fp8(x: Tensor, run: int) -> Tensor:
    """What is left of x in E4M3, with a power of two as the scale of each run. Not every device has that type."""
    runs = torch.unflatten(x, -1, (-1, run))
    sizes = runs.abs()
    scale = (sizes.amax(-1, keepdim=True).clamp(min=_LEAST_PEAK) / _FP8_LARGEST).log2().ceil()
    step = torch.maximum(sizes.log2().floor() - _FP8_MANTISSA_BITS, scale + _FP8_LOWEST_POWER).exp2()
    return ((runs / step).round() * step).flatten(-2)


def weighed(streams: Tensor, weights: Tensor | None) -> Tensor:
    """One vector for each row. Without weights it is the first stream."""
    return streams[..., 0, :] if weights is None else (weights[..., None] * streams).sum(-2)


class StreamMixer:
    """Weighs the streams of a row by what they hold (`hc_*`). The heads use `read` alone, a sublayer `around`."""

    def __init__(self, c: V4Config, weights: Weights, name: str) -> None:
        self._c = c
        self._fn, self._base = weights.floats(f"{name}_fn"), weights.floats(f"{name}_base")
        scales = weights.floats(f"{name}_scale")
        self._sizes = (c.streams, c.streams, c.streams**2)[: len(scales)]
        self._scale = torch.cat([scale.expand(size) for scale, size in zip(scales, self._sizes, strict=True)])

    def read(self, streams: Tensor) -> tuple[Tensor, list[Tensor]]:
        """The weights of each row's streams, and the logits of what `around` does with the result."""
        z = F.linear(normed(streams.flatten(-2), self._c), self._fn)
        before, *others = torch.split(torch.addcmul(self._base, z, self._scale), list(self._sizes), -1)
        return before.sigmoid() + self._c.stream_eps, others

    def around(
        self, streams: Tensor, handed: Tensor | None, sublayer: Callable[[Tensor], Tensor]
    ) -> tuple[Tensor, Tensor]:
        """The new streams, and the weights that are `handed` to the next sublayer."""
        before, (after, mixing) = self.read(streams)
        x = weighed(streams, handed if self._c.design.reads_late else before)
        carried = self._balanced(mixing).mT @ streams
        return torch.addcmul(carried, after.sigmoid()[..., None], sublayer(x)[..., None, :], value=2), before

    def _balanced(self, logits: Tensor) -> Tensor:
        """Sinkhorn's steps towards rows and columns that sum to one: [..., from stream, to stream]."""
        c = self._c
        mixing = torch.unflatten(logits, -1, (c.streams, c.streams)).softmax(-1) + c.stream_eps
        for axis in (-2, *(-1, -2) * (c.sinkhorn_steps - 1)):
            mixing = mixing / (mixing.sum(axis, keepdim=True) + c.stream_eps)
        return mixing


class LatentAttention:
    """One vector for each position is key and value of all heads."""

    def __init__(self, c: V4Config, weights: Weights, prefix: str) -> None:
        self._c = c
        self._q_down, self._q_up, self._kv, self._out = (
            weights.matrix(f"{prefix}{name}.weight") for name in ("wq_a", "wq_b", "wkv", "wo_b")
        )
        self._q_norm, self._kv_norm = (weights.floats(f"{prefix}{name}_norm.weight") for name in ("q", "kv"))
        self._sink = weights.floats(f"{prefix}attn_sink")[:, None]
        starts = range(0, c.groups * c.group_rank, c.group_rank)
        self._groups = [weights.matrix(f"{prefix}wo_a.weight", range(at, at + c.group_rank)) for at in starts]

    def keys(self, x: Tensor, rotation: Rotation) -> Tensor:
        """[..., head_dim] of rows [..., d]."""
        c = self._c
        keys = rotation(normed(self._kv(x), c, self._kv_norm)[..., None, :])[..., 0, :]
        if not c.rounds_keys:
            return keys
        return torch.cat((through_fp8(keys[..., : c.rounded], c.design.rounded_run), keys[..., c.rounded :]), -1)

    def __call__(self, x: Tensor, rotation: Rotation, context: Tensor, unseen: Tensor) -> Tensor:
        """x [requests, block, d]. context: its keys [requests, window, head_dim]. unseen: a mask of all keys."""
        c = self._c
        q = torch.unflatten(self._q_up(normed(self._q_down(x), c, self._q_norm)), -1, (c.heads, c.head_dim))
        q = rotation(normed(q, c) if c.design.norms_heads else q)
        keys = torch.cat((context.float(), self.keys(x, rotation)), 1)
        scores = torch.unflatten(q.flatten(1, 2) @ keys.mT, 1, (-1, c.heads)) * c.head_dim**-0.5
        scores = scores.masked_fill(unseen, -torch.inf)
        # The sink takes a share of the attention, and has no value.
        shares = torch.cat((scores, self._sink.expand(*scores.shape[:-1], 1)), -1).softmax(-1)[..., :-1]
        heads = rotation.undo((shares.flatten(1, 2) @ keys).view(q.shape))
        groups = heads.reshape(*x.shape[:-1], c.groups, -1).movedim(-2, 0).contiguous().unbind()
        return self._out(torch.cat([down(group) for down, group in zip(self._groups, groups, strict=True)], -1))


class ExpertMixture:
    """held: the routed experts of this rank. summed: adds the parts of all ranks, each of which has the shared one."""

    def __init__(
        self, c: V4Config, weights: Weights, prefix: str, held: range, summed: Callable[[Tensor], Tensor]
    ) -> None:
        self._c, self._summed, self._dtype = c, summed, weights.dtype
        self._router, self._bias = weights.floats(f"{prefix}gate.weight"), weights.floats(f"{prefix}gate.bias")
        self._routed = weights.experts(f"{prefix}experts.", held, c.swiglu_limit)
        self._gate, self._up, self._down = (
            weights.matrix(f"{prefix}shared_experts.{name}.weight") for name in EXPERT_MATRICES
        )

    def __call__(self, x: Tensor) -> Tensor:
        c, rows = self._c, x.flatten(0, -2)
        affinity = F.softplus(F.linear(rows, self._router)).sqrt()
        chosen = (affinity + self._bias).topk(c.chosen_experts).indices  # the bias chooses, and does not weigh
        shares = affinity.gather(-1, chosen)
        shares = shares * (c.routed_scale / shares.sum(-1, keepdim=True))
        routed = self._summed(self._routed(rows.to(self._dtype), chosen, shares).float())
        return (routed + self._down(Gating(c.swiglu_limit)(self._gate(rows), self._up(rows)))).view(x.shape)


class Stage:
    def __init__(
        self, c: V4Config, weights: Weights, prefix: str, held: range, summed: Callable[[Tensor], Tensor]
    ) -> None:
        self._c = c
        self.attention = LatentAttention(c, weights, f"{prefix}attn.")
        self._experts = ExpertMixture(c, weights, f"{prefix}ffn.", held, summed)
        self._attention_mixer = StreamMixer(c, weights, f"{prefix}hc_attn")
        self._experts_mixer = StreamMixer(c, weights, f"{prefix}hc_ffn")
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

"""One layer (stage) of DeepSeek-V4's drafter: latent attention and then MoE, each inside a hyper-connection.

With hyper-connections, a token's hidden state is several residual streams [..., streams, d]. Everything between two
large matmuls is computed in fp32.
"""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.deepseek_v4.config import V4Config
from dspark.drafters.deepseek_v4.small_steps import SmallSteps
from dspark.drafters.deepseek_v4.tensors import EXPERT_MATRICES
from dspark.drafters.deepseek_v4.weights import V4WeightLoader
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating


def rms_norm(x: Tensor, c: V4Config, weight: Tensor | None = None) -> Tensor:
    return F.rms_norm(x, x.shape[-1:], weight, c.rms_eps)


class V4RopeTables(NamedTuple):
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


def combine_streams(streams: Tensor, weights: Tensor | None) -> Tensor:
    """Return the weighted sum of the residual streams, or the first stream if there are no weights."""
    return streams[..., 0, :] if weights is None else (weights[..., None] * streams).sum(-2)


class V4StreamMixer:
    """A hyper-connection (`hc_*`), whose coefficients depend on the contents of the residual streams.

    A sublayer runs inside `around`. The last mixer, before V4's output heads, needs only `logits`.
    """

    def __init__(self, c: V4Config, weights: V4WeightLoader, name: str, steps: SmallSteps) -> None:
        self._c = c
        self._coefficients = steps.coefficients
        self._fn = weights.floats(f"{name}_fn")
        self._base = weights.floats(f"{name}_base")
        scales = weights.floats(f"{name}_scale")
        self._sizes = [c.streams, c.streams, c.streams**2][: len(scales)]
        self._scale = torch.cat([scale.expand(size) for scale, size in zip(scales, self._sizes, strict=True)])

    def logits(self, streams: Tensor) -> Tensor:
        """Project the normed streams to the logits from which this connection's coefficients are computed."""
        return torch.addcmul(self._base, F.linear(rms_norm(streams.flatten(-2), self._c), self._fn), self._scale)

    def around(
        self, streams: Tensor, read_weights: Tensor | None, sublayer: Callable[[Tensor], Tensor]
    ) -> tuple[Tensor, Tensor]:
        """Run the sublayer on a weighted sum of the streams, and add its output to the mixed streams.

        Return the new streams and this connection's read weights. V4.1 applies read weights one sublayer late, so it
        sums its input with `read_weights`, which come from the previous sublayer.
        """
        c = self._c
        read, write, mixing = torch.split(self._coefficients(self.logits(streams)), self._sizes, -1)
        x = combine_streams(streams, read_weights if c.design.delays_read_weights else read)
        mixed_streams = torch.unflatten(mixing, -1, (c.streams, c.streams)).mT @ streams
        return torch.addcmul(mixed_streams, write[..., None], sublayer(x)[..., None, :]), read


class LatentAttention:
    """Attention in which one latent vector for each position is both the key and the value of all heads."""

    def __init__(self, c: V4Config, weights: V4WeightLoader, prefix: str, steps: SmallSteps) -> None:
        self._c = c
        self._rounded = steps.rounded
        self._q_down, self._q_up, self._kv, self._out = (
            weights.matrix(f"{prefix}{name}.weight") for name in ("wq_a", "wq_b", "wkv", "wo_b")
        )
        self._q_norm, self._kv_norm = (weights.floats(f"{prefix}{name}_norm.weight") for name in ("q", "kv"))
        self._sink = weights.floats(f"{prefix}attn_sink")[:, None]
        self._groups = weights.grouped_matrix(f"{prefix}wo_a.weight", c.groups)

    def keys(self, x: Tensor, rotation: V4RopeTables) -> Tensor:
        """Return the latent vectors [..., head_dim] of the hidden states `x` [..., d]."""
        return self._rounded(rotation(rms_norm(self._kv(x), self._c, self._kv_norm)[..., None, :])[..., 0, :])

    def __call__(self, x: Tensor, rotation: V4RopeTables, context: Tensor, is_masked: Tensor) -> Tensor:
        """Attend from `x` [requests, block, d] to itself and to the keys `context` [requests, window, head_dim].

        `is_masked` marks the hidden keys, first for the context and then for the block.
        """
        c = self._c
        q = torch.unflatten(self._q_up(rms_norm(self._q_down(x), c, self._q_norm)), -1, (c.heads, c.head_dim))
        q = rotation(rms_norm(q, c) if c.design.normalises_queries else q)
        keys = torch.cat((context.float(), self.keys(x, rotation)), 1)
        scores = torch.unflatten(q.flatten(1, 2) @ keys.mT, 1, (-1, c.heads)) * c.head_dim**-0.5
        scores = scores.masked_fill(is_masked, -torch.inf)
        # The attention sink takes a share of the probability, but has no value vector.
        probabilities = torch.cat((scores, self._sink.expand(*scores.shape[:-1], 1)), -1).softmax(-1)[..., :-1]
        heads = rotation.undo((probabilities.flatten(1, 2) @ keys).view(q.shape))
        return self._out(self._groups(heads.flatten(-2)))


class ExpertMixture:
    """The MoE sublayer. This rank has the shared expert, and the routed ones in `local_experts`."""

    def __init__(
        self,
        c: V4Config,
        weights: V4WeightLoader,
        prefix: str,
        local_experts: range,
        all_reduce: Callable[[Tensor], Tensor],
    ) -> None:
        self._c = c
        self._all_reduce = all_reduce
        self._dtype = weights.dtype
        self._router = weights.floats(f"{prefix}gate.weight")
        self._bias = weights.floats(f"{prefix}gate.bias")
        self._routed = weights.experts(f"{prefix}experts.", local_experts, c.swiglu_limit)
        self._gate, self._up, self._down = (
            weights.matrix(f"{prefix}shared_experts.{name}.weight") for name in EXPERT_MATRICES
        )

    def __call__(self, x: Tensor) -> Tensor:
        c = self._c
        rows = x.flatten(0, -2)
        affinity = F.softplus(F.linear(rows, self._router)).sqrt()
        # The bias affects which experts are chosen, but not their weights.
        expert_ids = (affinity + self._bias).topk(c.chosen_experts).indices
        routing_weights = affinity.gather(-1, expert_ids)
        routing_weights = routing_weights * (c.routed_scale / routing_weights.sum(-1, keepdim=True))
        rows = rows.to(self._dtype)  # converted once for its three uses
        routed_output = self._all_reduce(self._routed(rows, expert_ids, routing_weights).float())
        return (routed_output + self._down(Gating(c.swiglu_limit)(self._gate(rows), self._up(rows)))).view(x.shape)


class V4Stage:
    """One layer of the drafter."""

    def __init__(
        self,
        c: V4Config,
        weights: V4WeightLoader,
        prefix: str,
        local_experts: range,
        all_reduce: Callable[[Tensor], Tensor],
        steps: SmallSteps,
    ) -> None:
        self._c = c
        self.attention = LatentAttention(c, weights, f"{prefix}attn.", steps)
        self._experts = ExpertMixture(c, weights, f"{prefix}ffn.", local_experts, all_reduce)
        self._attention_mixer = V4StreamMixer(c, weights, f"{prefix}hc_attn", steps)
        self._experts_mixer = V4StreamMixer(c, weights, f"{prefix}hc_ffn", steps)
        self._attention_norm = weights.floats(f"{prefix}attn_norm.weight")
        self._experts_norm = weights.floats(f"{prefix}ffn_norm.weight")

    def __call__(
        self, streams: Tensor, read_weights: Tensor | None, rotation: V4RopeTables, context: Tensor, is_masked: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Run both sublayers, and return the new streams and the read weights, as `V4StreamMixer.around` does."""
        c = self._c
        streams, read_weights = self._attention_mixer.around(
            streams,
            read_weights,
            lambda x: self.attention(rms_norm(x, c, self._attention_norm), rotation, context, is_masked),
        )
        return self._experts_mixer.around(
            streams, read_weights, lambda x: self._experts(rms_norm(x, c, self._experts_norm))
        )

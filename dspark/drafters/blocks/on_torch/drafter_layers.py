"""The layers of a DSpark or DFlash drafter on torch: Qwen3's, with or without DFlash 2's convolutions, or Gemma 4's.

A layer's queries come from the *block*, which is the draft positions of one request. Its keys and values come from the
block and from the *context*, which is the target's projected hidden states. `drafter.py` has the whole network.
"""

from collections.abc import Callable, Mapping

from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import ConvolutionConfig, DrafterConfig
from dspark.models.engines.on_torch.rotation import rotate

Operator = Callable[[Tensor], Tensor]
Angles = tuple[Tensor, Tensor]
Attention = Callable[[Tensor, Tensor, Tensor], Tensor]


class DraftLayer:
    """One layer of a drafter. `weights` are named relative to the layer, and `all_reduce` sums over ranks.

    k and v are separate from q, because the context's tokens need only those two.
    """

    def __init__(
        self,
        config: DrafterConfig,
        weights: Mapping[str, Tensor],
        linear: Callable[[Tensor], Operator],
        all_reduce: Operator,
    ) -> None:
        self._config = config
        self._all_reduce = all_reduce
        self._vectors = {name.removesuffix(".weight"): weight for name, weight in weights.items() if weight.ndim == 1}
        self._q, self._k, self._out = (linear(weights[f"self_attn.{part}_proj.weight"]) for part in "qko")
        self._v = None if config.values_from_keys else linear(weights["self_attn.v_proj.weight"])
        self._gate, self._up, self._down = (
            linear(weights[f"mlp.{part}_proj.weight"]) for part in ("gate", "up", "down")
        )
        self._convolutions = {
            part: _Convolution(
                sizes, weights[f"{part}.base_kernel"], linear(weights[f"{part}.kernel_projection.weight"])
            )
            for part in ("attention_conv", "mlp_conv")
            if (sizes := config.convolution)
        }

    def kv(self, rows: Tensor, angles: Angles) -> tuple[Tensor, Tensor]:
        """Return the keys, after their norm and RoPE, and the values [..., kv_heads, head_dim] of `rows` [..., d]."""
        c = self._config
        shape = (*rows.shape[:-1], c.kv_heads, c.head_dim)
        k = self._k(rows).view(shape)
        v = k if self._v is None else self._v(rows).view(shape)
        if c.gemma:
            v = F.rms_norm(v, (c.head_dim,), None, c.rms_eps)
        return rotate(self._norm("self_attn.k_norm", k), *angles), v

    def __call__(self, x: Tensor, angles: Angles, attention: Attention) -> Tensor:
        def attend(h: Tensor) -> Tensor:
            q = self._q(h).view(*h.shape[:-1], self._config.heads, self._config.head_dim)
            q = rotate(self._norm("self_attn.q_norm", q), *angles)
            return self._all_reduce(self._out(attention(q, *self.kv(h, angles))))

        h = self._norm("input_layernorm", x)
        if self._config.gemma:
            x = x + self._norm("post_attention_layernorm", attend(h))
            x = x + self._norm("post_feedforward_layernorm", self._mlp(self._norm("pre_feedforward_layernorm", x)))
            return x * self._vectors["layer_scalar"]
        x = x + self._run_sublayer("attention_conv", attend, h)
        return x + self._run_sublayer("mlp_conv", self._mlp, self._norm("post_attention_layernorm", x))

    def _mlp(self, h: Tensor) -> Tensor:
        gate = F.gelu(self._gate(h), approximate="tanh") if self._config.gemma else F.silu(self._gate(h))
        return self._all_reduce(self._down(gate * self._up(h)))

    def _norm(self, name: str, x: Tensor) -> Tensor:
        return F.rms_norm(x, x.shape[-1:], self._vectors[name], self._config.rms_eps)

    def _run_sublayer(self, name: str, sublayer: Operator, h: Tensor) -> Tensor:
        return self._convolutions[name].around(sublayer, h) if self._convolutions else sublayer(h)


class _Convolution:
    """DFlash 2's dynamic causal convolution over the positions of a block, before and after a sublayer.

    Its kernel is the static `base` [2, kernel size, d] plus a projection of the input, which gives one value for each
    group of features.
    """

    def __init__(self, sizes: ConvolutionConfig, base: Tensor, projection: Operator) -> None:
        self._base = base.view(2, sizes.rows, -1, sizes.group)
        self._projection = projection

    def around(self, sublayer: Operator, h: Tensor) -> Tensor:
        """Convolve `h` [requests, block positions, d], apply the sublayer, and convolve its output."""
        dynamic_kernel = self._projection(h).view(*h.shape[:-1], *self._base.shape[:-1], 1)
        input_kernel, output_kernel = (self._base + dynamic_kernel).unbind(2)
        return _causal_convolve(sublayer(_causal_convolve(h, input_kernel)), output_kernel)


def _causal_convolve(rows: Tensor, weights: Tensor) -> Tensor:
    """Convolve along a block with per-position `weights` [requests, block positions, kernel size, groups, group]."""
    weights = weights.flatten(3)
    mixed = rows * weights[:, :, 0]
    for lag in range(1, min(weights.shape[2], rows.shape[1])):
        mixed[:, lag:].addcmul_(rows[:, :-lag], weights[:, lag:, lag])
    return mixed

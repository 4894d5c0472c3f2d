"""Two small operations of DeepSeek-V4's drafter: hyper-connection coefficients, and FP8 rounding of keys.

On torch, each launches many kernels on few values. So a GPU gets one fused Triton kernel for each.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.drafters.deepseek_v4.config import MIN_ABSMAX, V4Config
from dspark.models.engines.on_torch.triton_trial import find_triton_obstacle

_FP8_LARGEST = 448.0
_FP8_MANTISSA_BITS = 3
_FP8_LOWEST_POWER = -9


def coefficients(c: V4Config, logits: Tensor) -> Tensor:
    """Turn logits [..., (2 + streams) * streams] into a hyper-connection's coefficients, in the same order.

    These are the weights with which a sublayer reads each residual stream, the weights with which it writes to each,
    and the mixing matrix [from stream, to stream].
    """
    read, write, mixing = torch.split(logits, [c.streams, c.streams, c.streams**2], -1)
    mixing = torch.unflatten(mixing, -1, (c.streams, c.streams)).softmax(-1) + c.stream_eps
    for axis in (-2, *(-1, -2) * (c.sinkhorn_steps - 1)):  # Sinkhorn: normalise the columns and the rows in turn.
        mixing = mixing / (mixing.sum(axis, keepdim=True) + c.stream_eps)
    return torch.cat((read.sigmoid() + c.stream_eps, 2 * write.sigmoid(), mixing.flatten(-2)), -1)


def rounded(c: V4Config, keys: Tensor) -> Tensor:
    """Round keys to FP8 (E4M3) and back, with a power of two as each group's scale.

    This is emulated in fp32, because not every device has that type.
    """
    groups = torch.unflatten(keys[..., : c.rounded], -1, (-1, c.design.key_scale_group))
    magnitudes = groups.abs()
    scale = (magnitudes.amax(-1, keepdim=True).clamp(min=MIN_ABSMAX) / _FP8_LARGEST).log2().ceil()
    step = torch.maximum(magnitudes.log2().floor() - _FP8_MANTISSA_BITS, scale + _FP8_LOWEST_POWER).exp2()
    return torch.cat((((groups / step).round() * step).flatten(-2), keys[..., c.rounded :]), -1)


class SmallSteps(NamedTuple):
    """The two operations for one config. `rounded` is the identity if the config does not round keys."""

    coefficients: Callable[[Tensor], Tensor]
    rounded: Callable[[Tensor], Tensor]
    uses_kernels: bool


def small_steps(c: V4Config, device: torch.device) -> SmallSteps:
    """Choose each operation's Triton kernel if a trial on this GPU agrees with torch, and otherwise the reference."""

    def choose(reference: Callable[[V4Config, Tensor], Tensor], width: int) -> partial[Tensor]:
        def kernel() -> partial[Tensor]:
            from dspark.drafters.deepseek_v4 import on_triton

            return partial(getattr(on_triton, reference.__name__), c)

        if device.type == "cpu":
            return partial(reference, c)
        trial = 3 * torch.arange(2 * width, device=device).reshape(2, width).sin()
        warning = "the drafter's small steps run on plain torch, in about 800 more kernels a round"
        has_failed = find_triton_obstacle(lambda: kernel()(trial), lambda: reference(c, trial), warning)
        return partial(reference, c) if has_failed else kernel()

    rounding = choose(rounded, c.head_dim) if c.rounds_keys else lambda keys: keys
    chosen_coefficients = choose(coefficients, (2 + c.streams) * c.streams)
    return SmallSteps(chosen_coefficients, rounding, uses_kernels=chosen_coefficients.func is not coefficients)

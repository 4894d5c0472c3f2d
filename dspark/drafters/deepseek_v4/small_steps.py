"""The two steps of a stage that take torch many operators on few values. A GPU gets one Triton kernel for each."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.drafters.deepseek_v4.config import MIN_PEAK, V4Config
from dspark.models.engines.on_torch.triton_trial import objection

_FP8_LARGEST = 448.0
_FP8_MANTISSA_BITS = 3
_FP8_LOWEST_POWER = -9


def coefficients(c: V4Config, logits: Tensor) -> Tensor:
    """[..., (2 + streams) * streams] of a hyper-connection, from logits in the same order: how much of each stream a
    sublayer reads, how much of its result each gets, and the mixing [from stream, to stream].
    """
    before, after, mixing = torch.split(logits, [c.streams, c.streams, c.streams**2], -1)
    mixing = torch.unflatten(mixing, -1, (c.streams, c.streams)).softmax(-1) + c.stream_eps
    for axis in (-2, *(-1, -2) * (c.sinkhorn_steps - 1)):  # Sinkhorn's steps towards rows and columns that sum to one
        mixing = mixing / (mixing.sum(axis, keepdim=True) + c.stream_eps)
    return torch.cat((before.sigmoid() + c.stream_eps, 2 * after.sigmoid(), mixing.flatten(-2)), -1)


def rounded(c: V4Config, keys: Tensor) -> Tensor:
    """What is left of keys in E4M3, with a power of two as the scale of each run. Not every device has that type."""
    runs = torch.unflatten(keys[..., : c.rounded], -1, (-1, c.design.rounded_run))
    sizes = runs.abs()
    scale = (sizes.amax(-1, keepdim=True).clamp(min=MIN_PEAK) / _FP8_LARGEST).log2().ceil()
    step = torch.maximum(sizes.log2().floor() - _FP8_MANTISSA_BITS, scale + _FP8_LOWEST_POWER).exp2()
    return torch.cat((((runs / step).round() * step).flatten(-2), keys[..., c.rounded :]), -1)


class SmallSteps(NamedTuple):
    """The functions above for one config. Where it rounds no keys, they are given back as they are."""

    coefficients: Callable[[Tensor], Tensor]
    rounded: Callable[[Tensor], Tensor]


def small_steps(c: V4Config, device: torch.device) -> SmallSteps:
    def best(plain: Callable[[V4Config, Tensor], Tensor], width: int) -> Callable[[Tensor], Tensor]:
        def kernel() -> Callable[[Tensor], Tensor]:
            from dspark.drafters.deepseek_v4 import on_triton

            return partial(getattr(on_triton, plain.__name__), c)

        if device.type == "cpu":
            return partial(plain, c)
        trial = 3 * torch.arange(2 * width, device=device).reshape(2, width).sin()
        otherwise = "the drafter's small steps run on plain torch, in about 800 more kernels a round"
        return partial(plain, c) if objection(lambda: kernel()(trial), lambda: plain(c, trial), otherwise) else kernel()

    rounding = best(rounded, c.head_dim) if c.rounds_keys else lambda keys: keys
    return SmallSteps(best(coefficients, (2 + c.streams) * c.streams), rounding)

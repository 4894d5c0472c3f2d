"""`small_steps` on a GPU, each in one kernel. Both take and give fp32."""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.drafters.deepseek_v4.config import MIN_PEAK, V4Config
from dspark.models.engines.on_torch.coded.on_triton import OPTIONS

AT_ONCE = 16
"""Rows of one program."""


@triton.jit(do_not_specialize=["rows"])  # one compilation, at load, serves every call
def sinkhorn(logits, out, rows, eps, STREAMS: tl.constexpr, STEPS: tl.constexpr, AT_ONCE: tl.constexpr):
    row = tl.program_id(0) * AT_ONCE + tl.arange(0, AT_ONCE)
    stream = tl.arange(0, STREAMS)
    at = row[:, None] * ((2 + STREAMS) * STREAMS) + stream[None, :]
    present = (row < rows)[:, None]
    tl.store(out + at, tl.sigmoid(tl.load(logits + at, present, 0.0)) + eps, present)
    tl.store(out + at + STREAMS, 2 * tl.sigmoid(tl.load(logits + at + STREAMS, present, 0.0)), present)
    square = at[:, None, :] + (2 + stream[None, :, None]) * STREAMS
    mixing = tl.load(logits + square, present[:, :, None], 0.0)
    mixing = tl.exp(mixing - tl.max(mixing, 2, keep_dims=True))
    mixing = mixing / tl.sum(mixing, 2, keep_dims=True) + eps
    mixing /= tl.sum(mixing, 1, keep_dims=True) + eps
    for _ in range(STEPS - 1):
        mixing /= tl.sum(mixing, 2, keep_dims=True) + eps
        mixing /= tl.sum(mixing, 1, keep_dims=True) + eps
    tl.store(out + square, mixing, present[:, :, None])


@triton.jit(do_not_specialize=["rows"])
def through_fp8(
    keys, out, rows, least_peak, WIDTH: tl.constexpr, ROUNDED: tl.constexpr, RUN: tl.constexpr, AT_ONCE: tl.constexpr
):
    """Powers of two are read from the bits of floats, because a GPU's logarithm and division are not exact."""
    row = tl.program_id(0) * AT_ONCE + tl.arange(0, AT_ONCE)
    place = tl.program_id(1) * RUN + tl.arange(0, RUN)
    at = row[:, None] * WIDTH + place[None, :]
    present = (row < rows)[:, None] & (place < WIDTH)[None, :]
    x = tl.load(keys + at, present, 0.0)
    peak = tl.maximum(tl.max(tl.abs(x), 1, keep_dims=True), least_peak)
    # The largest code is 1.75 * 2^8, and a mantissa above 1.75 carries into the exponent here.
    scale = ((peak.to(tl.int32, bitcast=True) + 0x1FFFFF) >> 23) - 8
    step = tl.maximum((tl.abs(x).to(tl.int32, bitcast=True) >> 23) - 3, scale - 9)
    large = ((step + 23) << 23 | 1 << 22).to(tl.float32, bitcast=True)  # its last bit is worth one step
    tl.store(out + at, tl.where(place[None, :] < ROUNDED, (x + large) - large, x), present)


def sinkhorn_sizes(c: V4Config) -> dict[str, int]:
    return {"STREAMS": c.streams, "STEPS": c.sinkhorn_steps, "AT_ONCE": AT_ONCE}


def rounding_sizes(c: V4Config) -> dict[str, int]:
    return {"WIDTH": c.head_dim, "ROUNDED": c.rounded, "RUN": c.design.rounded_run, "AT_ONCE": AT_ONCE}


# As functions of torch's, so that what records or counts torch's calls sees the kernels too.
@torch.overrides.wrap_torch_function(lambda c, logits: (logits,))
def coefficients(c: V4Config, logits: Tensor) -> Tensor:
    logits = logits.contiguous()
    out = torch.empty_like(logits)
    rows = logits.shape[:-1].numel()
    with torch.cuda.device(logits.device):  # Triton launches on the current one
        sinkhorn[(triton.cdiv(rows, AT_ONCE),)](logits, out, rows, c.stream_eps, **sinkhorn_sizes(c), **OPTIONS)
    return out


@torch.overrides.wrap_torch_function(lambda c, keys: (keys,))
def rounded(c: V4Config, keys: Tensor) -> Tensor:
    keys = keys.contiguous()
    out = torch.empty_like(keys)
    rows = keys.shape[:-1].numel()
    grid = triton.cdiv(rows, AT_ONCE), triton.cdiv(c.head_dim, c.design.rounded_run)
    with torch.cuda.device(keys.device):
        through_fp8[grid](keys, out, rows, MIN_PEAK, **rounding_sizes(c), **OPTIONS)
    return out

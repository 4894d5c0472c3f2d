"""Triton kernels for two small operations of DeepSeek-V4's drafter, which would take many launches on torch.

`sinkhorn` computes the coefficients of a hyper-connection, which mixes several residual streams. `through_fp8` rounds
keys as they were rounded in training. Both take and return fp32, and `small_steps.py` has their references in torch.
"""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.drafters.deepseek_v4.config import MIN_ABSMAX, V4Config
from dspark.models.engines.on_torch.coded.on_triton import OPTIONS

ROW_TILE = 16
"""The number of rows that one Triton program processes."""


@triton.jit(do_not_specialize=["rows"])  # one compilation, at load, serves every call
def sinkhorn(logits, out, rows, eps, STREAMS: tl.constexpr, STEPS: tl.constexpr, ROW_TILE: tl.constexpr):
    """Compute a hyper-connection's read weights, write weights and Sinkhorn-normalised mixing matrix for each row."""
    row = tl.program_id(0) * ROW_TILE + tl.arange(0, ROW_TILE)
    stream = tl.arange(0, STREAMS)
    offsets = row[:, None] * ((2 + STREAMS) * STREAMS) + stream[None, :]
    in_bounds = (row < rows)[:, None]
    tl.store(out + offsets, tl.sigmoid(tl.load(logits + offsets, in_bounds, 0.0)) + eps, in_bounds)
    tl.store(out + offsets + STREAMS, 2 * tl.sigmoid(tl.load(logits + offsets + STREAMS, in_bounds, 0.0)), in_bounds)
    mixing_offsets = offsets[:, None, :] + (2 + stream[None, :, None]) * STREAMS
    mixing = tl.load(logits + mixing_offsets, in_bounds[:, :, None], 0.0)
    mixing = tl.exp(mixing - tl.max(mixing, 2, keep_dims=True))
    mixing = mixing / tl.sum(mixing, 2, keep_dims=True) + eps
    mixing /= tl.sum(mixing, 1, keep_dims=True) + eps
    for _ in range(STEPS - 1):
        mixing /= tl.sum(mixing, 2, keep_dims=True) + eps
        mixing /= tl.sum(mixing, 1, keep_dims=True) + eps
    tl.store(out + mixing_offsets, mixing, in_bounds[:, :, None])


@triton.jit(do_not_specialize=["rows"])
def through_fp8(
    keys, out, rows, min_absmax, WIDTH: tl.constexpr, ROUNDED: tl.constexpr, GROUP: tl.constexpr, ROW_TILE: tl.constexpr
):
    """Round the first ROUNDED values of each key to FP8 (E4M3) and back, with one scale for each GROUP values.

    Exponents are read from the floats' bits, because a GPU's logarithm and division are not exact.
    """
    row = tl.program_id(0) * ROW_TILE + tl.arange(0, ROW_TILE)
    column = tl.program_id(1) * GROUP + tl.arange(0, GROUP)
    offsets = row[:, None] * WIDTH + column[None, :]
    in_bounds = (row < rows)[:, None] & (column < WIDTH)[None, :]
    x = tl.load(keys + offsets, in_bounds, 0.0)
    absmax = tl.maximum(tl.max(tl.abs(x), 1, keep_dims=True), min_absmax)
    # `scale` and `step` are exponents. FP8's maximum is 1.75 * 2^8, and a mantissa above 1.75 carries over here.
    scale = ((absmax.to(tl.int32, bitcast=True) + 0x1FFFFF) >> 23) - 8
    step = tl.maximum((tl.abs(x).to(tl.int32, bitcast=True) >> 23) - 3, scale - 9)
    # The last bit of this float is worth one FP8 step, so adding and subtracting it rounds to a multiple of that.
    rounding_shift = ((step + 23) << 23 | 1 << 22).to(tl.float32, bitcast=True)
    tl.store(out + offsets, tl.where(column[None, :] < ROUNDED, (x + rounding_shift) - rounding_shift, x), in_bounds)


def sinkhorn_sizes(c: V4Config) -> dict[str, int]:
    """Return the compile-time constants of the kernel `sinkhorn`."""
    return {"STREAMS": c.streams, "STEPS": c.sinkhorn_steps, "ROW_TILE": ROW_TILE}


def rounding_sizes(c: V4Config) -> dict[str, int]:
    """Return the compile-time constants of the kernel `through_fp8`."""
    return {"WIDTH": c.head_dim, "ROUNDED": c.rounded, "GROUP": c.design.key_scale_group, "ROW_TILE": ROW_TILE}


# The wrappers are torch functions, so that tools which record or count torch's calls see these kernels too.
@torch.overrides.wrap_torch_function(lambda c, logits: (logits,))
def coefficients(c: V4Config, logits: Tensor) -> Tensor:
    """Launch `sinkhorn` on `logits` [..., (2 + streams) * streams], and return coefficients of the same shape."""
    logits = logits.contiguous()
    out = torch.empty_like(logits)
    rows = logits.shape[:-1].numel()
    with torch.cuda.device(logits.device):  # Triton launches on the current device
        sinkhorn[(triton.cdiv(rows, ROW_TILE),)](logits, out, rows, c.stream_eps, **sinkhorn_sizes(c), **OPTIONS)
    return out


@torch.overrides.wrap_torch_function(lambda c, keys: (keys,))
def rounded(c: V4Config, keys: Tensor) -> Tensor:
    """Launch `through_fp8` on `keys` [..., head_dim], and return the rounded keys."""
    keys = keys.contiguous()
    out = torch.empty_like(keys)
    rows = keys.shape[:-1].numel()
    grid = triton.cdiv(rows, ROW_TILE), triton.cdiv(c.head_dim, c.design.key_scale_group)
    with torch.cuda.device(keys.device):
        through_fp8[grid](keys, out, rows, MIN_ABSMAX, **rounding_sizes(c), **OPTIONS)
    return out

"""Fused MoE for a GPU in two Triton kernels, with experts in FP4 or in floats.

`expand` computes the gate and up projections with the activation, and `contract` the down projection. A *choice* is one
(token, expert) pair of the routing. Choices are sorted by expert, and a program computes a *band* of one expert's
outputs for all of its choices. A program whose expert has no choice ends at once. So the launch grids depend only on
the matrices, and not on the routing.

`choices` lists the choices' indices in that order, and `bounds` says where each expert's choices begin. `k` is the
number of experts per token. `BAND` outputs, `CHOICES` choices and `STEP` inputs make up one tile of a matmul.

The routing stays on the GPU, so a pass synchronises only once, and a MoE draft model can run in CUDA graphs. A
token's results are added in a fixed order, so the same batch always gives the same bits.
"""

import math

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_torch.coded.experts_on_torch import Gating, Stacked

CHOICES = 16
"""The choices of one expert that run at a time, which is the minimum for tensor cores.

Further choices find the expert's codes in the GPU's cache.
"""
OPTIONS = {"enable_fp_fusion": True}
"""The launch options. Triton warns unless this one is given, because its default changes."""


@triton.jit
def _tile_addresses(matrix, rows, step, ROW: tl.constexpr, STEP: tl.constexpr):
    return matrix + rows[:, None] * ROW + tl.arange(0, STEP)[None, :] + step * STEP


@triton.jit
def _product(codes, scales, bias, outputs, rows, is_valid, INPUTS: tl.constexpr, STEP: tl.constexpr):
    """Multiply by a `StackedExpertMatrix`, and return fp32 [outputs, rows].

    `outputs` are row numbers of its matrices, and `rows` are the addresses of the inputs.
    """
    count: tl.constexpr = outputs.shape[0]
    total = tl.zeros((count, rows.shape[0]), tl.float32)
    for step in range(INPUTS // STEP):
        x = tl.load(rows[None, :] + step * STEP + tl.arange(0, STEP)[:, None], is_valid[None, :], 0.0)
        if scales is None:
            weights = tl.load(_tile_addresses(codes, outputs, step, INPUTS, STEP))
        else:
            code_pairs = tl.load(_tile_addresses(codes, outputs, step, INPUTS // 2, STEP // 2)).to(tl.uint16)
            code = tl.interleave(code_pairs, code_pairs >> 4)
            # As in `decode_fp4`, these bits are an fp16 of 2^-14 times the value.
            values = ((code & 7) << 9 | (code & 8) << 12).to(tl.float16, bitcast=True).to(tl.float32)
            exponents = tl.load(_tile_addresses(scales, outputs, step, INPUTS // 32, STEP // 32)).to(tl.int32)
            powers = (exponents << 23).to(tl.float32, bitcast=True) * 16384.0
            weights = tl.reshape(tl.reshape(values, (count, STEP // 32, 32)) * powers[:, :, None], (count, STEP))
        total = tl.dot(weights.to(x.dtype), x, total, input_precision="ieee")
    if bias is not None:
        total += tl.load(bias + outputs).to(tl.float32)[:, None]
    return total


@triton.jit(do_not_specialize=["k"])  # one compilation, at load, serves every call
def expand(
    x, between, choices, bounds, gate_codes, gate_scales, gate_bias, up_codes, up_scales, up_bias,
    limit, slope, cubic, offset, k,
    INPUTS: tl.constexpr, OUTPUTS: tl.constexpr, STEP: tl.constexpr, BAND: tl.constexpr, CHOICES: tl.constexpr,
):  # fmt: skip
    """Write the activations (`Gating`) of each choice to `between` [choices in sorted order, intermediate size]."""
    expert = tl.program_id(1)
    band = tl.program_id(0) * BAND + tl.arange(0, BAND)
    outputs = expert.to(tl.int64) * OUTPUTS + band
    start = tl.load(bounds + expert)
    end = tl.load(bounds + expert + 1)
    while start < end:
        order = start + tl.arange(0, CHOICES)
        rows = x + tl.load(choices + order, order < end, 0) // k * INPUTS
        gate = tl.minimum(_product(gate_codes, gate_scales, gate_bias, outputs, rows, order < end, INPUTS, STEP), limit)
        up = tl.clamp(_product(up_codes, up_scales, up_bias, outputs, rows, order < end, INPUTS, STEP), -limit, limit)
        gated = gate * tl.sigmoid(gate * (slope + cubic * gate * gate)) * (up + offset)
        tl.store(between + order[None, :] * OUTPUTS + band[:, None], gated, (order < end)[None, :])
        start += CHOICES


@triton.jit
def contract(
    between, parts, choices, bounds, codes, scales, bias, weights,
    INPUTS: tl.constexpr, OUTPUTS: tl.constexpr, STEP: tl.constexpr, BAND: tl.constexpr, CHOICES: tl.constexpr,
):  # fmt: skip
    """Write each choice's output, times its routing weight, to `parts` [choices in the original order, hidden]."""
    expert = tl.program_id(1)
    band = tl.program_id(0) * BAND + tl.arange(0, BAND)
    outputs = expert.to(tl.int64) * OUTPUTS + band
    start = tl.load(bounds + expert)
    end = tl.load(bounds + expert + 1)
    while start < end:
        order = start + tl.arange(0, CHOICES)
        choice = tl.load(choices + order, order < end, 0)
        result = _product(codes, scales, bias, outputs, between + order * INPUTS, order < end, INPUTS, STEP)
        result *= tl.load(weights + choice).to(tl.float32)[None, :]
        tl.store(parts + choice[None, :] * OUTPUTS + band[:, None], result, (order < end)[None, :])
        start += CHOICES


def sizes(inputs: int, outputs: int) -> dict[str, int]:
    """Return a kernel's constants for matrices of this shape. The tiles divide the shape, so weights need no masks."""
    tiles = {"STEP": math.gcd(inputs, 128), "BAND": math.gcd(outputs, 64), "CHOICES": CHOICES}
    return {"INPUTS": inputs, "OUTPUTS": outputs, **tiles}


# The wrapper shows this call to torch function modes, which record or count the calls of a pass.
@torch.overrides.wrap_torch_function(lambda x, *others: (x,))
def _launch(x: Tensor, weights: Tensor, choices: Tensor, bounds: Tensor, matrices: Stacked, gating: Gating) -> Tensor:
    gate, up, down = matrices
    expert_count, intermediate_size, _ = gate.weights.shape
    rows, k = weights.shape
    hidden_size = x.shape[1]
    activations = x.new_empty((rows * k, intermediate_size))
    parts = x.new_zeros((rows, k, hidden_size), dtype=torch.float32)
    expand_options = sizes(hidden_size, intermediate_size) | OPTIONS
    contract_options = sizes(intermediate_size, hidden_size) | OPTIONS
    with torch.cuda.device(x.device):  # Triton launches on the current one
        expand[intermediate_size // expand_options["BAND"], expert_count](
            x, activations, choices, bounds, *gate, *up, *map(float, gating), k, **expand_options
        )
        contract[hidden_size // contract_options["BAND"], expert_count](
            activations, parts, choices, bounds, *down, weights, **contract_options
        )
    return parts


class ExpertSum:
    """The Triton implementation of `CodedExperts`. It adds with torch instead of atomics, so results are repeatable."""

    def __init__(self, matrices: Stacked, first: int, gating: Gating) -> None:
        self._matrices = matrices
        self._gating = gating
        codes = matrices[0].weights
        self._expert_ids = torch.arange(first, first + len(codes) + 1, device=codes.device)

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        experts, choices = chosen.flatten().sort(stable=True)
        bounds = torch.searchsorted(experts, self._expert_ids)
        parts: Tensor = _launch(
            x.contiguous(), weights.float().contiguous(), choices, bounds, self._matrices, self._gating
        )
        return parts.sum(1)

"""The matrix product, fused with what follows it: a bias, a residual, or a gated activation.

Each output is one chain of tensor-core additions along the input features, whatever the tile. So a row gets the same
bits alone and in a batch, although the tile depends on the batch's size. `trial` checks that on each GPU.
"""

import math
from typing import NamedTuple

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.kernels.weights import finish_sums, load_weights
from dspark.models.engines.on_torch.activations import GELU_CUBIC, GELU_SLOPE
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.models.engines.on_torch.matrix import Matrix

_GELU_SLOPE = tl.constexpr(GELU_SLOPE)
_GELU_CUBIC = tl.constexpr(GELU_CUBIC)
_ROW_TILES_PER_GROUP = tl.constexpr(8)
"""Programs that run together take this many tiles of rows, so that they find each other's weights in the L2 cache."""


class Tile(NamedTuple):
    """The part of a product that one program computes, and the input features that it reads at a time."""

    rows: int
    columns: int
    features: int
    warps: int
    stages: int
    is_transposed: bool = False
    """Whether the weights are the left operand. Hopper's wide matrix instruction needs 64 rows there."""
    min_waves: float = 0.7
    """The fewest programs for each multiprocessor with which this tile is chosen."""


HOPPER_TILES = (
    Tile(256, 128, 64, warps=8, stages=4, is_transposed=True, min_waves=1.9),
    Tile(128, 128, 64, warps=4, stages=5),
    Tile(128, 64, 64, warps=4, stages=6, is_transposed=True),
    Tile(64, 128, 64, warps=4, stages=4, is_transposed=True, min_waves=1),
    Tile(64, 64, 128, warps=4, stages=6),
    Tile(32, 64, 256, warps=4, stages=4, is_transposed=True),
    Tile(16, 128, 128, warps=4, stages=3, is_transposed=True, min_waves=1.4),
    Tile(16, 64, 128, warps=4, stages=5, is_transposed=True),
    Tile(16, 32, 256, warps=2, stages=5, is_transposed=True),
)
"""The tiles for Hopper, largest first. In a like kernel, they were the fastest on an H200 at Qwen3-8B's sizes."""
SMALL_TILES = (
    Tile(128, 128, 64, warps=8, stages=3),
    Tile(64, 64, 64, warps=4, stages=4),
    Tile(64, 32, 128, warps=4, stages=3),
    Tile(16, 64, 128, warps=4, stages=4, is_transposed=True),
    Tile(16, 32, 256, warps=2, stages=3, is_transposed=True),
)
"""The tiles for all other GPUs, which may have only 99 KiB of shared memory for a program. They are not tuned."""
QUANTIZED_TILES = (
    Tile(128, 64, 64, warps=4, stages=3, is_transposed=True),
    Tile(64, 64, 128, warps=4, stages=3, is_transposed=True),
    Tile(16, 64, 128, warps=4, stages=4, is_transposed=True),
)
"""The tiles for quantised weights, on every GPU. They are not tuned.

Triton may reorder the input features of a decoded operand, by its side and by the matrix instruction. These tiles agree
in both, so that they add in one order.
"""


class Tiling(NamedTuple):
    """A GPU's tiles, and the number of its multiprocessors."""

    tiles: tuple[Tile, ...]
    multiprocessors: int

    @classmethod
    def for_gpu(cls, device: torch.device, matrix_format: MatrixFormat = MatrixFormat.FLOATS) -> Tiling:
        gpu = torch.cuda.get_device_properties(device)
        if matrix_format is not MatrixFormat.FLOATS:
            return cls(QUANTIZED_TILES, gpu.multi_processor_count)
        return cls(HOPPER_TILES if gpu.major == 9 else SMALL_TILES, gpu.multi_processor_count)

    def choose(self, row_count: int, column_count: int) -> Tile:
        """Return the largest tile that keeps the GPU busy. Larger tiles read the inputs less often."""
        fitting_rows = min((tile.rows for tile in self.tiles if tile.rows >= row_count), default=row_count)
        for tile in self.tiles:
            program_count = math.ceil(row_count / tile.rows) * math.ceil(column_count / tile.columns)
            if tile.rows <= fitting_rows and program_count >= tile.min_waves * self.multiprocessors:
                return tile
        return self.tiles[-1]


class WantedOutputs(NamedTuple):
    """Which outputs of each row are wanted: `groups` [rows, groups] is nonzero for `group_size` neighbours at a time.

    All other outputs are minus infinity, and a tile without a wanted output reads no weights.
    """

    groups: Tensor
    group_size: int


@triton.jit
def _are_wanted(wanted_groups, rows, row_count, outputs, out_features, GROUP_SIZE: tl.constexpr):
    offsets = rows[:, None] * tl.cdiv(out_features, GROUP_SIZE) + outputs[None, :] // GROUP_SIZE
    return tl.load(wanted_groups + offsets, (rows[:, None] < row_count) & (outputs[None, :] < out_features), 0) != 0


@triton.jit(do_not_specialize=["row_count"])
def _multiply(
    x,
    codes,
    scales,
    factors,
    bias,
    residual,
    wanted_groups,
    y,
    row_count,
    out_features,
    in_features,
    FORMAT: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
    FEATURES: tl.constexpr,
    HAS_WHOLE_STEPS: tl.constexpr,
    IS_TRANSPOSED: tl.constexpr,
    GATE: tl.constexpr,
    GROUP_SIZE: tl.constexpr,
):
    # A gated product needs two rows of the weights for each output, which take alternate columns of the tile.
    PARTS: tl.constexpr = 1 if GATE is None else 2
    OUTPUTS: tl.constexpr = COLUMNS // PARTS
    programs_per_group = _ROW_TILES_PER_GROUP * tl.cdiv(out_features, OUTPUTS)
    first_row_tile = tl.program_id(0) // programs_per_group * _ROW_TILES_PER_GROUP
    group_height = tl.minimum(tl.cdiv(row_count, ROWS) - first_row_tile, _ROW_TILES_PER_GROUP)
    index_in_group = tl.program_id(0) % programs_per_group
    rows = (first_row_tile + index_in_group % group_height) * ROWS + tl.arange(0, ROWS)
    first_output = index_in_group // group_height * OUTPUTS
    columns = tl.arange(0, COLUMNS)
    weight_rows = tl.minimum(first_output + columns // PARTS, out_features - 1) + columns % PARTS * out_features

    outputs = first_output + tl.arange(0, OUTPUTS)
    read_features = in_features
    if wanted_groups is not None:
        is_wanted = _are_wanted(wanted_groups, rows, row_count, outputs, out_features, GROUP_SIZE)
        read_features = in_features * tl.max(is_wanted.to(tl.int32))

    features = tl.arange(0, FEATURES)
    is_row = rows[:, None] < row_count
    x_tile = x + rows[:, None].to(tl.int64) * in_features + features[None, :]
    sums = tl.zeros((COLUMNS, ROWS) if IS_TRANSPOSED else (ROWS, COLUMNS), tl.float32)
    for start in range(0, read_features, FEATURES):
        is_input = is_row if HAS_WHOLE_STEPS else is_row & (features[None, :] < in_features - start)
        inputs = tl.load(x_tile + start, is_input, 0.0)
        weights = load_weights(codes, scales, weight_rows, start, in_features, FORMAT, FEATURES, HAS_WHOLE_STEPS)
        sums = tl.dot(weights, tl.trans(inputs), sums) if IS_TRANSPOSED else tl.dot(inputs, tl.trans(weights), sums)
    total = finish_sums(tl.trans(sums) if IS_TRANSPOSED else sums, factors, bias, weight_rows)

    if GATE is not None:
        gate, up = tl.split(tl.reshape(total, (ROWS, OUTPUTS, 2)))
        gate_logit = gate * (_GELU_SLOPE + _GELU_CUBIC * gate * gate) if GATE == "gelu" else gate
        result = gate * tl.sigmoid(gate_logit) * up
    else:
        result = total
    offsets = rows[:, None].to(tl.int64) * out_features + outputs[None, :]
    is_output = is_row & (outputs[None, :] < out_features)
    if residual is not None:
        result += tl.load(residual + offsets, is_output, 0.0).to(tl.float32)
    if wanted_groups is not None:
        result = tl.where(is_wanted, result, -float("inf"))
    tl.store(y + offsets, result.to(y.dtype.element_ty), is_output)


@torch.overrides.wrap_torch_function(lambda x, *others: (x,))
def multiply(
    x: Tensor,
    weight: Matrix,
    bias: Tensor | None,
    residual: Tensor | None,
    gate: str | None,
    dtype: torch.dtype,
    tile: Tile,
    wanted: WantedOutputs | None = None,
) -> Tensor:
    """Return `x @ weight.T + bias + residual` in `dtype`. All tensors are contiguous, and `tile` is a `Tile`.

    With `gate`, which is "silu" or "gelu", the second half of the product is gated by the first, as in `Linear.gated`.
    """
    rows, columns, features, warps, stages, is_transposed, _ = tile
    row_count, in_features = x.shape
    weight_rows = len(weight.codes)
    out_features = weight_rows if gate is None else weight_rows // 2
    y = x.new_empty((row_count, out_features), dtype=dtype)
    grid = (math.ceil(row_count / rows) * math.ceil(weight_rows / columns),)
    launch(
        _multiply,
        grid,
        x,
        weight.codes,
        weight.scales,
        weight.factors,
        bias,
        residual,
        wanted.groups if wanted else None,
        y,
        row_count,
        out_features,
        in_features,
        FORMAT=weight.format.value,
        ROWS=rows,
        COLUMNS=columns,
        FEATURES=features,
        HAS_WHOLE_STEPS=in_features % features == 0,
        IS_TRANSPOSED=is_transposed,
        GATE=gate,
        GROUP_SIZE=wanted.group_size if wanted else 1,
        num_warps=warps,
        num_stages=stages,
    )
    return y

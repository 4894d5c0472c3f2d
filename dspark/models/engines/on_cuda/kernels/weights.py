"""Loads tiles of a `Matrix` in any format for the products, and decodes them to bf16 in registers.

FP8 and FP4 are decoded by moving their bits into an fp16, which every GPU from Ampere on can do. The weights of FP8,
MXFP4 and NVFP4 are exact in bf16, since a row's factor is applied only to the finished sum. FP8 in blocks is rounded
once, after its scale.
"""

import triton
import triton.language as tl

from dspark.models.engines.on_torch.kept_formats import WEIGHTS_PER_SCALE, MatrixFormat

_FLOATS = tl.constexpr(MatrixFormat.FLOATS.value)
_FP8 = tl.constexpr(MatrixFormat.FP8.value)
_FP8_BLOCKS = tl.constexpr(MatrixFormat.FP8_BLOCKS.value)
_MXFP4 = tl.constexpr(MatrixFormat.MXFP4.value)
_FP8_GROUP = tl.constexpr(WEIGHTS_PER_SCALE[MatrixFormat.FP8_BLOCKS])
_MXFP4_GROUP = tl.constexpr(WEIGHTS_PER_SCALE[MatrixFormat.MXFP4])
_NVFP4_GROUP = tl.constexpr(WEIGHTS_PER_SCALE[MatrixFormat.NVFP4])


@triton.jit
def _load_tile(matrix, rows, start, row_length, WIDTH: tl.constexpr, HAS_WHOLE_STEPS: tl.constexpr):
    """Return `WIDTH` elements of each of the `rows` from the column `start` on, with zeros after a row's end."""
    columns = tl.arange(0, WIDTH)[None, :]
    addresses = matrix + rows[:, None].to(tl.int64) * row_length + columns + start
    return tl.load(addresses) if HAS_WHOLE_STEPS else tl.load(addresses, columns < row_length - start, 0.0)


@triton.jit
def _decode_e4m3(codes):
    bits = codes.to(tl.uint16)
    return ((bits & 0x7F) << 7 | (bits & 0x80) << 8).to(tl.float16, bitcast=True).to(tl.float32) * 256.0


@triton.jit
def _decode_e2m1(code_pairs):
    pairs = code_pairs.to(tl.uint16)
    bits = tl.interleave(pairs, pairs >> 4)
    return ((bits & 7) << 9 | (bits & 8) << 12).to(tl.float16, bitcast=True).to(tl.float32) * 16384.0


@triton.jit
def load_weights(
    codes, scales, rows, start, in_features, FORMAT: tl.constexpr, FEATURES: tl.constexpr, HAS_WHOLE_STEPS: tl.constexpr
):
    """Return the weights [rows, FEATURES] from the input feature `start` on, without their rows' factors."""
    if FORMAT == _FLOATS:
        weights = _load_tile(codes, rows, start, in_features, FEATURES, HAS_WHOLE_STEPS)
    elif FORMAT == _FP8:
        weights = _decode_e4m3(_load_tile(codes, rows, start, in_features, FEATURES, HAS_WHOLE_STEPS))
    elif FORMAT == _FP8_BLOCKS:
        tl.static_assert(FEATURES <= _FP8_GROUP)
        weights = _decode_e4m3(_load_tile(codes, rows, start, in_features, FEATURES, HAS_WHOLE_STEPS))
        weights *= _load_tile(scales, rows, start // _FP8_GROUP, in_features // _FP8_GROUP, 1, HAS_WHOLE_STEPS)
    else:
        GROUP: tl.constexpr = _MXFP4_GROUP if FORMAT == _MXFP4 else _NVFP4_GROUP
        values = _decode_e2m1(_load_tile(codes, rows, start // 2, in_features // 2, FEATURES // 2, HAS_WHOLE_STEPS))
        scale_bytes = _load_tile(scales, rows, start // GROUP, in_features // GROUP, FEATURES // GROUP, HAS_WHOLE_STEPS)
        if FORMAT == _MXFP4:
            group_scales = (scale_bytes.to(tl.int32) << 23).to(tl.float32, bitcast=True)
        else:
            group_scales = _decode_e4m3(scale_bytes)
        groups = tl.reshape(values, (rows.shape[0], FEATURES // GROUP, GROUP)) * group_scales[:, :, None]
        weights = tl.reshape(groups, (rows.shape[0], FEATURES))
    return weights.to(tl.bfloat16)


@triton.jit
def finish_sums(sums, factors, bias, rows):
    """Apply the factors and the bias of the weights' `rows` to their `sums` [tokens, rows]."""
    if factors is not None:
        sums *= tl.load(factors + rows)[None, :]
    if bias is not None:
        sums += tl.load(bias + rows)[None, :].to(tl.float32)
    return sums

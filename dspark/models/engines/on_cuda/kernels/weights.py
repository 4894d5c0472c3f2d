"""Loads tiles of a `Matrix` in any format for the products, and decodes them to bf16 in registers.

FP8 and FP4 are decoded by moving their bits into a bf16, and multiplying by the difference of the exponents' biases.
Every GPU from Ampere on can do that. Two neighbours share each instruction, since instructions limit these products
before the bandwidth does.

The weights of FP8, MXFP4 and NVFP4 are exact in bf16, since a row's factor is applied only to the finished sum. FP8 in
blocks is rounded after its scale.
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
_E4M3_TO_BF16 = tl.constexpr(2.0**120)
_E2M1_TO_BF16 = tl.constexpr(2.0**126)


@triton.jit
def _load_tile(matrix, rows, start, row_length, WIDTH: tl.constexpr, HAS_WHOLE_STEPS: tl.constexpr):
    """Return `WIDTH` elements of each of the `rows` from the column `start` on, with zeros after a row's end."""
    columns = tl.arange(0, WIDTH)[None, :]
    addresses = matrix + rows[:, None].to(tl.int64) * row_length + columns + start
    return tl.load(addresses) if HAS_WHOLE_STEPS else tl.load(addresses, columns < row_length - start, 0.0)


@triton.jit
def _split_words(words):
    """Return the two bf16 values in each of the 32-bit `words`, the low one first."""
    return tl.interleave(words.to(tl.uint16), (words >> 16).to(tl.uint16)).to(tl.bfloat16, bitcast=True)


@triton.jit
def _move_e4m3_bits(spread_codes):
    """Move the sign and the magnitude of the E4M3 in the low byte of each half word to their places in a bf16."""
    return (spread_codes << 4 & 0x07F007F0) | (spread_codes << 8 & 0x80008000)


@triton.jit
def _load_e4m3(codes, rows, start, in_features, FEATURES: tl.constexpr, HAS_WHOLE_STEPS: tl.constexpr):
    """Return FP8 weights, divided by `_E4M3_TO_BF16`."""
    code_pairs = codes.to(tl.pointer_type(tl.uint16))
    pairs = _load_tile(code_pairs, rows, start // 2, in_features // 2, FEATURES // 2, HAS_WHOLE_STEPS).to(tl.uint32)
    return _split_words(_move_e4m3_bits(pairs | pairs << 8))


@triton.jit
def _decode_e2m1(code_pairs):
    spread_codes = code_pairs.to(tl.uint32) * (1 + (1 << 12)) & 0x000F000F
    # One copy of a code puts its magnitude in place, and the other its sign.
    return _split_words(spread_codes * ((1 << 6) + (1 << 12)) & 0x81C081C0) * _as_bf16(_E2M1_TO_BF16)


@triton.jit
def _as_bf16(number):
    return tl.full((), number, tl.float32).to(tl.bfloat16)


@triton.jit
def load_weights(
    codes, scales, rows, start, in_features, FORMAT: tl.constexpr, FEATURES: tl.constexpr, HAS_WHOLE_STEPS: tl.constexpr
):
    """Return the weights [rows, FEATURES] from the input feature `start` on, without their rows' factors."""
    if FORMAT == _FLOATS:
        weights = _load_tile(codes, rows, start, in_features, FEATURES, HAS_WHOLE_STEPS).to(tl.bfloat16)
    elif FORMAT == _FP8:
        weights = _load_e4m3(codes, rows, start, in_features, FEATURES, HAS_WHOLE_STEPS) * _as_bf16(_E4M3_TO_BF16)
    elif FORMAT == _FP8_BLOCKS:
        tl.static_assert(FEATURES <= _FP8_GROUP)
        values = _load_e4m3(codes, rows, start, in_features, FEATURES, HAS_WHOLE_STEPS)
        # This would overflow only for a block with weights above 100,000.
        scale = _load_tile(scales, rows, start // _FP8_GROUP, in_features // _FP8_GROUP, 1, True) * _E4M3_TO_BF16
        # One bf16 would hold too few of the scale's bits.
        rounded_scale = scale.to(tl.bfloat16)
        rest_of_scale = (scale - rounded_scale.to(tl.float32)).to(tl.bfloat16)
        weights = tl.fma(values, rounded_scale, values * rest_of_scale)
    else:
        GROUP: tl.constexpr = _MXFP4_GROUP if FORMAT == _MXFP4 else _NVFP4_GROUP
        values = _decode_e2m1(_load_tile(codes, rows, start // 2, in_features // 2, FEATURES // 2, HAS_WHOLE_STEPS))
        scale_bytes = _load_tile(scales, rows, start // GROUP, in_features // GROUP, FEATURES // GROUP, HAS_WHOLE_STEPS)
        if FORMAT == _MXFP4:
            group_scales = (scale_bytes.to(tl.uint16) << 7).to(tl.bfloat16, bitcast=True)
        else:
            scale_bits = _move_e4m3_bits(scale_bytes.to(tl.uint32)).to(tl.uint16)
            group_scales = scale_bits.to(tl.bfloat16, bitcast=True) * _as_bf16(_E4M3_TO_BF16)
        groups = tl.reshape(values, (rows.shape[0], FEATURES // GROUP, GROUP)) * group_scales[:, :, None]
        weights = tl.reshape(groups, (rows.shape[0], FEATURES))
    return weights


@triton.jit
def finish_sums(sums, factors, bias, rows):
    """Apply the factors and the bias of the weights' `rows` to their `sums` [tokens, rows]."""
    if factors is not None:
        sums *= tl.load(factors + rows)[None, :]
    if bias is not None:
        sums += tl.load(bias + rows)[None, :].to(tl.float32)
    return sums

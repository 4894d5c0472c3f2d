"""FP8 and FP4 against two decoders that we did not write, over matrices of several tiles."""

import gguf
import numpy as np
import pytest
import torch

from dspark.models.engines.on_torch.coded.formats import decode_fp4, decode_fp8


def random_bytes(*shape, low=0, high=256):
    return np.random.default_rng(shape).integers(low, high, shape, np.uint8)


def by_transformers(codes, kind, scales):
    module = pytest.importorskip("transformers.integrations.finegrained_fp8")
    decoder = module.Fp8Dequantize(None)
    scales = torch.from_numpy(scales).view(torch.float8_e8m0fnu)
    return decoder._dequantize_one(torch.from_numpy(codes).view(kind), scales, torch.float32)


def same_bits(ours, theirs):
    numbers = ~theirs.isnan()
    return torch.equal(ours.isnan(), ~numbers) and torch.equal(*(x[numbers].view(torch.int32) for x in (ours, theirs)))


@pytest.mark.system
def test_both_formats_have_the_bits_of_transformers():
    codes, scales = random_bytes(384, 512), random_bytes(3, 4)
    scales[0, :2] = 0, 255
    assert same_bits(decode_fp8(codes, scales), by_transformers(codes, torch.float8_e4m3fn, scales))
    scales = random_bytes(384, 32)
    assert same_bits(decode_fp4(codes, scales), by_transformers(codes, torch.int8, scales))


def test_fp4_equals_ggufs_mxfp4():
    codes, scales = random_bytes(200, 256), random_bytes(200, 16, high=252)
    inputs = np.stack((codes & 15, codes >> 4), -1).reshape(200, 16, 32)
    blocks = np.concatenate((scales[..., None], inputs[..., :16] | inputs[..., 16:] << 4), -1)
    theirs = gguf.dequantize(blocks.reshape(200, -1), gguf.GGMLQuantizationType.MXFP4)
    assert np.array_equal(decode_fp4(codes, scales).numpy(), theirs)  # as numbers: gguf has no negative zero


@pytest.mark.parametrize(("tile", "tiles"), [(128, (3, 2)), (32, (10, 5))])
def test_fp8_follows_its_definition_where_the_last_tiles_are_cut(tile, tiles):
    codes, scales = random_bytes(300, 136), random_bytes(*tiles, low=100, high=150)
    exponent, mantissa = codes.astype(int) >> 3 & 15, codes & 7
    values = np.where(exponent, (1 + mantissa / 8) * 2.0 ** (exponent - 7), mantissa * 2.0**-9)
    values = np.where(codes & 127 == 127, np.nan, np.where(codes & 128, -values, values))
    rows, columns = np.indices(codes.shape) // tile
    wanted = torch.tensor(values * 2.0 ** (scales[rows, columns] - 127.0)).float()
    assert same_bits(decode_fp8(codes, scales, tile), wanted)


def test_scales_of_another_shape_are_refused():
    with pytest.raises(ValueError, match=r"need scales \[2, 1\], not \[1, 2\]"):
        decode_fp8(random_bytes(256, 128), random_bytes(1, 2))
    with pytest.raises(ValueError, match="a scale for every 16 bytes"):
        decode_fp4(random_bytes(8, 32), random_bytes(8, 1))

"""Random weights in GGUF's formats, made as blocks: quantising billions of random numbers would take many minutes."""

from collections.abc import Iterator
from functools import cache

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Format
from numpy.typing import NDArray

_POOL = 262_147
"""Blocks of each format, used in a circle. It is a prime, so only an n-gram table is long enough to repeat a row."""
_CHUNK = 32_768
"""Blocks that are made at once."""
_FACTORS = {Format.Q8_0: {0: 1.0}, Format.Q5_0: {0: 1.0}, Format.Q4_K: {0: 1.0, 2: 7.5}, Format.Q6_K: {208: 1.0}}
"""Where a block has its fp16 factors, and their sizes beside each other. Q4_K's second one centres the codes."""


class RandomBlocks:
    """Makes the bytes of matrices, the same ones in every run."""

    def __init__(self) -> None:
        self._random = np.random.default_rng(0)

    def matrix(self, kind: Format, sizes: NDArray[np.float32], columns: int) -> Iterator[NDArray[np.generic]]:
        """A matrix in pieces of whole rows. Its weights have the mean 0, and in each row the deviation in `sizes`."""
        if kind in (Format.F32, Format.F16, Format.BF16):
            yield gguf.quantize(self._random.standard_normal((len(sizes), columns), np.float32) * sizes[:, None], kind)
            return
        pool, deviation = _pool(kind)
        width = columns // gguf.GGML_QUANT_SIZES[kind][0]
        start = int(self._random.integers(_POOL))
        rows = max(1, _CHUNK // width)
        for first in range(0, len(sizes), rows):
            factors = sizes[first : first + rows] / deviation
            blocks = pool.take(np.arange(len(factors) * width) + (start + first * width) % _POOL, 0, mode="wrap")
            _scale(kind, blocks.reshape(len(factors), width, -1), factors[:, None])
            yield blocks


def _scale(kind: Format, blocks: NDArray[np.uint8], factors: NDArray[np.float32]) -> None:
    if kind == Format.MXFP4:  # a power of two
        blocks[..., 0] = 127 + np.round(np.log2(factors))
        return
    for offset, share in _FACTORS[kind].items():
        blocks.view(np.float16)[..., offset // 2] = (share * factors).astype(np.float16)


@cache
def _pool(kind: Format) -> tuple[NDArray[np.uint8], float]:
    """Random blocks, and the deviation of their weights at a factor of 1."""
    size = gguf.GGML_QUANT_SIZES[kind][1]
    blocks = np.frombuffer(np.random.default_rng(int(kind)).bytes(_POOL * size), np.uint8).reshape(_POOL, size).copy()
    if kind == Format.Q8_0:
        blocks[blocks == 128] = 0  # no quantiser writes -128, and kernels that move signs cannot take it
    if kind == Format.Q4_K:  # each minimum equals its scale
        blocks[:, 8:12] = blocks[:, 4:8]
        blocks[:, 12:16] = (blocks[:, 12:16] & 15) * 17
    _scale(kind, blocks, np.ones(1, np.float32))
    return blocks, float(gguf.dequantize(blocks[:1024], kind).std())

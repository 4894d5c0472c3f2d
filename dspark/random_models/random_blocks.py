"""Generates random weight matrices directly as GGUF's quantised blocks.

Quantising billions of random numbers would take many minutes. Instead, each matrix is cut from a pool of random blocks,
and only the blocks' scales are set.
"""

from collections.abc import Iterator
from functools import cache, lru_cache
from itertools import pairwise

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Format
from numpy.typing import NDArray

_POOL_BLOCKS = 262_147
"""The blocks in each format's cyclic pool. It is a prime, so only an n-gram table is long enough to repeat a row."""
_CHUNK_BLOCKS = 32_768
_BF16_POOL_WEIGHTS = 1_048_583
"""The weights in a cyclic pool of bf16. It is a prime too."""
_SCALE_FIELDS = {Format.Q8_0: {0: 1.0}, Format.Q5_0: {0: 1.0}, Format.Q4_K: {0: 1.0, 2: 7.5}, Format.Q6_K: {208: 1.0}}
"""A block's fp16 scales, as {byte offset: relative size}. Q4_K's second scale centres its weights on zero."""


class RandomBlocks:
    """Generates the bytes of random matrices, which are the same in every run."""

    def __init__(self) -> None:
        self._random = np.random.default_rng(0)

    def matrix(self, kind: Format, row_stds: NDArray[np.float32], columns: int) -> Iterator[NDArray[np.generic]]:
        """Yield a matrix in chunks of whole rows, with mean 0 and the standard deviation `row_stds[i]` in row i."""
        if kind == Format.BF16:
            yield from self._bf16_matrix(row_stds, columns)
            return
        if kind in (Format.F32, Format.F16):
            yield gguf.quantize(
                self._random.standard_normal((len(row_stds), columns), np.float32) * row_stds[:, None], kind
            )
            return
        pool, pool_std = _pool(kind)
        row_blocks = columns // gguf.GGML_QUANT_SIZES[kind][0]
        start = int(self._random.integers(_POOL_BLOCKS))
        chunk_rows = max(1, _CHUNK_BLOCKS // row_blocks)
        for first_row in range(0, len(row_stds), chunk_rows):
            scales = row_stds[first_row : first_row + chunk_rows] / pool_std
            blocks = pool.take(
                np.arange(len(scales) * row_blocks) + (start + first_row * row_blocks) % _POOL_BLOCKS, 0, mode="wrap"
            )
            _set_scales(kind, blocks.reshape(len(scales), row_blocks, -1), scales[:, None])
            yield blocks

    def _bf16_matrix(self, row_stds: NDArray[np.float32], columns: int) -> Iterator[NDArray[np.generic]]:
        """Yield views of pools, so that a model is written as fast as memory is copied."""
        start = int(self._random.integers(_BF16_POOL_WEIGHTS))
        chunk_rows = _BF16_POOL_WEIGHTS // columns
        std_changes = np.flatnonzero(row_stds[1:] != row_stds[:-1]) + 1
        chunk_edges = sorted({*range(0, len(row_stds), chunk_rows), *std_changes.tolist(), len(row_stds)})
        for first_row, end_row in pairwise(chunk_edges):
            offset = (start + first_row * columns) % _BF16_POOL_WEIGHTS
            weights = _bf16_pool(float(row_stds[first_row]))[offset : offset + (end_row - first_row) * columns]
            yield weights.reshape(-1, columns).view(np.uint8)


@lru_cache(maxsize=16)
def _bf16_pool(std: float) -> NDArray[np.uint16]:
    """Return a pool of bf16 weights twice in a row, so that no chunk has to wrap around."""
    weights = np.random.default_rng(0).standard_normal(_BF16_POOL_WEIGHTS, np.float32) * np.float32(std)
    return np.tile(gguf.quantize(weights, Format.BF16).view(np.uint16), 2)


def _set_scales(kind: Format, blocks: NDArray[np.uint8], scales: NDArray[np.float32]) -> None:
    if kind == Format.MXFP4:  # its scale is a biased power of two
        blocks[..., 0] = 127 + np.round(np.log2(scales))
        return
    for offset, relative_size in _SCALE_FIELDS[kind].items():
        blocks.view(np.float16)[..., offset // 2] = (relative_size * scales).astype(np.float16)


@cache
def _pool(kind: Format) -> tuple[NDArray[np.uint8], float]:
    """Return a format's pool of random blocks, and the standard deviation of their weights at a scale of 1."""
    block_bytes = gguf.GGML_QUANT_SIZES[kind][1]
    blocks = (
        np.frombuffer(np.random.default_rng(int(kind)).bytes(_POOL_BLOCKS * block_bytes), np.uint8)
        .reshape(_POOL_BLOCKS, block_bytes)
        .copy()
    )
    if kind == Format.Q8_0:
        blocks[blocks == 128] = 0  # no quantiser writes -128, and kernels that negate weights would overflow
    if kind == Format.Q4_K:  # make each sub-block's 6-bit minimum equal its scale, so that the mean is 0
        blocks[:, 8:12] = blocks[:, 4:8]
        blocks[:, 12:16] = (blocks[:, 12:16] & 0x0F) * 0x11  # copies the low nibble to the high nibble
    _set_scales(kind, blocks, np.ones(1, np.float32))
    return blocks, float(gguf.dequantize(blocks[:1024], kind).std())

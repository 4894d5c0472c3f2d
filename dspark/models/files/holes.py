"""Finds *holes*: the zeros that stay in a weight file when a copy or download reserves its space and is interrupted.

A hole is a matrix or a norm that is all zeros, or a long run of zeros within a tensor. Some zeros are intended, so
these do not count:

- the output matrices by which merged and deepened models switch a layer off, if they are all zeros
- biases, the zero points of a symmetric quantisation, and norms that are stored as differences from one
- a run of whole rows that is a small part of its matrix, as for unused tokens, padding and dead neurons. A real hole is
  aligned to the file's blocks, and seldom to rows.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import numpy as np

from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.safetensors_file import RawTensor

CACHE_KIND = "holes 1"
"""The kind of the results in `file_cache`. Its number must rise with any change to the rules."""
MIN_RUN_BYTES = 256 << 10
_BLOCK_BYTES = MIN_RUN_BYTES // 2
"""The distance between two probes. Every run that is long enough covers a whole block."""
_PROBE_BYTES = 64
_BLOCKS_PER_READ = 512
_MAX_ZERO_ROWS_SHARE = 1 / 4
_ROW_SLACK_BYTES = 32
"""How far a run of rows may reach into its neighbours, whose outer bytes can be zeros by chance."""
_MIN_MATRIX_ROWS = 3
"""A matrix with fewer rows, such as an encoder's token types, may never have been trained."""
_MAY_BE_ALL_ZEROS = re.compile(
    r"\b(o_proj|out_proj|down_proj|attn_output|ssm_out|ffn_down(_exps|_shexp)?)(\.|_blocks|_scales|$)"
    r"|(bias|zero_point)$"
)


class _Tensor(NamedTuple):
    name: str
    shape: tuple[int, ...]
    data: np.ndarray
    """Its bytes, as a flat array."""


def find_in_checkpoint(tensors: Mapping[str, RawTensor], *, has_plain_norms: bool) -> str:
    """Describe the first hole in safetensors, or return an empty string.

    `has_plain_norms` is false for a family that stores its norm weights minus one, so that a norm may be all zeros.
    """
    flat_tensors = (_Tensor(name, tensor.shape, tensor.data.reshape(-1)) for name, tensor in tensors.items())
    return _find_first_hole(flat_tensors, has_plain_norms)


def find_in_gguf(file: GgufContainer) -> str:
    """Describe the first hole in a GGUF, or return an empty string."""
    tensors = (
        _Tensor(name, tuple(tensor.shape[::-1].tolist()), tensor.data.reshape(-1).view(np.uint8))
        for name, tensor in file.tensors.items()
    )
    return _find_first_hole(tensors, has_plain_norms=True)


def _find_first_hole(tensors: Iterable[_Tensor], has_plain_norms: bool) -> str:
    for tensor in tensors:
        name, shape, data = tensor
        if not data[:_BLOCK_BYTES].any() and not data.any():
            is_matrix = len(shape) > 1 and math.prod(shape[:-1]) >= _MIN_MATRIX_ROWS
            is_norm = has_plain_norms and name.endswith("norm.weight")
            if data.size and (is_matrix or is_norm) and not _MAY_BE_ALL_ZEROS.search(name):
                return f"{name} is all zeros"
            continue
        for run in _find_runs(data):
            if not _is_few_whole_rows(tensor, run):
                return f"{name} has {len(run) >> 10:,} KiB of zeros in a row"
    return ""


def _find_runs(data: np.ndarray) -> Iterator[range]:
    """Yield the runs of zeros that have at least `MIN_RUN_BYTES`."""
    blocks = data[: data.size - data.size % _BLOCK_BYTES].reshape(-1, _BLOCK_BYTES)
    run_end = 0
    for first_block in range(0, len(blocks), _BLOCKS_PER_READ):
        piece = blocks[first_block : first_block + _BLOCKS_PER_READ]
        with read_once(piece):
            zero_probe_blocks = first_block + np.flatnonzero(~piece[:, :_PROBE_BYTES].any(axis=1))
        for offset in (zero_probe_blocks * _BLOCK_BYTES).tolist():
            if offset >= run_end:
                run_end = offset + _count_leading_zeros(data[offset:])
                run = range(offset - _count_leading_zeros(data[:offset][::-1]), run_end)
                if len(run) >= MIN_RUN_BYTES:
                    yield run


def _count_leading_zeros(data: np.ndarray) -> int:
    for start in range(0, data.size, _BLOCK_BYTES):
        if (block := data[start : start + _BLOCK_BYTES]).any():
            return start + int((block != 0).argmax())
    return data.size


def _is_few_whole_rows(tensor: _Tensor, run: range) -> bool:
    # The rows of stacked experts are their second dimension.
    row_count = math.prod(tensor.shape[:2]) if len(tensor.shape) > 2 else tensor.shape[0]
    row_bytes = max(tensor.data.size // row_count, 1)
    overhang_bytes = max(-run.start % row_bytes, run.stop % row_bytes)
    return overhang_bytes <= _ROW_SLACK_BYTES and len(run) <= _MAX_ZERO_ROWS_SHARE * tensor.data.size

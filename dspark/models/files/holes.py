"""Finds *holes*: the zeros that stay in a weight file when a copy or download reserves its space and is interrupted.

A hole is a matrix or a norm that is all zeros, or a long run of zeros, which may span several tensors. Some zeros are
intended, so these do not count:

- the output matrices by which merged and deepened models switch a layer off, if they are all zeros
- biases, the zero points of a symmetric quantisation, and norms that are stored as differences from one
- a run of whole rows that is a small part of its matrix, as for unused tokens, padding and dead neurons. A real hole is
  aligned to the file's blocks, and seldom to rows.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dspark.models.files import file_cache
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.mapped_pages import find_owner, read_once
from dspark.models.files.safetensors_file import RawTensor

_CACHE_KIND = "holes 2"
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


class _Span(NamedTuple):
    """Tensors that follow one another in a file."""

    data: np.ndarray
    """The file's bytes from the first tensor to the end of the last."""
    tensors: list[tuple[int, _Tensor]]
    """Each tensor with its offset in `data`, in their order."""


class _HoleError(Exception):
    """Carries a hole's description past `file_cache`, which stores only what is returned."""


def find_once(files: Sequence[Path], search: Callable[[], str], variant: str = "") -> str:
    """Return the result of `search`, or an empty string at once if these files have passed it before.

    `variant` tells searches with different rules apart. A hole is never cached: a copy may still be filling it, and one
    long write, or a writer through mmap, need not change the file's times again.
    """

    def search_or_raise() -> str:
        if hole := search():
            raise _HoleError(hole)
        return ""

    try:
        return file_cache.cached(f"{_CACHE_KIND} {variant}", files, search_or_raise)
    except _HoleError as error:
        file_cache.forget(files)
        return str(error)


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
    tensors = [tensor for tensor in tensors if tensor.data.size]
    for tensor in tensors:
        if not _may_be_all_zeros(tensor, has_plain_norms) and _count_leading_zeros(tensor.data) == tensor.data.size:
            return f"{tensor.name} is all zeros"
    for span in _join_neighbours(tensors):
        for run in _find_runs(span.data):
            for offset, tensor in span.tensors:
                part = range(max(run.start - offset, 0), min(run.stop - offset, tensor.data.size))
                if not _are_zeros_intended(tensor, part):
                    return f"{tensor.name} has {len(run) >> 10:,} KiB of zeros in a row"
    return ""


def _may_be_all_zeros(tensor: _Tensor, has_plain_norms: bool) -> bool:
    is_matrix = len(tensor.shape) > 1 and math.prod(tensor.shape[:-1]) >= _MIN_MATRIX_ROWS
    is_norm = has_plain_norms and tensor.name.endswith("norm.weight")
    return not (is_matrix or is_norm) or _MAY_BE_ALL_ZEROS.search(tensor.name) is not None


def _join_neighbours(tensors: Iterable[_Tensor]) -> Iterator[_Span]:
    """Group tensors into spans. A span may include padding, but no large tensor that the model never reads."""
    groups: list[list[tuple[int, _Tensor]]] = []
    previous_owner = None
    previous_end = 0
    for tensor in sorted(tensors, key=lambda tensor: tensor.data.ctypes.data):
        owner = find_owner(tensor.data)
        address = tensor.data.ctypes.data
        if owner is not previous_owner or address - previous_end >= _BLOCK_BYTES:
            groups.append([])
        groups[-1].append((address, tensor))
        previous_owner = owner
        previous_end = address + tensor.data.size
    for group in groups:
        first_address, first_tensor = group[0]
        placed_tensors = [(address - first_address, tensor) for address, tensor in group]
        size_bytes = max(offset + tensor.data.size for offset, tensor in placed_tensors)
        whole = np.frombuffer(find_owner(first_tensor.data), np.uint8)
        yield _Span(whole[first_address - whole.ctypes.data :][:size_bytes], placed_tensors)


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


def _are_zeros_intended(tensor: _Tensor, run: range) -> bool:
    """Return whether these bytes of a tensor may be zeros. A tensor that is all zeros has been judged by then."""
    if len(run) <= _ROW_SLACK_BYTES or len(run) == tensor.data.size:
        return True
    # The rows of stacked experts are their second dimension.
    row_count = math.prod(tensor.shape[:2]) if len(tensor.shape) > 2 else tensor.shape[0]
    row_bytes = max(tensor.data.size // row_count, 1)
    overhang_bytes = max(-run.start % row_bytes, run.stop % row_bytes)
    return overhang_bytes <= _ROW_SLACK_BYTES and len(run) <= _MAX_ZERO_ROWS_SHARE * tensor.data.size

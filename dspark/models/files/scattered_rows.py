"""Reads a few rows at a time of a mapped matrix that may be larger than memory, such as Qwen4's n-gram table.

The mapping tells the system which pages are wanted, but the rows are copied with positioned reads. A page fault would
map a row's whole neighbourhood, up to 2 MB, and that would soon make the whole matrix count as this process's memory.
Releasing those pages again costs several times as much as the reads.
"""

import mmap
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast

import numpy as np
from numpy.typing import NDArray

from dspark import system
from dspark.models.files import kept_files


class _File:
    """A file that is both mapped and open. `mapping` must cover all of it.

    The mapping's path must be a string. numpy resolves the links in a `Path`, and they may lead to a deleted file.
    """

    def __init__(self, mapping: np.memmap) -> None:
        self.address: int = mapping.ctypes.data
        self._memory = cast(mmap.mmap, mapping.base)
        self._stream = kept_files.locate(Path(str(mapping.filename))).open("rb", buffering=0)
        weakref.finalize(self, self._stream.close)

    def prefetch(self, offset: int, size: int) -> None:
        """Have the disk read the pages of these bytes and no others, without waiting."""
        system.read_ahead(self._memory, self.address, offset - offset % mmap.PAGESIZE, offset + size)

    def read(self, offset: int, size: int) -> bytes:
        data = system.read_at(self._stream.fileno(), offset, size)
        if len(data) < size:
            raise OSError(f"{self._stream.name} has become shorter since it was opened: restore it, and start again")
        return data


class ScatteredRows:
    """A matrix of bytes, made of consecutive `shards`. They are all in mapped files, or all in ordinary memory."""

    def __init__(self, shards: Sequence[NDArray[np.uint8]]) -> None:
        self._shards = shards
        self._row_bytes: int = shards[0].shape[1]
        self._first_rows = np.cumsum([0, *map(len, shards)])
        self._files = _open_files(shards)
        self._file_offsets = np.array([shards[n].ctypes.data - file.address for n, file in enumerate(self._files)])

    def gather(self, indices: NDArray[np.int64]) -> NDArray[np.uint8]:
        """Return a copy of these rows. The disk gets the requests for all of them before the first is waited for."""
        distinct_rows, result_order = np.unique(indices, return_inverse=True)
        shard_numbers = np.searchsorted(self._first_rows, distinct_rows, side="right") - 1
        rows_in_shard = distinct_rows - self._first_rows[shard_numbers]
        if not self._files:
            pairs = zip(shard_numbers.tolist(), rows_in_shard.tolist(), strict=True)
            stacked: NDArray[np.uint8] = np.stack([self._shards[number][row] for number, row in pairs])
            return stacked[result_order]
        row_bytes = self._row_bytes
        offsets = (self._file_offsets[shard_numbers] + rows_in_shard * row_bytes).tolist()
        reads = [(self._files[number], offset) for number, offset in zip(shard_numbers.tolist(), offsets, strict=True)]
        for file, offset in reads:
            file.prefetch(offset, row_bytes)
        data = b"".join([file.read(offset, row_bytes) for file, offset in reads])
        return np.frombuffer(data, np.uint8).reshape(-1, row_bytes)[result_order]

    def read_pieces(self, piece_bytes: int) -> Iterator[tuple[slice, NDArray[np.uint8]]]:
        """Yield the whole matrix in pieces of about this size, each with the indices of its rows."""
        piece_rows = max(piece_bytes // self._row_bytes, 1)
        for number, shard in enumerate(self._shards):
            for start in range(0, len(shard), piece_rows):
                piece = shard[start : start + piece_rows]
                if self._files:
                    offset = int(self._file_offsets[number]) + start * self._row_bytes
                    piece = np.frombuffer(self._files[number].read(offset, piece.nbytes), np.uint8).reshape(piece.shape)
                first_row = int(self._first_rows[number]) + start
                yield slice(first_row, first_row + len(piece)), piece


def _open_files(shards: Sequence[np.ndarray]) -> list[_File]:
    """Return the file of each shard, and open none twice. The result is empty unless all shards are mapped."""
    by_address: dict[int, _File] = {}
    files = []
    for mapping in map(_mapping_of, shards):
        if mapping is None:
            return []
        if mapping.ctypes.data not in by_address:
            by_address[mapping.ctypes.data] = _File(mapping)
        files.append(by_address[mapping.ctypes.data])
    return files


def _mapping_of(data: np.ndarray) -> np.memmap | None:
    """Return the mapping of the whole file that an array is a contiguous view of, if there is one."""
    owner: object = data
    while isinstance(owner, np.ndarray | memoryview):
        base: object = owner.base if isinstance(owner, np.ndarray) else owner.obj
        if isinstance(owner, np.memmap) and isinstance(base, mmap.mmap):
            return owner if data.flags.c_contiguous and not owner.offset else None
        owner = base
    return None

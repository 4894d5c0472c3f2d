"""The memory of keys and values in the compiled pass; `native/step/attention/kv_cache.h` has their layout."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import groupby

import numpy as np

from dspark.models import saved
from dspark.models.config import Indexer, LayerSizes, kv_bytes_per_token
from dspark.models.saved import Bytes
from dspark.native import step_library
from dspark.system import MUST_COMMIT, address_of, commit, decommit, sparse_memory

_COMMITTED_AT_ONCE = 512
"""The number of positions committed at a time. Each stripe takes a system call, and a large model has thousands."""


def _index_shapes(indexer: Indexer, layers: Sequence[LayerSizes], slots: int, length: int) -> list[tuple[int, ...]]:
    """Return the shapes of the raw keys and of the block keys, in which each position has an equal part of a block."""
    per_position = (slots, sum(1 for layer in layers if layer.kv_heads), length)
    return [(*per_position, indexer.head_dim), (*per_position, indexer.head_dim // indexer.block_tokens)]


class Rows:
    """The KV entries of some layers, for all slots. Memory is taken as positions are written.

    `length` is a multiple of `BLOCK`, and `columns` is the width of a panel. `number_bytes` is 4 for fp32, 2 for fp16
    or 16-bit integers, or 1 for 8-bit codes with a scale for each position and head.

    With an `indexer`, keys and values lie position by position, and the entries include the indexer's keys.
    """

    def __init__(
        self,
        layers: Sequence[LayerSizes],
        slots: int,
        length: int,
        number_bytes: int,
        columns: int,
        indexer: Indexer | None = None,
    ) -> None:
        self.length = length
        self._unit_positions = indexer.block_tokens if indexer else columns
        size = slots * length * number_bytes * sum(layer.kv_heads * layer.head_dim for layer in layers)
        whole = slots * length * kv_bytes_per_token(layers, number_bytes)
        index_dtype = np.dtype(f"u{max(2, number_bytes)}")
        index_shapes = _index_shapes(indexer, layers, slots, length) if indexer else []
        index_bytes = sum(math.prod(shape) * index_dtype.itemsize for shape in index_shapes)
        self._memory = sparse_memory(max(whole + index_bytes, 1))
        first = address_of(self._memory)
        scales_at = first + 2 * size if number_bytes == 1 else None
        self.description = step_library.KvCache(first, first + size, scales_at, slots, length, number_bytes)
        keys, values, scales = np.split(np.frombuffer(self._memory, "B", whole), [size, 2 * size])
        keys, values = (part.view(f"u{number_bytes}").reshape(slots, -1) for part in (keys, values))
        parts: list[np.ndarray] = []  # each [slots, stripes, length, ...]
        for head_dim, alike in groupby(layers, lambda layer: layer.head_dim):
            view, keys = np.split(keys, [sum(layer.kv_heads for layer in alike) * length * head_dim], axis=1)
            parts.append(view.reshape(slots, -1, length, head_dim))
        value_stripe = layers[0].head_dim if indexer else columns
        parts += [values.reshape(slots, -1, length, value_stripe), scales.view("f4").reshape(slots, -1, length)]
        if indexer:
            index_memory = np.frombuffer(self._memory, np.uint8, index_bytes, offset=whole)
            raw_keys, block_keys = saved.split_arrays(index_memory, [(shape, index_dtype) for shape in index_shapes])
            self.description.raw_index_keys = raw_keys.ctypes.data
            self.description.block_keys = block_keys.ctypes.data
            parts += [raw_keys, block_keys]
        self._parts = [part for part in parts if part.size]
        self._committed = [0] * slots

    def commit_memory(self, slot: int, end: int) -> None:
        """Commit the memory of a slot's positions before `end`. Raises MemoryError.

        On a system with `MUST_COMMIT`, no position may be touched before that.
        """
        if (done := self._committed[slot]) < min(end, self.length):
            end = min(end + -end % _COMMITTED_AT_ONCE, self.length)
            for part in self._parts:
                first = part[slot].ctypes.data - address_of(self._memory)
                stripe, position = part.strides[1:3]
                for begin in range(first, first + part[slot].nbytes, stripe):
                    commit(self._memory, begin + done * position, (end - done) * position)
            self._committed[slot] = end

    def views(self, slot: int, start: int, end: int) -> list[np.ndarray]:
        """Return views of the positions [start, end), which run along the second axis.

        The range is widened to whole panels, because a panel's keys are interleaved, or to whole blocks of an indexer.
        If it wraps around the end of a ring buffer, a second set of views follows.
        """
        if MUST_COMMIT:
            self.commit_memory(slot, end)
        first = (start - start % self._unit_positions) % self.length
        count = self._padded_count(start, end)
        spans = [(first, first + count)]
        if first + count > self.length:
            spans.append((0, first + count - self.length))
        return [part[slot, :, begin:stop] for begin, stop in spans for part in self._parts]

    def save(self, slot: int, start: int, end: int) -> Bytes:
        """Copy KV entries in the order of their positions, which is independent of `length`. Raises MemoryError."""
        data = saved.allocate(self.saved_bytes(start, end))
        for view, copy in self._pair_views(data, slot, start, end, end):
            copy[...] = view
        return data

    def restore(self, data: Bytes, slot: int, start: int, end: int, saved_end: int) -> None:
        """Load the positions [start, end). Raises ValueError unless `data` has the size for [start, saved_end)."""
        for view, copy in self._pair_views(data, slot, start, end, saved_end):
            view[...] = copy

    def saved_bytes(self, start: int, end: int) -> int:
        return self._padded_count(start, end) * sum(part[0, :, 0].nbytes for part in self._parts)

    def free(self, slot: int, keep: int = 0) -> None:
        """Free the pages after the first `keep` positions. A page shared with those, or with another slot, stays."""
        self._committed[slot] = min(self._committed[slot], self._padded_count(0, keep))
        for part in self._parts:
            rows = part[slot]
            kept = self._padded_count(0, keep) * part.strides[2]
            first = rows.ctypes.data - address_of(self._memory)
            size = rows[0].nbytes if keep else rows.nbytes
            for begin in range(first, first + rows.nbytes, size):
                decommit(self._memory, begin + kept, size - kept)

    def _padded_count(self, start: int, end: int) -> int:
        return end + -end % self._unit_positions - (start - start % self._unit_positions)

    def _pair_views(self, data: Bytes, slot: int, start: int, end: int, saved_end: int) -> list[tuple[np.ndarray, ...]]:
        """Pair each of the `views` with its part of `data`."""
        count = self._padded_count(start, saved_end)
        views = self.views(slot, start, end)
        copies = saved.split_arrays(
            data, [((part.shape[1], count, *part.shape[3:]), part.dtype) for part in self._parts]
        )
        before = views[0].shape[1] if views else 0  # the wrap
        copies += [copy[:, before:] for copy in copies]
        return [(view, copy[:, : view.shape[1]]) for view, copy in zip(views, copies, strict=False)]

"""The memory of the packed (CPU) engine's KV cache, and the copies of its entries for the prefix cache.

Each request's *slot* reserves virtual memory for the full context, and takes pages only as positions are written. Some
systems need an explicit commit first (`MUST_COMMIT`). A *stripe* is one contiguous run along a slot's positions, such
as the keys of one head.

Keys and values are stored in *panels*, which interleave as many columns as the instruction set computes at once
(`native/step/attention/kv_cache.h`). Saved entries always have AVX2's layout, so that any processor can restore them:
panels of 16 columns, and 8-bit keys with an offset of 128.

In block-sparse attention, an *indexer* selects the blocks to attend to. It caches a key per position and per block.
"""

import math
from collections.abc import Sequence
from itertools import groupby

import numpy as np

from dspark.models import saved
from dspark.models.config import IndexerConfig, LayerSizes, kv_bytes_per_token
from dspark.models.engines.packed.saved_panels import SAVED_COLUMNS, ViewPairs, pair_runs, view_runs
from dspark.models.saved import Bytes
from dspark.native import step_library
from dspark.system import MUST_COMMIT, address_of, commit, decommit, sparse_memory

_POSITIONS_PER_COMMIT = 512
"""The number of positions committed at a time. Each stripe takes a system call, and a large model has thousands."""
_KEY_OFFSET = np.uint8(128)


def _index_shapes(
    indexer: IndexerConfig, layers: Sequence[LayerSizes], slots: int, length: int
) -> list[tuple[int, ...]]:
    """Return the shapes of the indexer's two kinds of key. A block's key is spread evenly over its positions."""
    per_position = (slots, sum(1 for layer in layers if layer.kv_heads), length)
    return [(*per_position, indexer.head_dim), (*per_position, indexer.head_dim // indexer.block_tokens)]


def _count_padded(start: int, end: int, unit_positions: int) -> int:
    """Return the number of the positions [start, end), once both ends are rounded outwards to whole units."""
    return end + -end % unit_positions - (start - start % unit_positions)


class PackedKvRows:
    """The KV entries of some layers, for all slots. Memory is taken as positions are written.

    `length` is a multiple of `BLOCK`, and `columns` is the width of a panel. `number_bytes` is 4 for fp32, 2 for fp16
    or 16-bit integers, or 1 for 8-bit codes with a scale for each position and head. `has_signed_keys` says that the
    instruction set stores 8-bit keys without their offset.

    With an `indexer`, keys and values are stored by position instead of in panels, and so are the indexer's keys.
    """

    def __init__(
        self,
        layers: Sequence[LayerSizes],
        slots: int,
        length: int,
        number_bytes: int,
        columns: int,
        indexer: IndexerConfig | None = None,
        *,
        has_signed_keys: bool = False,
    ) -> None:
        self.length = length
        self._columns = columns
        self._unit_positions = indexer.block_tokens if indexer else columns  # the positions that are copied together
        self._saved_unit_positions = indexer.block_tokens if indexer else SAVED_COLUMNS
        self._needs_panel_conversion = not indexer and columns != SAVED_COLUMNS
        self._lacks_key_offset = has_signed_keys and number_bytes == 1 and not indexer

        # One allocation holds all keys, then all values, their scales, and the indexer's keys.
        key_bytes = slots * length * number_bytes * sum(layer.kv_heads * layer.head_dim for layer in layers)
        kv_bytes = slots * length * kv_bytes_per_token(layers, number_bytes)
        index_dtype = np.dtype(f"u{max(2, number_bytes)}")
        index_shapes = _index_shapes(indexer, layers, slots, length) if indexer else []
        index_bytes = sum(math.prod(shape) * index_dtype.itemsize for shape in index_shapes)
        self._memory = sparse_memory(max(kv_bytes + index_bytes, 1))
        base_address = address_of(self._memory)
        scales_address = base_address + 2 * key_bytes if number_bytes == 1 else None
        self.description = step_library.KvCache(
            base_address, base_address + key_bytes, scales_address, slots, length, number_bytes
        )

        # Views of that memory, for copying ranges of positions.
        keys, values, scales = np.split(np.frombuffer(self._memory, "B", kv_bytes), [key_bytes, 2 * key_bytes])
        keys, values = (array.view(f"u{number_bytes}").reshape(slots, -1) for array in (keys, values))
        arrays: list[np.ndarray] = []  # each [slots, stripes, length, ...]
        for head_dim, same_dim_layers in groupby(layers, lambda layer: layer.head_dim):
            view, keys = np.split(keys, [sum(layer.kv_heads for layer in same_dim_layers) * length * head_dim], axis=1)
            arrays.append(view.reshape(slots, -1, length, head_dim))
        self._key_array_count = sum(1 for array in arrays if array.size)
        value_stripe = layers[0].head_dim if indexer else columns
        arrays += [values.reshape(slots, -1, length, value_stripe), scales.view("f4").reshape(slots, -1, length)]
        if indexer:
            index_memory = np.frombuffer(self._memory, np.uint8, index_bytes, offset=kv_bytes)
            raw_keys, block_keys = saved.split_arrays(index_memory, [(shape, index_dtype) for shape in index_shapes])
            self.description.raw_index_keys = raw_keys.ctypes.data
            self.description.block_keys = block_keys.ctypes.data
            arrays += [raw_keys, block_keys]
        self._arrays = [array for array in arrays if array.size]
        self._committed_positions = [0] * slots

    def commit_memory(self, slot: int, end: int) -> None:
        """Commit the memory of a slot's positions before `end`. Raises MemoryError.

        On a system with `MUST_COMMIT`, no position may be touched before that.
        """
        if (committed_positions := self._committed_positions[slot]) < min(end, self.length):
            end = min(end + -end % _POSITIONS_PER_COMMIT, self.length)
            for array in self._arrays:
                slot_offset = array[slot].ctypes.data - address_of(self._memory)
                stripe_bytes, position_bytes = array.strides[1:3]
                for stripe_offset in range(slot_offset, slot_offset + array[slot].nbytes, stripe_bytes):
                    offset = stripe_offset + committed_positions * position_bytes
                    commit(self._memory, offset, (end - committed_positions) * position_bytes)
            self._committed_positions[slot] = end

    def views(self, slot: int, start: int, end: int) -> list[np.ndarray]:
        """Return views of the positions [start, end), which run along the second axis.

        The range is widened to whole panels, because a panel's keys are interleaved, or to whole blocks of an indexer.
        If it wraps around the end of a ring buffer, a second set of views follows.
        """
        if MUST_COMMIT:
            self.commit_memory(slot, end)
        spans = self._list_spans(start, end, self._unit_positions)
        return [array[slot, :, span.start : span.stop] for span in spans for array in self._arrays]

    def save(self, slot: int, start: int, end: int) -> Bytes:
        """Copy KV entries in the order of their positions, which is independent of `length`. Raises MemoryError."""
        data = saved.allocate(self.saved_bytes(start, end))
        for view, copy in self._pair_views(data, slot, start, end, end):
            copy[...] = view
        if self._lacks_key_offset:
            self._toggle_key_offset(data, start, end)
        return data

    def restore(self, data: Bytes, slot: int, start: int, end: int, saved_end: int) -> None:
        """Load the positions [start, end). Raises ValueError unless `data` has the size for [start, saved_end)."""
        if self._lacks_key_offset:
            data = saved.concatenate([np.frombuffer(data, np.uint8)])  # the caller may restore its bytes again
            self._toggle_key_offset(data, start, saved_end)
        for view, copy in self._pair_views(data, slot, start, end, saved_end):
            view[...] = copy

    def saved_bytes(self, start: int, end: int) -> int:
        count = _count_padded(start, end, self._saved_unit_positions)
        return count * sum(array[0, :, 0].nbytes for array in self._arrays)

    def free(self, slot: int, keep: int = 0) -> None:
        """Free the pages after the first `keep` positions. A page that holds a kept position or another slot stays."""
        kept_positions = _count_padded(0, keep, self._unit_positions)
        self._committed_positions[slot] = min(self._committed_positions[slot], kept_positions)
        for array in self._arrays:
            rows = array[slot]
            kept_bytes = kept_positions * array.strides[2]
            slot_offset = rows.ctypes.data - address_of(self._memory)
            run_bytes = rows[0].nbytes if keep else rows.nbytes
            for run_offset in range(slot_offset, slot_offset + rows.nbytes, run_bytes):
                decommit(self._memory, run_offset + kept_bytes, run_bytes - kept_bytes)

    def _list_spans(self, start: int, end: int, unit_positions: int) -> list[range]:
        """Return the index ranges of the positions [start, end), in whole units. A ring that wraps gives two ranges."""
        first = (start - start % unit_positions) % self.length
        stop = first + _count_padded(start, end, unit_positions)
        return [range(first, stop)] if stop <= self.length else [range(first, self.length), range(stop - self.length)]

    def _split_saved(self, data: Bytes, start: int, end: int) -> list[np.ndarray]:
        """Return the saved bytes of each array. Raises ValueError unless `data` has the size for these positions."""
        count = _count_padded(start, end, self._saved_unit_positions)
        layouts = [((array.shape[1], count, *array.shape[3:]), array.dtype) for array in self._arrays]
        return saved.split_arrays(data, layouts)

    def _toggle_key_offset(self, data: Bytes, start: int, end: int) -> None:
        for keys in self._split_saved(data, start, end)[: self._key_array_count]:
            keys ^= _KEY_OFFSET

    def _pair_views(self, data: Bytes, slot: int, start: int, end: int, saved_end: int) -> ViewPairs:
        """Pair the memory of the positions [start, end) with their bytes in `data`, which extends to `saved_end`."""
        if MUST_COMMIT:
            self.commit_memory(slot, end)
        copies = self._split_saved(data, start, saved_end)
        pairs: ViewPairs = []
        offset = 0
        for span in filter(None, self._list_spans(start, end, self._saved_unit_positions)):
            for index, (array, copy) in enumerate(zip(self._arrays, copies, strict=True)):
                if self._needs_panel_conversion and index < self._key_array_count:
                    pairs += self._pair_keys(array[slot], span, copy, offset)
                elif self._needs_panel_conversion and index == self._key_array_count:
                    pairs += self._pair_values(array[slot], span, copy, offset)
                else:
                    pairs.append((array[slot, :, span.start : span.stop], copy[:, offset : offset + len(span)]))
            offset += len(span)
        return pairs

    def _pair_keys(self, keys: np.ndarray, span: range, copy: np.ndarray, offset: int) -> ViewPairs:
        """Pair a span of keys with the saved keys from position `offset` on. A panel's columns are positions."""
        heads, _, head_dim = keys.shape
        inputs = head_dim // self._group_size
        panels = self._view_panels(keys, inputs, self._columns)
        saved_panels = self._view_panels(copy, inputs, SAVED_COLUMNS)
        run_columns = min(self._columns, SAVED_COLUMNS)
        return pair_runs(
            panels.reshape(heads, -1, *panels.shape[1:]),
            span.start // run_columns,
            saved_panels.reshape(heads, -1, *saved_panels.shape[1:]),
            offset // run_columns,
            len(span) // run_columns,
        )

    def _pair_values(self, values: np.ndarray, span: range, copy: np.ndarray, offset: int) -> ViewPairs:
        """Pair a span of values with the saved values. A panel's columns are head dimensions, its inputs positions."""
        group_size = self._group_size
        panels = self._view_panels(values, self.length // group_size, self._columns)
        saved_panels = self._view_panels(copy, copy.shape[1] // group_size, SAVED_COLUMNS)
        panels = panels[:, span.start // group_size : span.stop // group_size]
        saved_panels = saved_panels[:, offset // group_size : (offset + len(span)) // group_size]
        return pair_runs(panels, 0, saved_panels, 0, run_count=panels.shape[0] * panels.shape[2])

    @property
    def _group_size(self) -> int:
        """The number of inputs that are adjacent in a column, which `kv_cache.h` calls G."""
        number_bytes: int = self.description.element_bytes
        return 4 // number_bytes if number_bytes == 1 or self.description.is_int16 else 1

    def _view_panels(self, array: np.ndarray, inputs: int, columns: int) -> np.ndarray:
        return view_runs(array, inputs, columns, min(self._columns, SAVED_COLUMNS), self._group_size)

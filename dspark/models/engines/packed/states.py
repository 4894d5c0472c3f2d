"""The memory of Gated DeltaNet's recurrent states in the packed (CPU) engine, with a *slot* for each request.

A state cannot forget a rejected draft. So it lags behind its sequence, and ring buffers keep the inputs of the later
tokens, which the next pass replays (`dspark.models.rollback`). `native/step/layers/delta_net.h` and
`layers/ngram_embedding.h` read this memory.

A state is stored in *panels*, which interleave as many `columns` as the instruction set computes at once. The prefix
cache saves it in panels of `SAVED_COLUMNS`, so that any processor can restore it.
"""

import numpy as np

from dspark.models import saved
from dspark.models.config import MAX_REPLAY_TOKENS, DecoderConfig
from dspark.models.engines.packed.saved_panels import SAVED_COLUMNS, ViewPairs, pair_runs, view_runs
from dspark.models.ngram_context import NgramContext
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import Saved
from dspark.native.step_library import KvCache
from dspark.system import Memory, anonymous_memory, decommit


class PackedStates:
    """The recurrent states of all slots, whose addresses go into `c_cache`. A slot takes memory on first use."""

    def __init__(self, config: DecoderConfig, slots: int, c_cache: KvCache, columns: int) -> None:
        net = config.delta_net
        assert net is not None
        self.tracker = RollbackTracker(slots)
        self._slots = slots
        self._columns = columns
        self._key_dim = net.key_dim
        self._allocations: list[Memory] = []
        layers = len(net.layers)
        self._states = self._allocate(layers * net.value_heads * net.key_dim * net.value_dim, huge=True)
        c_cache.delta_ring_rows = MAX_REPLAY_TOKENS + net.convolution - 1
        inputs = self._allocate_ring(c_cache.delta_ring_rows, layers * (net.channels + 2 * net.value_heads))
        c_cache.delta_states = self._states.ctypes.data
        c_cache.delta_inputs = inputs.ctypes.data
        # Each ring is [slots, rows, ...], and stores a position in the row position % rows. It holds the positions that
        # a segment may have to replay, and the earlier positions that a convolution or the n-gram hash reads.
        self._rings = [inputs]
        self.ngram_context: NgramContext | None = None
        if ngrams := config.ngrams:
            self.ngram_context = NgramContext(ngrams, slots)
            ngram_inputs = self._allocate_ring(ngrams.ring_rows, config.residual_width)
            c_cache.ngram_inputs = ngram_inputs.ctypes.data
            c_cache.ngram_ring_rows = ngrams.ring_rows
            self._rings += [ngram_inputs, self.ngram_context.rings]

    def save(self, slot: int, position: int) -> Saved:
        """Copy a slot's states as they are, together with the inputs that lead from there to `position`."""
        state_position = self.tracker.state_position(slot, position)
        parts = []
        for ring in self._rings:
            parts += [ring[slot, row : row + 1] for row in _needed_rows(ring, state_position, position)]
        states = self._states[slot]
        data = saved.allocate(states.nbytes + sum(part.nbytes for part in parts))
        saved_states, *copies = saved.split_arrays(data, [(part.shape, part.dtype) for part in (states, *parts)])
        for view, copy in (*self._pair_states(slot, saved_states), *zip(parts, copies, strict=True)):
            copy[...] = view
        return [saved.encode_header(state_position, position), data]

    def restore(self, copy: Saved, slot: int) -> None:
        state_position, position = saved.decode_header(copy, 2)
        self.tracker.check_saved(state_position, position)
        rings_with_rows = [(ring, _needed_rows(ring, state_position, position)) for ring in self._rings]
        layouts = [(self._states.shape[1:], self._states.dtype)]
        layouts += [((len(rows), *ring.shape[2:]), ring.dtype) for ring, rows in rings_with_rows]
        saved_states, *ring_parts = saved.split_arrays(copy[1], layouts)
        for view, saved_view in self._pair_states(slot, saved_states):
            view[...] = saved_view
        for (ring, rows), part in zip(rings_with_rows, ring_parts, strict=True):
            ring[slot, rows] = part
        self.tracker.reset(slot, state_position, position)

    def free(self, slot: int) -> None:
        for memory in self._allocations:
            slot_bytes = len(memory) // self._slots
            decommit(memory, slot * slot_bytes, slot_bytes)

    def _pair_states(self, slot: int, saved_states: np.ndarray) -> ViewPairs:
        """Return matching views of a slot's states and of `saved_states`, for a copy in either direction."""
        if self._columns == SAVED_COLUMNS or not saved_states.size:
            return [(self._states[slot], saved_states)]
        run_columns = min(self._columns, SAVED_COLUMNS)
        panels = view_runs(self._states[slot], self._key_dim, self._columns, run_columns)
        saved_panels = view_runs(saved_states, self._key_dim, SAVED_COLUMNS, run_columns)
        return pair_runs(panels, 0, saved_panels, 0, run_count=panels.shape[0] * panels.shape[2])

    def _allocate(self, slot_floats: int, *, huge: bool = False) -> np.ndarray:
        """Return an array [slots, slot_floats], whose memory `free` gives back."""
        if not slot_floats:  # a pipeline stage may have no recurrent layer
            return np.empty((self._slots, 0), np.float32)
        memory = anonymous_memory(4 * self._slots * slot_floats, huge=huge)
        self._allocations.append(memory)
        return np.frombuffer(memory, np.float32).reshape(self._slots, -1)

    def _allocate_ring(self, rows: int, width: int) -> np.ndarray:
        return self._allocate(rows * width).reshape(self._slots, rows, width)


def _needed_rows(ring: np.ndarray, state_position: int, position: int) -> np.ndarray:
    """Return the rows of a ring that a segment may read if it starts between `state_position` and `position`."""
    rows: int = ring.shape[1]
    history_positions = rows - MAX_REPLAY_TOKENS
    return np.arange(max(0, state_position - history_positions), position) % rows

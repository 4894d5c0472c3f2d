"""The recurrent states of the compiled pass, and the inputs that it replays; `native/step/delta_net.h` reads them."""

from __future__ import annotations

import numpy as np

from dspark.models import saved
from dspark.models.config import MAX_REPLAY_TOKENS, DeltaNet
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import Saved
from dspark.native.step_library import KeyValues
from dspark.system import address_of, anonymous_memory, decommit


class PackedStates:
    """The recurrent states of all slots, whose addresses are written to `into`. A slot takes memory on first use."""

    def __init__(self, net: DeltaNet, slots: int, into: KeyValues) -> None:
        self.tracker = RollbackTracker(slots)
        self._earlier = net.convolution - 1
        rows = MAX_REPLAY_TOKENS + self._earlier
        layers = len(net.layers)
        states = anonymous_memory(4 * slots * layers * net.value_heads * net.key_dim * net.value_dim, huge=True)
        inputs = anonymous_memory(4 * slots * rows * layers * (net.channels + 2 * net.value_heads))
        self._states = np.frombuffer(states, np.float32).reshape(slots, -1)
        self._inputs = np.frombuffer(inputs, np.float32).reshape(slots, rows, -1)
        into.states = address_of(states)
        into.inputs = address_of(inputs)
        into.kept_rows = rows
        self._memories = (states, inputs)

    def save(self, slot: int, position: int) -> Saved:
        """Copy a slot's states as they are, together with the inputs that lead from there to `position`."""
        state_position = self.tracker.state_position(slot, position)
        inputs = [self._inputs[slot, row] for row in self._rows(state_position, position)]
        return [saved.encode_header(state_position, position), saved.concatenate([self._states[slot], *inputs])]

    def restore(self, copy: Saved, slot: int) -> None:
        state_position, position = saved.decode_header(copy, 2)
        self.tracker.check_saved(state_position, position)
        rows = self._rows(state_position, position)
        floats = self._states.dtype
        forms = [(self._states.shape[1:], floats), ((len(rows), self._inputs.shape[2]), floats)]
        self._states[slot], self._inputs[slot, rows] = saved.split_arrays(copy[1], forms)
        self.tracker.reset(slot, state_position, position)

    def free(self, slot: int) -> None:
        for memory, numbers in zip(self._memories, (self._states, self._inputs), strict=True):
            decommit(memory, slot * numbers[slot].nbytes, numbers[slot].nbytes)

    def _rows(self, state_position: int, position: int) -> np.ndarray:
        """Where the inputs lie that a segment from `position` on needs."""
        return np.arange(max(0, state_position - self._earlier), position) % self._inputs.shape[1]

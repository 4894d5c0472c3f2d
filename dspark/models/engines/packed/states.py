"""The recurrent states of the compiled pass, and the inputs that it replays; `native/step/delta_net.h` reads them."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from dspark.models.config import REPLAYED_ROWS, DeltaNet
from dspark.models.engines.packed.weights import address_of, anonymous_memory, give_back
from dspark.models.settling import Settling
from dspark.native.step_library import KeyValues
from dspark.process.host_memory import own_mapping


class SavedState(NamedTuple):
    """The states of all layers at `settled`, and the inputs that lead on to `position`."""

    settled: int
    position: int
    states: np.ndarray
    inputs: np.ndarray


class PackedStates:
    """Of every slot. Memory is taken when a slot is first used. into: gets the addresses."""

    def __init__(self, net: DeltaNet, slots: int, into: KeyValues) -> None:
        self.settling, self._earlier = Settling(slots), net.convolution - 1
        rows, layers = REPLAYED_ROWS + self._earlier, len(net.layers)
        states = anonymous_memory(4 * slots * layers * net.value_heads * net.key_dim * net.value_dim, huge=True)
        inputs = anonymous_memory(4 * slots * rows * layers * (net.channels + 2 * net.value_heads))
        self._states = np.frombuffer(states, np.float32).reshape(slots, -1)
        self._inputs = np.frombuffer(inputs, np.float32).reshape(slots, rows, -1)
        into.states, into.inputs, into.kept_rows = address_of(states), address_of(inputs), rows
        self._memories = (states, inputs)

    def save(self, slot: int, position: int) -> SavedState:
        """See `RecurrentTarget.save_state`."""
        settled = self.settling.settled(slot, position)
        rows, size, width = self._rows(settled, position), self._states.shape[1], self._inputs.shape[2]
        saved = np.frombuffer(own_mapping(4 * (size + len(rows) * width)), np.float32)
        states, inputs = saved[:size], saved[size:].reshape(-1, width)
        states[...] = self._states[slot]
        np.take(self._inputs[slot], rows, axis=0, out=inputs, mode="clip")  # the default mode would copy twice
        return SavedState(settled, position, states, inputs)

    def restore(self, saved: SavedState, slot: int) -> None:
        self._states[slot] = saved.states
        self._inputs[slot, self._rows(saved.settled, saved.position)] = saved.inputs
        self.settling.place(slot, saved.settled, saved.position)

    def free(self, slot: int) -> None:
        self.settling.place(slot)
        for memory, numbers in zip(self._memories, (self._states, self._inputs), strict=True):
            give_back(memory, slot * numbers[slot].nbytes, numbers[slot].nbytes)

    def _rows(self, settled: int, position: int) -> np.ndarray:
        """Where the inputs lie that a segment from `position` on needs."""
        return np.arange(max(0, settled - self._earlier), position) % self._inputs.shape[1]

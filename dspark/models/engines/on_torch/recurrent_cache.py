"""What torch's decoder keeps for the layers of a `DeltaNet`: one state a slot, and the inputs of its last rows.

`settling` says where each state stands. The inputs are results of the layer's matrices, so a replay reads no weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.config import REPLAYED_ROWS, DeltaNet
from dspark.models.segments import Segment
from dspark.models.settling import Settling
from dspark.process.host_memory import own_mapping


class Stretch(NamedTuple):
    """What a segment asks of its slot: replay the positions [first, start), go on to `end`, and keep the state that is
    reached at `firm`. row: of its first token in the pass.
    """

    slot: int
    first: int
    start: int
    firm: int
    end: int
    row: int


class SavedState(NamedTuple):
    """In the host's memory: the states at `settled`, and the inputs up to `end`."""

    numbers: Tensor
    settled: int
    end: int


class RecurrentCache:
    """states [layers, slots, value_heads, key_dim, value_dim] and inputs [layers, slots * ring, width], in fp32.

    The inputs of a position lie in row `position % ring` of its slot: the convolution's channels, then b and a.
    """

    def __init__(self, net: DeltaNet, slots: int, device: torch.device) -> None:
        self.net, self.ring, layers = net, REPLAYED_ROWS + net.convolution - 1, len(net.layers)
        self.states = torch.zeros(layers, slots, net.value_heads, net.key_dim, net.value_dim, device=device)
        self.inputs = torch.zeros(layers, slots * self.ring, net.channels + 2 * net.value_heads, device=device)
        self._settling = Settling(slots)

    def begin(self, segments: Sequence[Segment]) -> list[Stretch]:
        """Until `finish`, their slots can only start anew: a pass that fails leaves some layers ahead of the others.

        Raises ValueError, and changes nothing, where a segment starts where it may not.
        """
        stretches, row = [], 0
        for segment, (first, firm) in zip(segments, self._settling.plan(segments), strict=True):
            stretches.append(
                Stretch(segment.slot, first, segment.start, firm, segment.start + len(segment.tokens), row)
            )
            row += len(segment.tokens)
            self.forget(segment.slot)
        return stretches

    def finish(self, stretches: Sequence[Stretch]) -> None:
        for stretch in stretches:
            self._settling.place(stretch.slot, stretch.firm, stretch.end)

    def forget(self, slot: int) -> None:
        self._settling.place(slot)

    def save(self, slot: int, position: int) -> SavedState:
        """With the inputs, so that nothing is computed. Raises ValueError as `begin` does."""
        settled = self._settling.settled(slot, position)
        numbers = torch.frombuffer(own_mapping(4 * self.net.slot_numbers), dtype=torch.float32)
        for own, saved in self._beside(slot, numbers):
            saved.copy_(own)
        return SavedState(numbers, settled, position)

    def restore(self, state: SavedState, slot: int) -> None:
        self.forget(slot)
        for own, saved in self._beside(slot, state.numbers):
            own.copy_(saved)
        self._settling.place(slot, state.settled, state.end)

    def _beside(self, slot: int, numbers: Tensor) -> list[tuple[Tensor, Tensor]]:
        """The slot's parts, each with its place in `numbers`. Each is dense, so a GPU needs no room to transfer it."""
        parts = [*self.states[:, slot], *self.inputs[:, slot * self.ring : (slot + 1) * self.ring]]
        places = torch.split(numbers, [part.numel() for part in parts])
        return [(part, place.view(part.shape)) for part, place in zip(parts, places, strict=True)]

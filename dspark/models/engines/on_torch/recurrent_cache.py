"""What torch's decoder keeps for the layers of a `DeltaNet`: one state a slot, and the inputs of its last tokens.

`rollback` says where each state stands. The inputs are results of the layer's matrices, so a replay reads no weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models import saved
from dspark.models.config import MAX_REPLAY_TOKENS, DeltaNet
from dspark.models.engines.on_torch import host_copies
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import Saved
from dspark.models.segments import Segment


class Stretch(NamedTuple):
    """The work of one segment: replay the positions [first, start), and continue to `end`.

    The slot keeps the state at `rollback_floor`. `row` is the index of the segment's first token in the pass.
    """

    slot: int
    first: int
    start: int
    rollback_floor: int
    end: int
    row: int


class RecurrentCache:
    """states [layers, slots, value_heads, key_dim, value_dim] and inputs [layers, slots * ring, width], in fp32.

    The inputs of a position lie in row `position % ring` of its slot: the convolution's channels, then b and a.
    """

    def __init__(self, net: DeltaNet, slots: int, device: torch.device) -> None:
        self.net = net
        self.ring = MAX_REPLAY_TOKENS + net.convolution - 1
        layers = len(net.layers)
        self.states = torch.zeros(layers, slots, net.value_heads, net.key_dim, net.value_dim, device=device)
        self.inputs = torch.zeros(layers, slots * self.ring, net.channels + 2 * net.value_heads, device=device)
        self._tracker = RollbackTracker(slots)

    def begin(self, segments: Sequence[Segment]) -> list[Stretch]:
        """Plan a pass. Raises ValueError, and changes nothing, if a segment starts where it may not.

        The slots count as empty until `finish`, because a failed pass leaves some layers ahead of the others.
        """
        stretches = []
        row = 0
        for segment, (first, rollback_floor) in zip(segments, self._tracker.plan(segments), strict=True):
            stretches.append(
                Stretch(segment.slot, first, segment.start, rollback_floor, segment.start + len(segment.tokens), row)
            )
            row += len(segment.tokens)
            self.forget(segment.slot)
        return stretches

    def finish(self, stretches: Sequence[Stretch]) -> None:
        for stretch in stretches:
            self._tracker.reset(stretch.slot, stretch.rollback_floor, stretch.end)

    def forget(self, slot: int, keep: int = 0) -> None:
        """Drop a slot's state, unless it is valid for the first `keep` positions."""
        self._tracker.truncate(slot, keep)

    def save(self, slot: int, position: int) -> Saved:
        """Copy the state and its inputs to the host, which needs no computation. Raises ValueError as `begin` does."""
        return [
            saved.encode_header(self._tracker.state_position(slot, position), position),
            host_copies.gathered(self._parts(slot)),
        ]

    def restore(self, copy: Saved, slot: int) -> None:
        state_position, position = saved.decode_header(copy, 2)
        self._tracker.check_saved(state_position, position)
        destinations = self._parts(slot)
        parts = host_copies.shaped(copy[1], [part.shape for part in destinations], torch.float32)
        self.forget(slot)
        for numbers, part in zip(destinations, parts, strict=True):
            numbers.copy_(part)
        self._tracker.reset(slot, state_position, position)

    def _parts(self, slot: int) -> list[Tensor]:
        """Return a slot's tensors. Each is contiguous, so a GPU needs no extra VRAM to transfer it."""
        return [*self.states[:, slot], *self.inputs[:, slot * self.ring : (slot + 1) * self.ring]]

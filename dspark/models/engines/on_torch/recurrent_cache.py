"""Keeps the recurrent states of Gated DeltaNet layers on the torch engine, in a form that can drop rejected drafts.

A state cannot forget a token, so it lags behind its sequence, and a ring buffer keeps the inputs of the later tokens.
The next forward pass *replays* the accepted tokens from that buffer. `dspark.models.rollback` tracks the positions.
The inputs are stored after the layer's projections, so a replay repeats no matmul with the weights.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from dspark.models import saved
from dspark.models.config import MAX_REPLAY_TOKENS, DecoderConfig
from dspark.models.engines.on_torch import host_copies
from dspark.models.ngram_context import NgramContext
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import Saved
from dspark.models.segments import Segment


class RecurrentSegmentWork(NamedTuple):
    """The work of one segment: replay the positions [state_position, start), and then run its tokens up to `end`.

    The new state is stored at `rollback_floor`. `row` is the index of the segment's first token in the pass.
    """

    slot: int
    state_position: int
    start: int
    rollback_floor: int
    end: int
    row: int


class RecurrentCache:
    """The recurrent state and the ring buffer of every layer and slot, in fp32.

    `states` is [layers, slots, value_heads, key_dim, value_dim], and `inputs` is [layers, slots * ring_rows, width].
    The inputs of a position are in row `position % ring_rows` of its slot: the convolution's channels, and then each
    value head's b (for the update's strength) and a (for the decay).

    A model with n-gram embeddings, such as Qwen4, also keeps each slot's last tokens in `ngram_context`, and the
    inputs of the n-gram convolution in `ngram_inputs` [slots, ring_rows, width]. The host of the engine `cuda` does
    not know the drafts of a pass. So with `is_paged`, those tokens are on the device, in `ngram_tokens`, and both
    tensors have one more slot, for the tokens that pad a batch.
    """

    def __init__(self, config: DecoderConfig, slots: int, device: torch.device, *, is_paged: bool = False) -> None:
        assert config.delta_net is not None
        self.net = net = config.delta_net
        self.ring_rows = MAX_REPLAY_TOKENS + net.convolution - 1
        layers = len(net.layers)
        self.states = torch.zeros(layers, slots, net.value_heads, net.key_dim, net.value_dim, device=device)
        self.inputs = torch.zeros(layers, slots * self.ring_rows, net.channels + 2 * net.value_heads, device=device)
        ngrams = config.ngrams
        self.ngram_context = NgramContext(ngrams, slots) if ngrams and not is_paged else None
        ngram_slots = slots + 1 if is_paged else slots
        input_rows = ngrams.ring_rows if ngrams else 0
        self.ngram_inputs = torch.zeros(ngram_slots, input_rows, config.residual_width, device=device)
        kept_tokens = ngrams.ring_tokens if ngrams and is_paged else 0
        self.ngram_tokens = torch.zeros(ngram_slots, kept_tokens, dtype=torch.int32, device=device)
        self._tracker = RollbackTracker(slots)

    def begin(self, segments: Sequence[Segment]) -> list[RecurrentSegmentWork]:
        """Plan a pass. Raises ValueError, and changes nothing, if a segment starts where it may not.

        The slots count as empty until `finish`, because a failed pass leaves some layers ahead of the others.
        """
        planned = []
        row = 0
        for segment, (state_position, rollback_floor) in zip(segments, self._tracker.plan(segments), strict=True):
            end = segment.start + len(segment.tokens)
            planned.append(RecurrentSegmentWork(segment.slot, state_position, segment.start, rollback_floor, end, row))
            row += len(segment.tokens)
            self.forget(segment.slot)
        return planned

    def finish(self, segments: Sequence[Segment], planned: Sequence[RecurrentSegmentWork]) -> None:
        """Record that a pass has succeeded. `planned` is what `begin` returned for the segments."""
        if self.ngram_context:
            self.ngram_context.commit(segments)
        for work in planned:
            self._tracker.reset(work.slot, work.rollback_floor, work.end)

    def forget(self, slot: int, keep: int = 0) -> None:
        """Drop a slot's state, unless it is valid for the first `keep` positions."""
        self._tracker.truncate(slot, keep)

    def save(self, slot: int, position: int) -> Saved:
        """Copy the state and its inputs to the host, which needs no computation. Raises ValueError as `begin` does."""
        header = saved.encode_header(self._tracker.state_position(slot, position), position)
        copy = [header, host_copies.copy_to_host(self._list_tensors(slot))]
        if self.ngram_context:
            copy.append(self.ngram_context.rings[slot].copy().view(np.uint8))
        return copy

    def restore(self, copy: Saved, slot: int) -> None:
        state_position, position = saved.decode_header(copy, 2, arrays=3 if self.ngram_context else 2)
        self._tracker.check_saved(state_position, position)
        destinations = self._list_tensors(slot)
        parts = host_copies.view_as_tensors(copy[1], [part.shape for part in destinations], torch.float32)
        if self.ngram_context:
            ring = self.ngram_context.rings[slot]
            (ring[:],) = saved.split_arrays(copy[2], [(ring.shape, ring.dtype)])
        self.forget(slot)
        for destination, part in zip(destinations, parts, strict=True):
            destination.copy_(part)
        self._tracker.reset(slot, state_position, position)

    def _list_tensors(self, slot: int) -> list[Tensor]:
        """Return a slot's tensors. Each is contiguous, so a GPU needs no extra VRAM to transfer it."""
        parts = [*self.states[:, slot], *self.inputs[:, slot * self.ring_rows : (slot + 1) * self.ring_rows]]
        ngram_parts = self.ngram_inputs[slot], self.ngram_tokens[slot].view(torch.float32)
        return [*parts, *(part for part in ngram_parts if part.numel())]

"""The KV cache slots of a model with a recurrent state, which llama.cpp can roll back only a little or not at all.

A slot is one llama.cpp sequence. Rejected drafts must be rolled back, in one of two ways:

- *Snapshots* are llama.cpp's copies of the state after each token of the last pass. Rolling back to one is free.
  Qwen3.5, LFM2 and Nemotron-H have them.
- Otherwise, as for Mamba and all draft models, dspark copies the state to host memory as a *checkpoint*, before the
  tokens that may be rejected. A rollback loads the checkpoint, and replays the tokens that were accepted.

`RollbackTracker` says which positions must stay reachable in one of these ways. The lowest is the *rollback floor*. Any
other position is refused, because it would take a replay of the whole sequence.

A pass over several sequences moves their states within llama.cpp's memory, even those of sequences that are not in the
batch, but leaves the snapshots where they are. A rollback would then load another sequence's state. A pass over one
sequence moves nothing. So a slot that needs snapshots runs alone, and replaces them with a checkpoint before any pass
over several sequences. A state that the prefix cache saves has no snapshots.

An image's tokens run in a separate pass, so a rollback across an image needs a checkpoint, and replays the embeddings.
A model may also replay the tokens of one round beyond what the API reports as `cached_tokens`.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec import Struct

from dspark.models import saved
from dspark.models.engines.llama_cpp.library import LlamaContext
from dspark.models.engines.llama_cpp.passes import LlamaPasses, SlotChunk
from dspark.models.engines.llama_cpp.slots import LlamaKvSlots, check_position
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import Bytes, Saved
from dspark.models.segments import Segment


class RecurrentCheckpoint(NamedTuple):
    """A copy of the recurrent state after `position` tokens. It is never modified."""

    position: int
    data: Bytes


class _SlotContents(Struct):
    tokens: list[int] = []
    has_state: bool = True
    """Whether llama.cpp holds the state after the slot's KV entries, which may be fewer than its tokens."""
    checkpoint: RecurrentCheckpoint | None = None
    snapshot_floor: int | None = None
    """The lowest position that snapshots can roll back to. It is None unless they are known to be this slot's."""


class RecurrentSlots(LlamaKvSlots):
    """`slots` slots of up to `length` positions, whose states can be rolled back by up to `rollback` positions."""

    _trailing_array_count = 1  # the tokens

    def __init__(self, context: LlamaContext, slots: int, length: int, rollback: int) -> None:
        super().__init__(context, slots, length)
        self._tracker = RollbackTracker(slots, rollback)
        self._rollback = rollback
        self._sequences = [_SlotContents() for _ in range(slots)]
        self._empty_state = context.save(0, state_only=True)

    def forward(self, segments: Sequence[Segment], passes: LlamaPasses) -> None:
        """Run the segments so that each can later be rolled back to its rollback floor.

        The tokens before that floor get a pass of their own only if a checkpoint has to be taken after them.
        """
        # First roll each slot back, and plan its passes.
        chunks_before_checkpoints = []
        slots_to_checkpoint = []
        chunks_after_checkpoints = []
        chunks_with_snapshots = []
        first_index = 0
        advances = self._tracker.plan(segments)
        for segment, (_, tracker_floor) in zip(segments, advances, strict=True):
            slot = segment.slot
            start = segment.start
            sequence = self._sequences[slot]
            self._tracker.reset(slot)  # a failed pass must leave the slot without a state
            # This pass overwrites the snapshots, so it is the last opportunity to reach the floor with them.
            wanted_position = start if sequence.snapshot_floor is None else min(start, tracker_floor)
            state_position = self._roll_back(slot, wanted_position)
            sequence.tokens[start:] = segment.tokens
            sequence.snapshot_floor = None
            if sequence.checkpoint and sequence.checkpoint.position > start:
                sequence.checkpoint = None

            images = self._images[slot].updated(segment.images, start)
            # Keep the embeddings for a replay, whose checkpoint may be up to `rollback` positions before the floor.
            self._images[slot] = images.without_embeddings_before(tracker_floor - self._rollback)
            rollback_floor = images.next_boundary(tracker_floor)
            tokens = sequence.tokens[state_position:]
            whole_chunk = SlotChunk(slot, state_position, tokens, first_index, start - state_position, images)
            end = len(sequence.tokens)
            last_pass_start = self._last_pass_start(state_position, start, rollback_floor, end)
            if last_pass_start > state_position:
                chunks_before_checkpoints.append(whole_chunk.part(0, last_pass_start - state_position))
            last_chunk = whole_chunk.part(last_pass_start - state_position, end - state_position)
            may_roll_back = last_pass_start < rollback_floor < end
            if self.context.snapshots and may_roll_back and not images.overlapping(last_pass_start, end):
                chunks_with_snapshots.append((last_chunk, rollback_floor))
            else:
                chunks_after_checkpoints.append(last_chunk)
                has_checkpoint = sequence.checkpoint is not None and sequence.checkpoint.position == last_pass_start
                if last_pass_start <= rollback_floor < end and not has_checkpoint:
                    slots_to_checkpoint.append(slot)
            first_index += len(segment.tokens)

        # Then run the passes. Chunks with snapshots come last and alone, so that no pass invalidates their snapshots.
        self._run(passes, chunks_before_checkpoints)
        for slot in slots_to_checkpoint:
            self._sequences[slot].checkpoint = self._take_checkpoint(slot)
        self._run(passes, chunks_after_checkpoints)
        for chunk, rollback_floor in chunks_with_snapshots:
            self._run(passes, [chunk])
            self._sequences[chunk.slot].snapshot_floor = rollback_floor
        self._tracker.commit(segments, advances)

    def clear(self, slot: int, keep: int = 0) -> None:
        """Free the positions from `keep` on. If the state stays valid, the next rollback frees them instead."""
        if not self._tracker.truncate(slot, keep):
            self._prepare_overwrite(slot, min(keep, self._lengths[slot]))

    def copy(self, source: int, slot: int, end: int, start: int = 0) -> None:
        self._ensure_length(source, end)
        super().copy(source, slot, end, start)
        if slot != source:
            self._sequences[slot].tokens += self._sequences[source].tokens[start:end]

    def save(self, slot: int, end: int, start: int = 0) -> Saved:
        """Copy the KV entries [start, end) to host memory, together with their tokens, which a replay needs."""
        saved.check_range(start, end, self.length)
        self._ensure_length(slot, end)
        tokens = np.array(self._sequences[slot].tokens[start:end], "<i4").view(np.uint8)
        return self._checksums.wrap_entries(start, end, [*self._save_parts(slot, start, end), tokens])

    def restore(self, arrays: Saved, slot: int, end: int, start: int = 0) -> None:
        self._ensure_length(slot, start)
        super().restore(arrays, slot, end, start)
        self._sequences[slot].tokens += np.frombuffer(arrays[-1], "<i4", end - start).tolist()

    def save_state(self, slot: int, position: int) -> Saved:
        """Copy the state after `position` tokens to host memory."""
        self._tracker.state_position(slot, position)
        if position < self._lengths[slot]:
            self._replace_snapshots(slot)  # snapshots work only once, and earlier positions must stay reachable
        checkpoint = self._sequences[slot].checkpoint
        if checkpoint is None or checkpoint.position != position:
            self._seek(slot, position)
            checkpoint = self._take_checkpoint(slot)
        return self._checksums.wrap_state(position, checkpoint.data)

    def restore_state(self, arrays: Saved, slot: int) -> None:
        """Load what `save_state` returned, and drop the slot's later positions."""
        checkpoint = RecurrentCheckpoint(self._checksums.verify_state(arrays), arrays[1])
        self._tracker.reset(slot)
        self._ensure_length(slot, checkpoint.position)
        self._load_checkpoint(checkpoint, slot)
        del self._sequences[slot].tokens[checkpoint.position :]
        self._sequences[slot].checkpoint = checkpoint
        self._tracker.record_restore(slot, checkpoint.position)

    def _prepare_overwrite(self, slot: int, start: int) -> None:
        check_position(slot, start, self._lengths[slot])
        self._tracker.reset(slot)
        if start:  # llama.cpp refuses to truncate a sequence that has a state
            self.context.restore(self._empty_state, slot, state_only=True)
        self._truncate(slot, start)
        self._sequences[slot] = _SlotContents(self._sequences[slot].tokens[:start], has_state=False)

    def _last_pass_start(self, state_position: int, start: int, rollback_floor: int, end: int) -> int:
        """Return the position at which the last pass of the segment [start, end) begins."""
        if not state_position <= rollback_floor < end:
            return state_position  # nothing will be rolled back, or an earlier pass has taken the checkpoint
        # Snapshots can undo all tokens of a pass except the first.
        if state_position < rollback_floor and end - state_position <= self.context.snapshots + 1:
            return state_position
        return start if rollback_floor == start + 1 else rollback_floor  # a round is one pass, with its drafts

    def _roll_back(self, slot: int, position: int) -> int:
        """Move the state to `position`, or as close before it as is possible without a pass. Return where it is."""
        sequence = self._sequences[slot]
        length = self._lengths[slot]
        if sequence.has_state and position and (length <= position or self._use_snapshot(slot, position)):
            self._lengths[slot] = min(length, position)
        elif sequence.checkpoint and 0 < sequence.checkpoint.position <= min(position, length):
            self._load_checkpoint(sequence.checkpoint, slot)
        else:
            self._truncate(slot, 0)
            sequence.has_state = True
            sequence.snapshot_floor = None
        return self._lengths[slot]

    def _use_snapshot(self, slot: int, position: int) -> bool:
        """Try to roll back with a snapshot, which works once after each pass. Return whether it has worked.

        llama.cpp does not know whose snapshots it holds, so it is asked only if they are this slot's.
        """
        floor = self._sequences[slot].snapshot_floor
        self._sequences[slot].snapshot_floor = None
        return floor is not None and self._drop_cells(slot, position)

    def _replace_snapshots(self, slot: int) -> None:
        """Roll a slot that has snapshots back to their floor, and take a checkpoint there."""
        floor = self._sequences[slot].snapshot_floor
        if floor is not None and self._use_snapshot(slot, floor):
            self._lengths[slot] = floor
            self._sequences[slot].checkpoint = self._take_checkpoint(slot)

    def _load_checkpoint(self, checkpoint: RecurrentCheckpoint, slot: int) -> None:
        self._sequences[slot].has_state = False
        self._sequences[slot].snapshot_floor = None
        self.context.restore(checkpoint.data, slot, state_only=True)
        self._drop_cells(slot, checkpoint.position)
        self._lengths[slot] = checkpoint.position
        self._sequences[slot].has_state = True

    def _take_checkpoint(self, slot: int) -> RecurrentCheckpoint:
        return RecurrentCheckpoint(self._lengths[slot], self.context.save(slot, state_only=True))

    def _ensure_length(self, slot: int, end: int) -> None:
        """Recompute the KV entries before `end` that a rollback has dropped, since the caller still counts on them."""
        if self._lengths[slot] < end:
            self._seek(slot, end)

    def _seek(self, slot: int, position: int) -> None:
        """Move the state to exactly `position`, by rolling back and replaying."""
        tokens = self._sequences[slot].tokens
        check_position(slot, position, len(tokens))
        state_position = self._roll_back(slot, position)
        replayed = tokens[state_position:position]
        replay = SlotChunk(slot, state_position, replayed, replayed=len(replayed), images=self._images[slot])
        self._run(LlamaPasses(self.context), [replay])

    def _run(self, passes: LlamaPasses, chunks: Sequence[SlotChunk]) -> None:
        chunks = [chunk for chunk in chunks if len(chunk.tokens)]
        if len(chunks) > 1:
            for slot in range(self.slots):
                self._replace_snapshots(slot)
        for chunk in chunks:  # a failed pass must leave these slots without a state
            self._sequences[chunk.slot].has_state = False
            self._sequences[chunk.slot].snapshot_floor = None
            self._shared_cells.cut(chunk.slot, chunk.start)
        passes.run(chunks)
        for chunk in chunks:
            self._lengths[chunk.slot] += len(chunk.tokens)
            self._sequences[chunk.slot].has_state = True

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        """Share KV entries without the state. llama.cpp shares both, and a shared state cannot be rolled back."""
        super()._share(source, sequence, start, end)
        self.context.restore(self._empty_state, sequence, state_only=True)

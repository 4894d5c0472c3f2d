"""The llama.cpp KV cache of models with both a recurrent state and an indexer, which selects keys for sparse attention.

The prefix cache shares and offloads ranges of positions. But llama.cpp copies only whole sequences of these caches, and
aborts if it is asked for a range, so this module copies a whole sequence and trims the copy. Models with an indexer but
no state, such as DeepSeek-V3.2, have no such limit, and use `LlamaKvSlots`.

A slot is one llama.cpp *sequence*. A *cell* is the KV entry of one position. Two sequences belong to no request. The
*scratch* sequence holds a copy while it is trimmed. The *staging* sequence holds a long range that is being offloaded.
Its id is `n_seq_max` or above (*undeclared*), so it can share cells, but has no recurrent state.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dspark.models.engines.llama_cpp.library import MAX_SEQUENCES, LlamaContext
from dspark.models.engines.llama_cpp.passes import LlamaPasses, SlotChunk
from dspark.models.engines.llama_cpp.recurrent_slots import RecurrentSlots
from dspark.models.engines.llama_cpp.slots import require_scratch
from dspark.models.saved import TRANSFER_BLOCK, Bytes
from dspark.models.segments import Segment

INDEXER_ARCHITECTURES = frozenset({"glm5-next", "kimi-k31", "qwen4exp"})
"""The architectures whose cache is a `llama_memory_hybrid_idx`, in the model and in its MTP head."""
STAGED_POSITIONS = 16 * TRANSFER_BLOCK
"""The number of positions that are cut out of a slot at once while it is being offloaded."""


class _StagedRange(NamedTuple):
    """The positions [start, end) of a slot."""

    slot: int
    start: int
    end: int


class _RangeCutter:
    """Shares a range of positions by giving the `scratch` sequence the whole source, and dropping the rest.

    That takes time in proportion to the source's length, and an offload asks for one block after the other. So a range
    of several blocks is first shared with the staging sequence, which takes no memory, and the blocks are cut from it.
    """

    def __init__(self, context: LlamaContext, scratch: int, empty_state: Bytes) -> None:
        self._context = context
        self._scratch = scratch
        self._empty_state = empty_state
        self._staging = scratch + 1
        self._staged_range: _StagedRange | None = None

    def share(self, source: int, sequence: int, start: int, end: int) -> None:
        """Add the cells [start, end) of `source` to `sequence`, without a state. Either may be the scratch sequence."""
        context = self._context
        scratch = self._scratch
        if source != scratch:
            context.share(source, scratch)
        context.restore(self._empty_state, scratch, state_only=True)  # a sequence with a state cannot be truncated
        context.truncate(scratch, end)
        context.forget_before(scratch, start)
        if sequence != scratch:
            context.share(scratch, sequence)
            context.truncate(scratch)

    def stage(self, slot: int, slot_length: int, start: int, end: int) -> int:
        """Return the sequence from which to cut the slot's block [start, end): the staging sequence, or the slot."""
        if slot_length <= STAGED_POSITIONS or self._staging >= MAX_SEQUENCES:
            return slot
        staged = self._staged_range
        if staged is None or staged.slot != slot or not staged.start <= start <= end <= staged.end:
            self.unstage()
            staged_start = start - start % STAGED_POSITIONS
            # After an image with M-RoPE, blocks no longer begin at multiples of their size.
            staged = _StagedRange(slot, staged_start, max(min(staged_start + STAGED_POSITIONS, slot_length), end))
            self.share(slot, self._staging, staged.start, staged.end)
            self._staged_range = staged
        return self._staging

    def unstage(self) -> None:
        if self._staged_range is not None:
            # `forget_undeclared` would zero the cells that have no other owner, one write to the device at a time.
            self._context.share(self._staging, self._scratch)
            self._context.forget_undeclared(self._staging)
            self._context.truncate(self._scratch)
            self._staged_range = None


class IndexerSlots(RecurrentSlots):
    """The slots of `INDEXER_ARCHITECTURES`, which can drop a range of positions but cannot share a range.

    Invariant: nothing is staged during a pass, or while a slot receives KV entries. Staged cells might be stale by
    then, or needed for new tokens. A pass would also re-pool the indexer's keys in them, although a slot shares them.
    """

    def __init__(self, context: LlamaContext, slots: int, length: int, rollback: int) -> None:
        super().__init__(context, slots, length, rollback)
        self._cutter = _RangeCutter(context, self._scratch, self._empty_state)

    def copy(self, source: int, slot: int, end: int, start: int = 0) -> None:
        require_scratch(self.length)
        self._cutter.unstage()
        super().copy(source, slot, end, start)

    def _restore_parts(self, parts: Sequence[Bytes], slot: int, start: int, end: int) -> None:
        self._cutter.unstage()
        super()._restore_parts(parts, slot, start, end)

    def _run(self, passes: LlamaPasses, chunks: Sequence[SlotChunk]) -> None:
        self._cutter.unstage()
        super()._run(passes, chunks)

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        if sequence == self._scratch:  # the range is about to be saved
            source = self._cutter.stage(source, self._lengths[source], start, end)
        self._cutter.share(source, sequence, start, end)


class CompressedSlots(RecurrentSlots):
    """The slots of DeepSeek-V4 and V4.1, which compress several positions into one KV entry.

    Every slot has cells of its own. Its state is the sliding window and the inputs of the unfinished entries. No range
    of entries can be saved, so a prefix is cached only as long as a slot holds it.
    """

    def check_capacity(self, segments: Sequence[Segment]) -> None:
        """Do nothing, because each slot has cells for its whole length."""

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        """Copy the whole source. The state that the caller restores next drops the positions after it.

        The copy goes through host memory, because llama.cpp would postpone its own copy until the next pass, and then
        overwrite that state.
        """
        self.context.restore(self.context.save(source), sequence)

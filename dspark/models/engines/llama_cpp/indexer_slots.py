"""The KV cache slots of models that have both a recurrent state and an indexer for sparse attention.

llama.cpp copies only whole sequences of these caches, and aborts if it is asked for a range. Models with an indexer but
no state, such as DeepSeek-V3.2, have no such limit, and use plain `Slots`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dspark.models.engines.llama_cpp.library import MAX_SEQUENCES, Context
from dspark.models.engines.llama_cpp.passes import Chunk, Passes
from dspark.models.engines.llama_cpp.recurrent_slots import RecurrentSlots
from dspark.models.saved import TRANSFER_BLOCK, Bytes
from dspark.models.segments import Segment

INDEXER_ARCHITECTURES = frozenset({"glm5-next", "kimi-k31", "qwen4exp"})
"""The architectures whose cache is a `llama_memory_hybrid_idx`, as is that of their MTP heads."""
STAGED_POSITIONS = 16 * TRANSFER_BLOCK
"""The number of positions that are cut out of a slot at once while it is being offloaded."""


class _Staged(NamedTuple):
    """The positions [start, end) of a slot."""

    slot: int
    start: int
    end: int


class IndexerSlots(RecurrentSlots):
    """The slots of `INDEXER_ARCHITECTURES`, which can drop a range of positions although they cannot share one.

    A range is shared by giving the scratch sequence the whole source, and dropping the rest. That takes time in
    proportion to the source, and an offload asks for one block after the other. So a longer range is first staged in an
    undeclared sequence, which takes no memory, and the blocks are cut from that.

    Invariant: nothing is staged during a pass, or while a slot receives KV entries. The staged cells may be needed
    then. A pass would also pool the indexer's keys from the range's first position on, in cells that a slot shares.
    """

    def __init__(self, context: Context, slots: int, length: int, rollback: int) -> None:
        super().__init__(context, slots, length, rollback)
        self._staging = self._scratch + 1
        self._staged: _Staged | None = None

    def copy(self, source: int, slot: int, end: int, start: int = 0) -> None:
        self._unstage()
        super().copy(source, slot, end, start)

    def _restore_parts(self, parts: Sequence[Bytes], slot: int, start: int, end: int) -> None:
        self._unstage()
        super()._restore_parts(parts, slot, start, end)

    def _run(self, passes: Passes, chunks: Sequence[Chunk]) -> None:
        self._unstage()
        super()._run(passes, chunks)

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        if sequence == self._scratch:
            self._cut_into_scratch(self._stage(source, start, end), start, end)
        else:
            self._share_through_scratch(source, sequence, start, end)

    def _share_through_scratch(self, source: int, sequence: int, start: int, end: int) -> None:
        self._require_scratch()
        try:
            self._cut_into_scratch(source, start, end)
            self.context.share(self._scratch, sequence)
        finally:
            self.context.truncate(self._scratch)

    def _cut_into_scratch(self, source: int, start: int, end: int) -> None:
        """Leave the scratch sequence with the cells [start, end) of `source`, and without a state."""
        if source != self._scratch:
            self.context.share(source, self._scratch)
        self.context.restore(self._empty_state, self._scratch, state_only=True)
        self.context.truncate(self._scratch, end)
        self.context.forget_before(self._scratch, start)

    def _stage(self, slot: int, start: int, end: int) -> int:
        """Return a short sequence that has one block [start, end) of the slot, or the slot if it is short itself."""
        length = self._lengths[slot]
        if length <= STAGED_POSITIONS or self._staging >= MAX_SEQUENCES:
            return slot
        staged = self._staged
        if staged is None or staged.slot != slot or not staged.start <= start <= end <= staged.end:
            self._unstage()
            first = start - start % STAGED_POSITIONS
            staged = _Staged(slot, first, min(first + STAGED_POSITIONS, length))
            self._share_through_scratch(slot, self._staging, staged.start, staged.end)
            self._staged = staged
        return self._staging

    def _unstage(self) -> None:
        if self._staged is not None:
            # `forget_undeclared` zeroes the cells that have no other owner, which is slow on a GPU.
            self.context.share(self._staging, self._scratch)
            self.context.forget_undeclared(self._staging)
            self.context.truncate(self._scratch)
            self._staged = None


class CompressedSlots(RecurrentSlots):
    """The slots of DeepSeek-V4 and V4.1, which compress several positions into one KV entry.

    Every slot has cells of its own. Its state is the sliding window and the inputs of the unfinished entries. No range
    of entries can be saved, so a prefix is cached only as long as a slot holds it.
    """

    def check_capacity(self, segments: Sequence[Segment]) -> None:
        """Do nothing, because each slot has cells for its whole length."""

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        """Copy the whole source. The state that the caller restores next drops the positions after it.

        The copy goes through host memory, because llama.cpp would postpone its own until the next pass, and then
        overwrite that state.
        """
        self.context.restore(self.context.save(source), sequence)

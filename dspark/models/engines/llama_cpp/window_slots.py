"""The KV cache slots of a model whose sliding-window layers keep only their window.

A slot is one llama.cpp sequence. A *cell* is the KV entry of one position. The window is treated like a recurrent
state: it is saved and restored apart from the entries of the other layers.

In sliding-window layers, llama.cpp reuses every cell that has left the window of its only sequence. A rollback needs
some of those cells, so a second sequence, the slot's twin, pins them by sharing them.

Invariant: nothing but its twin shares a slot's cells in those layers, or they would never be reused. A slot that gets
another slot's KV entries therefore drops the window that comes with them, and restores a copy of it.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from dspark.models.description import ModelDescription
from dspark.models.engines.llama_cpp.library import ImageInput, LlamaContext, LlamaWeights, TokenSpan
from dspark.models.engines.llama_cpp.passes import LlamaPasses
from dspark.models.engines.llama_cpp.slots import LlamaKvSlots
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import TRANSFER_BLOCK, Bytes, Saved
from dspark.models.segments import Segment


class RingContext(LlamaContext):
    """A context that pins the cells which a rollback needs.

    Its sequence ids are the slots, then their twins, and then the scratch sequence through which KV entries are copied.
    """

    def __init__(
        self,
        model: LlamaWeights,
        description: ModelDescription,
        slots: int,
        cells: int,
        *,
        max_tokens: int,
        max_outputs: int,
        moe_cache_bytes: int = 0,
    ) -> None:
        self._slots = slots
        self._description = description
        self._rollback = description.rollback or 0
        micro_batch_tokens = model.setup.micro_batch_tokens
        # Beyond the windows, llama.cpp allocates one micro-batch of spare cells. An image that cannot be split may need
        # all of them, so the micro-batch is then enlarged by the cells that the other slots pin for rollback.
        needs_whole_batch = model.setup.with_images and model.setup.has_bidirectional_images
        spare_cells = micro_batch_tokens + ((slots - 1) * self._rollback if needs_whole_batch else 0)
        # A pass of `min_batch_tokens` must fit even when all other slots are full and pin their cells for rollback.
        min_batch_tokens = max(micro_batch_tokens // 2, self._rollback)
        missing_cells = max((slots - 1) * self._rollback + min_batch_tokens - spare_cells, 0)
        # llama.cpp allocates one window for each declared sequence, so declaring more of them adds cells.
        window_count = slots + math.ceil(missing_cells / description.window)
        super().__init__(
            model,
            window_count,
            cells,
            max_tokens=min(max_tokens, spare_cells),
            max_outputs=max_outputs,
            window_only=True,
            moe_cache_bytes=moe_cache_bytes,
            n_ubatch=spare_cells,
        )
        self.tracker = RollbackTracker(slots, self._rollback, description.window)
        self._ring_cells = window_count * description.window + spare_cells
        self._max_batch_tokens = self.max_tokens
        self._pinned_end = [0] * slots
        """The position before which each slot's twin holds all cells that the slot still needs."""

    def limit_batch(self, lengths: Sequence[int]) -> None:
        """Limit a pass to the cells that slots of these lengths leave free.

        A long chunk's own rollback cells are among its tokens, so they are added back instead of being counted twice.
        """
        used_cells = sum(min(length, self._description.ring_positions) for length in lengths)
        self.max_tokens = min(self._max_batch_tokens, self._ring_cells - used_cells + self._rollback)

    def run(self, spans: Sequence[TokenSpan]) -> None:
        """Run one forward pass, and update the pins.

        llama.cpp finds cells for all tokens of a pass at once, so only the cells of earlier passes are at risk.
        """
        with self._updating_pins(spans):
            super().run(spans)

    def run_image(self, span: TokenSpan, image: ImageInput) -> None:
        with self._updating_pins([span]):
            super().run_image(span, image)

    @contextmanager
    def _updating_pins(self, spans: Sequence[TokenSpan]) -> Iterator[None]:
        for slot, start, tokens, _ in spans:
            self._unpin_unneeded(slot, min(start, self.tracker.ring_floor(start + len(tokens))))
        yield
        for slot, start, tokens, _ in spans:
            self.pin(slot, start + len(tokens))

    def pin(self, slot: int, end: int) -> None:
        """Pin the cells that a slot of `end` positions needs for a rollback.

        Sharing scans every cell of the KV cache, so it is done only once per window. That is enough both for a sliding
        window and for chunked attention.
        """
        first_needed_position = self._unpin_unneeded(slot, self.tracker.ring_floor(end))
        window = self._description.window
        pinned_end = self._pinned_end[slot]
        if end // window > pinned_end // window:
            self.share(slot, self._slots + slot, max(first_needed_position, pinned_end), end)
            self._pinned_end[slot] = end

    def truncate(self, sequence: int, length: int = 0) -> bool:
        if sequence < self._slots:
            super().truncate(self._slots + sequence, length)
            self._pinned_end[sequence] = min(self._pinned_end[sequence], length)
        return super().truncate(sequence, length)

    def drop_window(self, slot: int) -> None:
        """Drop a slot's window. Its KV entries in the other layers stay."""
        self.truncate(self._slots + slot)
        self.forget_window(slot)
        self._pinned_end[slot] = 0
        self.tracker.reset(slot)

    def _unpin_unneeded(self, slot: int, start: int) -> int:
        """Unpin the cells that no segment from `start` on attends to, and return the first position that stays."""
        first_needed_position = max(start - self._description.window, 0)
        self.forget_before(self._slots + slot, first_needed_position)
        return first_needed_position


class WindowSlots(LlamaKvSlots):
    """The slots of a `RingContext`. A slot's state is its window."""

    context: RingContext

    def __init__(self, context: RingContext, slots: int, length: int, window: int) -> None:
        super().__init__(context, slots, length)
        self._scratch = 2 * slots
        self._window = window
        self._tracker = context.tracker

    def forward(self, segments: Sequence[Segment], passes: LlamaPasses) -> None:
        advances = self._tracker.plan(segments)
        lengths = list(self._lengths)
        for segment in segments:
            lengths[segment.slot] = segment.start + len(segment.tokens)
            self._tracker.reset(segment.slot)  # a failed pass must leave the slot without a state
        self.context.limit_batch(lengths)
        super().forward(segments, passes)
        self._tracker.commit(segments, advances)

    def clear(self, slot: int, keep: int = 0) -> None:
        super().clear(slot, keep)
        if not self._tracker.truncate(slot, keep):
            self.context.drop_window(slot)

    def save_state(self, slot: int, position: int) -> Saved:
        """Copy the window that ends at `position` to host memory."""
        self._tracker.state_position(slot, position)
        try:
            self.context.share(slot, self._scratch, max(position - self._window, 0), position)
            data = self.context.save_undeclared(self._scratch, self._window, state_only=True)
            return self._checksums.wrap_state(position, data)
        finally:
            self.context.truncate(self._scratch)

    def restore_state(self, arrays: Saved, slot: int) -> None:
        """Load a saved window. Within the first window, the slot may have fewer positions than were saved."""
        position = self._checksums.verify_state(arrays)
        end = position if position > self._window else min(position, self._lengths[slot])
        self._prepare_overwrite(slot, end)
        self.context.restore(arrays[1], slot, state_only=True)
        self.context.truncate(slot, end)
        self.context.pin(slot, end)
        self._tracker.record_restore(slot, end)

    def _save_scratch(self) -> Bytes:
        return self.context.save_undeclared(self._scratch, TRANSFER_BLOCK)

    def _prepare_overwrite(self, slot: int, start: int) -> None:
        super()._prepare_overwrite(slot, start)
        self.context.drop_window(slot)

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        super()._share(source, sequence, start, end)
        self.context.forget_window(sequence)

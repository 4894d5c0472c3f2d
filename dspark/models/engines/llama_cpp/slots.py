"""The KV cache of a model without a recurrent state, on llama.cpp.

A slot is one sequence of a llama.cpp context. A *cell* is llama.cpp's KV entry of one position. All slots draw on the
same cells, so a prefix that is copied to another slot takes no memory. llama.cpp saves and restores only whole
sequences. A range of positions therefore goes through a spare *scratch* sequence, which is empty between calls.

Positions are dspark's, in which each image token counts as one. `SlotImages` translates them for every call of the
context.
"""

from collections.abc import Sequence

from dspark.models import saved
from dspark.models.engines.llama_cpp.checksums import Checksums
from dspark.models.engines.llama_cpp.library import LlamaContext
from dspark.models.engines.llama_cpp.passes import LlamaPasses, SlotChunk
from dspark.models.engines.llama_cpp.slot_images import SlotImages
from dspark.models.engines.shared_cells import SharedCells
from dspark.models.saved import TRANSFER_BLOCK, Bytes, Saved
from dspark.models.segments import Segment

MAX_TIMING_LENGTH = 16
"""The slot length up to which a KV cache gets no scratch sequence.

Such a cache only serves to time forward passes, and saves no prefixes. A scratch sequence would waste memory in it.
"""


def require_scratch(length: int) -> None:
    """Raise MemoryError if a KV cache with slots of this length has no scratch sequence."""
    if length <= MAX_TIMING_LENGTH:
        raise MemoryError("so short a KV cache has no scratch sequence for KV transfers")


def check_position(slot: int, position: int, length: int) -> None:
    """Raise ValueError unless a slot of `length` positions can be cut at `position`."""
    if not 0 <= position <= length:
        raise ValueError(f"slot {slot} holds {length} positions, not {position}")


class LlamaKvSlots:
    """A KV cache with `slots` slots of up to `length` positions each.

    `window` is the model's sliding window, or 0. llama.cpp saves only what the last position attends to, so a range is
    saved in parts that are no longer than the window.
    """

    _trailing_array_count = 0
    """The number of arrays that a subclass appends to what `_save_parts` returns."""

    def __init__(self, context: LlamaContext, slots: int, length: int, window: int = 0) -> None:
        self.context = context
        self.slots = slots
        self.length = length
        self._scratch = slots  # the id of the scratch sequence
        self.part_length = min(window or TRANSFER_BLOCK, TRANSFER_BLOCK)
        self._checksums = Checksums(context.uses_long_rope)
        self._lengths = [0] * slots  # the number of valid positions in each slot
        self._shared_cells = SharedCells()
        self._images = [SlotImages(has_mrope=context.has_mrope)] * slots

    def check_capacity(self, segments: Sequence[Segment]) -> None:
        """Raise MemoryError if the segments would overfill the KV pool. A shared cell counts once."""
        kept_lengths = dict(enumerate(self._lengths)) | {segment.slot: segment.start for segment in segments}
        needed_cells = self._shared_cells.count(kept_lengths) + sum(len(segment.tokens) for segment in segments)
        if needed_cells > self.context.cells:
            raise MemoryError(
                f"llama.cpp's KV cache is full: it holds {self.context.cells} positions, not {needed_cells}"
            )

    def forward(self, segments: Sequence[Segment], passes: LlamaPasses) -> None:
        """Roll each slot back to its segment's start, and run the segments. A failure leaves the slots rolled back."""
        chunks = []
        first_index = 0
        for segment in segments:
            check_position(segment.slot, segment.start, self._lengths[segment.slot])
            self._truncate(segment.slot, segment.start)
            images = self._images[segment.slot].updated(segment.images, segment.start)
            self._images[segment.slot] = images.without_embeddings_before(self.length)
            chunks.append(SlotChunk(segment.slot, segment.start, segment.tokens, first_index, images=images))
            first_index += len(segment.tokens)
        try:
            passes.run(chunks)
        except BaseException:
            for segment in segments:
                self._drop_cells(segment.slot, segment.start)
            raise
        for segment in segments:
            self._lengths[segment.slot] += len(segment.tokens)

    def clear(self, slot: int, keep: int = 0) -> None:
        """Free all but the first `keep` positions of a slot."""
        self._truncate(slot, min(keep, self._lengths[slot]))

    def copy(self, source: int, slot: int, end: int, start: int = 0) -> None:
        """Make `slot` share the positions [start, end) of `source`, and drop its later positions."""
        saved.check_range(start, end, self.length)
        check_position(source, end, self._lengths[source])
        if slot != source:
            self._prepare_overwrite(slot, start)
            images = self._images[slot] = self._images[source].without_embeddings_before(self.length)
            self._share(source, slot, images.translate(start), images.translate(end))
            self._shared_cells.share(source, slot, end, start)
            self._lengths[slot] = end

    def save(self, slot: int, end: int, start: int = 0) -> Saved:
        """Copy the KV entries of the positions [start, end) to host memory."""
        saved.check_range(start, end, self.length)
        check_position(slot, end, self._lengths[slot])
        return self._checksums.wrap_entries(start, end, self._save_parts(slot, start, end))

    def restore(self, arrays: Saved, slot: int, end: int, start: int = 0) -> None:
        """Load the positions [start, end) from what `save` returned, and drop the slot's later positions."""
        saved.check_range(start, end, self.length)
        saved_start, saved_end = self._checksums.verify_entries(arrays)
        saved.check_saved_range(saved_start, saved_end, start, end)
        self._prepare_overwrite(slot, start)
        part_count = len(range(saved_start, saved_end, self.part_length))
        image_arrays = arrays[1 + part_count : len(arrays) - self._trailing_array_count]
        self._images[slot] = self._images[slot].deserialized(image_arrays)
        self._restore_parts(arrays[1:], slot, start, end)

    def _save_parts(self, slot: int, start: int, end: int) -> list[Bytes]:
        """Return the KV entries in parts, followed by the image spans if positions depend on them."""
        require_scratch(self.length)
        images = self._images[slot]
        parts = []
        for begin in range(start, end, self.part_length):
            try:
                part_end = min(begin + self.part_length, end)
                self._share(slot, self._scratch, images.translate(begin), images.translate(part_end))
                parts.append(self._save_scratch())
            finally:
                self.context.truncate(self._scratch)
        return parts + images.serialize(end)

    def _save_scratch(self) -> Bytes:
        return self.context.save(self._scratch)

    def _restore_parts(self, parts: Sequence[Bytes], slot: int, start: int, end: int) -> None:
        images = self._images[slot]
        begins = range(start, end, self.part_length)
        for begin, part in zip(begins, parts[: len(begins)], strict=True):
            part_end = min(begin + self.part_length, end)
            try:
                self.context.restore(part, self._scratch)
                self._share(self._scratch, slot, images.translate(begin), images.translate(part_end))
            finally:
                self.context.truncate(self._scratch)
            self._lengths[slot] = part_end

    def _prepare_overwrite(self, slot: int, start: int) -> None:
        """Prepare a slot to receive another sequence's KV entries from position `start` on."""
        check_position(slot, start, self._lengths[slot])
        self._truncate(slot, start)

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        """Share the cells [start, end), which are llama.cpp's positions."""
        self.context.share(source, sequence, start, end)

    def _truncate(self, slot: int, length: int) -> None:
        if length < self._lengths[slot] or not length:
            self._drop_cells(slot, length)
        self._shared_cells.cut(slot, length)
        self._lengths[slot] = length

    def _drop_cells(self, slot: int, length: int) -> bool:
        """Drop a slot's cells from position `length` on. Return False if its recurrent state does not allow that."""
        return self.context.truncate(slot, self._images[slot].translate(length))


class SeparateSlots(LlamaKvSlots):
    """Slots that each have cells of their own, between which llama.cpp copies only whole sequences."""

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        self.context.truncate(sequence)
        self.context.share(source, sequence)
        self.context.truncate(sequence, end)

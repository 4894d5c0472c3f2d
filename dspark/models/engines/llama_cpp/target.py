"""A model that llama.cpp computes, behind the `Target` interface that the scheduler calls.

This module sizes the KV cache and validates each pass, because llama.cpp aborts the process on bad input. A *cell* is
the KV entry of one position.
"""

from collections.abc import Sequence
from copy import replace

from dspark.models.config import ModelConfigError
from dspark.models.description import ModelDescription, layer_of_tap
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.passes import LlamaPasses
from dspark.models.engines.llama_cpp.recurrent_slots import RecurrentSlots
from dspark.models.engines.llama_cpp.slots import MAX_TIMING_LENGTH, LlamaKvSlots, SeparateSlots
from dspark.models.engines.llama_cpp.window_slots import RingContext, WindowSlots
from dspark.models.saved import TRANSFER_BLOCK, Saved
from dspark.models.segments import ForwardResult, Segment

MIN_BATCH_TOKENS = 32
MAX_BATCH_TOKENS = 2048
"""The maximum number of tokens in one llama.cpp pass, unless a micro-batch is larger. A longer input is split."""
MAX_BATCH_OUTPUTS = 256
"""The maximum number of tokens with logits in one pass. A GPU reserves memory for that many."""
MAX_CELLS = 1 << 30
HEADER_BYTES = 64
"""An upper bound on the metadata that llama.cpp saves for one position or one layer."""
_PART_HEADER_BYTES = 1 << 14
"""An upper bound on the metadata that llama.cpp saves once for each part of a range."""


class LlamaCppTarget:
    """A target that llama.cpp computes. The protocols in `dspark.models.segments` describe its methods.

    It is not thread-safe, and its results are valid until the next pass. `snapshots` goes to `library.LlamaContext`.
    `recurrent_slots_class` is the class of the KV cache if the model has a recurrent state.
    """

    def __init__(
        self,
        model: library.LlamaWeights,
        description: ModelDescription,
        snapshots: int = 0,
        recurrent_slots_class: type[RecurrentSlots] = RecurrentSlots,
    ) -> None:
        self.description = description
        self.model = model
        self._snapshots = snapshots
        self._recurrent_slots_class = recurrent_slots_class

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> LlamaKvSlots:
        """Create a KV cache, which allocates all its memory at once. Raises ModelConfigError.

        It has `slots` slots of up to `length` positions. `pool` limits the positions of all slots together.
        """
        model = self.model
        description = self.description
        window = 0 if model.recurrent else model.window  # a recurrent model's saved state includes its window
        sequences_per_slot = 2 if window else 1  # a second sequence keeps the cells that leave the window
        max_slots = library.MAX_SEQUENCES // sequences_per_slot - 1
        if slots > max_slots:
            raise ModelConfigError(f"--slots {slots}: llama.cpp has at most {max_slots} for this model")
        # A part that is being restored briefly takes all its cells, even if only a few of them are wanted.
        cells = slots * length if pool is None else min(slots * length, pool + TRANSFER_BLOCK - 1)
        if not description.has_kv_pool:  # llama.cpp then gives this many cells to each sequence
            cells = length
        has_scratch = description.saves_prefixes and length > MAX_TIMING_LENGTH
        max_tokens = max(MIN_BATCH_TOKENS, min(cells, max(MAX_BATCH_TOKENS, model.setup.micro_batch_tokens)))
        # The memory plan has VRAM for one expert cache, so the short KV cache that only times passes gets none.
        moe_cache_bytes = model.setup.moe_cache_bytes if length > MAX_TIMING_LENGTH else 0
        try:
            if cells > MAX_CELLS:
                raise ModelConfigError("it has too many positions")
            if description.window:
                ring_context = RingContext(
                    model,
                    description,
                    slots,
                    cells,
                    max_tokens=max_tokens,
                    max_outputs=MAX_BATCH_OUTPUTS,
                    moe_cache_bytes=moe_cache_bytes,
                )
                return WindowSlots(ring_context, slots, length, window)
            context = library.LlamaContext(
                model,
                slots + 1 if has_scratch else slots,
                cells,
                max_tokens=max_tokens,
                max_outputs=MAX_BATCH_OUTPUTS,
                snapshots=self._snapshots,
                pin_windows=bool(window),
                moe_cache_bytes=moe_cache_bytes,
            )
        except ModelConfigError as error:
            raise ModelConfigError(
                f"llama.cpp cannot make a KV cache for {slots} requests of {length:,} tokens ({error}): "
                "give fewer --slots, or a smaller --max-context"
            ) from None
        if description.rollback is not None:
            return self._recurrent_slots_class(context, slots, length, description.rollback)
        slots_class = SeparateSlots if model.needs_separate_sequences else LlamaKvSlots
        return slots_class(context, slots, length, window)

    def copy_kv(self, cache: LlamaKvSlots, source: int, slot: int, count: int, start: int = 0) -> None:
        cache.copy(source, slot, count, start)

    def free_slot(self, cache: LlamaKvSlots, slot: int, keep: int = 0) -> None:
        cache.clear(slot, keep)

    def saved_bytes(self, cache: LlamaKvSlots, count: int) -> int:
        parts = 1 + count // cache.part_length
        return count * (self.description.position_bytes + HEADER_BYTES) + parts * _PART_HEADER_BYTES

    def save_kv(self, cache: LlamaKvSlots, slot: int, count: int, start: int = 0) -> Saved:
        return cache.save(slot, count, start)

    def restore_kv(self, cache: LlamaKvSlots, saved: Saved, slot: int, count: int, start: int = 0) -> None:
        cache.restore(saved, slot, count, start)

    def save_state(self, cache: RecurrentSlots | WindowSlots, slot: int, position: int) -> Saved:
        return cache.save_state(slot, position)

    def restore_state(self, cache: RecurrentSlots | WindowSlots, state: Saved, slot: int) -> None:
        cache.restore_state(state, slot)

    def starts(self, cache: WindowSlots, slot: int) -> range:
        return cache.context.tracker.starts(slot)

    def forward(
        self,
        cache: LlamaKvSlots,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        """Run all segments. Input that would abort the library raises ValueError, and changes nothing."""
        description = self.description
        token_count = sum(len(segment.tokens) for segment in segments)
        logit_indices = range(token_count) if logit_rows is None else logit_rows
        if description.tap_streams:  # of several residual streams, llama.cpp gives only the mean
            tap_layers = list(map(layer_of_tap, tap_layers))
        if missing := [layer for layer in tap_layers if layer not in description.tap_layers]:
            raise ValueError(f"llama.cpp gives no taps of layers {missing} of this architecture")
        if logit_indices and not 0 <= min(logit_indices) <= max(logit_indices) < token_count:
            raise ValueError(f"logits are asked for up to token {max(logit_indices)}, and there are {token_count}")
        if len({segment.slot for segment in segments}) < len(segments):
            raise ValueError("a slot takes one segment a pass")
        segments = [self._check_images(segment) if segment.images else segment for segment in segments]
        for segment in segments:
            slot = segment.slot
            tokens = segment.tokens
            end = segment.start + len(segment.tokens)
            if not 0 <= slot < cache.slots or end > cache.length:
                raise ValueError(f"{cache.slots} slots of {cache.length} positions have no {end} in slot {slot}")
            if len(tokens) and not 0 <= min(tokens) <= max(tokens) < description.vocab_size:
                raise ValueError(f"a token of slot {slot} is none of the model's {description.vocab_size}")
        cache.check_capacity(segments)
        cache.context.set_taps(tap_layers)
        passes = LlamaPasses(cache.context, token_count, logit_indices, tap_layers)
        cache.forward(segments, passes)
        return passes.result()

    def _check_images(self, segment: Segment) -> Segment:
        """Return the segment with a valid id for each image token. Raises ValueError for a span that cannot be run."""
        start = segment.start
        end = start + len(segment.tokens)
        tokens = list(segment.tokens)
        for span in segment.images:
            if span.end <= start or span.start >= end:
                continue
            embeddings_shape = (span.end - span.start, self.model.input_size)
            if span.embeddings is None or span.embeddings.shape != embeddings_shape:
                raise ValueError(f"the image at position {span.start} needs embeddings of the shape {embeddings_shape}")
            if self.description.needs_whole_image_spans and (span.start < start or span.end > end):
                raise ValueError(f"the positions {start} to {end} cut the image at position {span.start}")
            for position in range(max(span.start, start), min(span.end, end)):
                tokens[position - start] = 0
        return replace(segment, tokens=tokens)

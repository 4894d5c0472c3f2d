"""A model in llama.cpp as a `Target`, a `SavingTarget` and, where it has a state, a `RecurrentTarget`."""

from __future__ import annotations

from collections.abc import Sequence

from dspark.models.config import ModelConfigError
from dspark.models.description import Description
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.passes import Passes
from dspark.models.engines.llama_cpp.recurrent_slots import RecurrentSlots
from dspark.models.engines.llama_cpp.slots import SHORT, Slots
from dspark.models.engines.llama_cpp.window_slots import RingContext, WindowSlots
from dspark.models.saved import PIECE, Saved
from dspark.models.segments import ForwardResult, Segment

FEWEST_ROWS, MOST_ROWS = 32, 2048
"""Of one pass. More become several passes."""
MOST_OUTPUTS = 256
"""Rows of logits in one pass: a GPU sets memory aside for them."""
MOST_CELLS = 1 << 30
HEADER_BYTES, _PIECE_HEADER = 64, 1 << 14
"""More than llama.cpp writes beside the numbers that it saves: for a position or a layer, and for a piece."""


class LlamaCppTarget:
    """Not thread-safe. Results are valid until the next pass. snapshots: see `library.Context`."""

    def __init__(self, model: library.Model, description: Description, snapshots: int = 0) -> None:
        self.description = description
        self.model = model
        self._snapshots = snapshots

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> Slots:
        """It takes all its memory at once. Raises ModelConfigError."""
        model = self.model
        own = self.description
        window = 0 if model.recurrent else model.window  # the copy of a state has its window in it
        if slots > (most := library.MOST_SEQUENCES // (2 if window else 1) - 1):
            raise ModelConfigError(f"--slots {slots}: llama.cpp has at most {most} for this model")
        # A part that is restored takes all its cells for a moment, also if few of them are wanted.
        cells = slots * length if pool is None else min(slots * length, pool + PIECE - 1)
        rows = max(FEWEST_ROWS, min(cells, MOST_ROWS))
        try:
            if cells > MOST_CELLS:
                raise ModelConfigError("it has too many positions")
            if own.window:
                rings = RingContext(model, own, slots, cells, rows=rows, outputs=MOST_OUTPUTS)
                return WindowSlots(rings, slots, length, window)
            context = library.Context(
                model,
                slots + (length > SHORT),
                cells,
                rows=rows,
                outputs=MOST_OUTPUTS,
                snapshots=self._snapshots,
                pinned=bool(window),
            )
        except ModelConfigError as error:
            raise ModelConfigError(
                f"llama.cpp cannot make a cache for {slots} requests of {length:,} tokens ({error}): "
                "give fewer --slots, or a smaller --max-context"
            ) from None
        if own.rollback is None:
            return Slots(context, slots, length, window)
        return RecurrentSlots(context, slots, length, own.rollback)

    def copy_rows(self, cache: Slots, source: int, slot: int, count: int, start: int = 0) -> None:
        cache.copy(source, slot, count, start)

    def free_slot(self, cache: Slots, slot: int, keep: int = 0) -> None:
        cache.clear(slot, keep)

    def saved_bytes(self, cache: Slots, count: int) -> int:
        parts = 1 + count // cache.part
        return count * (self.description.position_bytes + HEADER_BYTES) + parts * _PIECE_HEADER

    def save_rows(self, cache: Slots, slot: int, count: int, start: int = 0) -> Saved:
        return cache.save(slot, count, start)

    def restore_rows(self, cache: Slots, saved: Saved, slot: int, count: int, start: int = 0) -> None:
        cache.restore(saved, slot, count, start)

    def save_state(self, cache: RecurrentSlots | WindowSlots, slot: int, position: int) -> Saved:
        return cache.save_state(slot, position)

    def restore_state(self, cache: RecurrentSlots | WindowSlots, state: Saved, slot: int) -> None:
        cache.restore_state(state, slot)

    def starts(self, cache: WindowSlots, slot: int) -> range:
        return cache.context.settling.starts(slot)

    def forward(
        self,
        cache: Slots,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        """See `segments.Target.forward`. What would abort the library raises ValueError, and changes nothing."""
        own = self.description
        rows = sum(len(segment.tokens) for segment in segments)
        wanted = range(rows) if logit_rows is None else logit_rows
        if missing := [layer for layer in tap_layers if layer not in own.tap_layers]:
            raise ValueError(f"llama.cpp gives no taps of layers {missing} of this architecture")
        if wanted and not 0 <= min(wanted) <= max(wanted) < rows:
            raise ValueError(f"logits are asked for of rows up to {max(wanted)}, and there are {rows}")
        if len({segment.slot for segment in segments}) < len(segments):
            raise ValueError("a slot takes one segment a pass")
        for segment in segments:
            slot = segment.slot
            tokens = segment.tokens
            end = segment.start + len(segment.tokens)
            if not 0 <= slot < cache.slots or end > cache.length:
                raise ValueError(f"{cache.slots} slots of {cache.length} positions have no {end} in slot {slot}")
            if len(tokens) and not 0 <= min(tokens) <= max(tokens) < own.vocab_size:
                raise ValueError(f"a token of slot {slot} is none of the model's {own.vocab_size}")
        cache.check_room(segments)
        cache.context.tap(tap_layers)
        passes = Passes(cache.context, rows, wanted, tap_layers)
        cache.forward(segments, passes)
        return passes.result()

"""The KV cache of the packed (CPU) engine, with a *slot* for each running request.

`PackedKvRows` holds the KV entries of full-attention layers. A slot's *state* is the part that cannot be truncated to
an arbitrary position: the recurrent states of Gated DeltaNet layers, or the ring buffers of sliding-window layers.
Copying or restoring KV entries into a slot invalidates its state. To *save* is to copy out, for the prefix cache.
"""

import ctypes

from dspark.models import saved
from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.rings import PackedRings
from dspark.models.engines.packed.rows import PackedKvRows
from dspark.models.engines.packed.states import PackedStates
from dspark.models.ngram_context import NgramContext
from dspark.models.saved import Saved
from dspark.native.step_library import padded


class PackedCache:
    """A KV cache of `slots` slots with `length` positions each. `description` is the structure that the kernels read.

    `element_bytes` is the size of an element: 4, 2 or 1. With `is_int16`, two bytes are an integer instead of fp16.
    `window` is the sliding window of the layers that use ring buffers, or 0. `PackedKvRows` explains `columns` and
    `has_signed_keys`, which depend on the instruction set.
    """

    def __init__(
        self,
        config: DecoderConfig,
        slots: int,
        length: int,
        *,
        element_bytes: int = 2,
        columns: int,
        window: int = 0,
        is_int16: bool = False,
        has_signed_keys: bool = False,
    ) -> None:
        self.slots = slots
        self.length = padded(length)
        layers = config.kv_layers(window > 0)
        self._rows = PackedKvRows(
            layers, slots, self.length, element_bytes, columns, config.indexer, has_signed_keys=has_signed_keys
        )
        self.description = self._rows.description
        self.description.is_int16 = is_int16
        self.states: PackedStates | PackedRings | None = None
        self.ngram_context: NgramContext | None = None
        if config.delta_net:
            self.states = PackedStates(config, slots, self.description, columns)
            self.ngram_context = self.states.ngram_context
        elif window:
            ring_positions = min(padded(window + config.ring_spare_tokens), self.length)
            layers = config.kv_layers(rings=True, in_rings=True)
            rows = PackedKvRows(layers, slots, ring_positions, element_bytes, columns, has_signed_keys=has_signed_keys)
            rows.description.is_int16 = is_int16
            self.states = PackedRings(rows, slots, self.length, window, config.ring_spare_tokens)
            self.description.rings = ctypes.addressof(rows.description)

    def commit_memory(self, slot: int, end: int) -> None:
        """Commit the memory of a slot's positions before `end`, including its ring buffers."""
        self._rows.commit_memory(slot, end)
        if isinstance(self.states, PackedRings):
            self.states.rows.commit_memory(slot, end)

    def copy_rows(self, source: int, slot: int, count: int, start: int = 0) -> None:
        """Copy the KV entries [start, count) between slots, as `Target.copy_kv` describes."""
        saved.check_range(start, count, self.length)
        source_views = self._rows.views(source, start, count)
        for destination, original in zip(self._rows.views(slot, start, count), source_views, strict=True):
            destination[...] = original
        self._invalidate_state(slot)

    def saved_bytes(self, count: int) -> int:
        return self._rows.saved_bytes(0, count)

    def save_rows(self, slot: int, count: int, start: int = 0) -> Saved:
        """Copy the KV entries [start, count) out of a slot, as `SavingTarget.save_kv` describes."""
        saved.check_range(start, count, self.length)
        return [saved.encode_header(start, count), self._rows.save(slot, start, count)]

    def restore_rows(self, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        saved_start, saved_end = saved.decode_header(copy, 2)
        saved.check_range(start, count, self.length)
        saved.check_saved_range(saved_start, saved_end, start, count)
        self._rows.restore(copy[1], slot, start, count, saved_end)  # the data follow the header
        self._invalidate_state(slot)

    def free_slot(self, slot: int, keep: int = 0) -> None:
        """Free a slot's positions from `keep` on, as `Target.free_slot` describes."""
        self._rows.free(slot, keep)
        if self.states and not self.states.tracker.truncate(slot, keep):
            self.states.free(slot)

    def _invalidate_state(self, slot: int) -> None:
        if self.states:
            self.states.tracker.reset(slot)

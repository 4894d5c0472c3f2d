"""Tracks the context in each of the drafter's slots, and the sliding window of it that the drafter reads.

A text's first few positions (`window.opening`) stay in every window, as attention sinks. A *digest* is a hash of the
tokens before a context.

State is keyed by slot, never by batch row, and is cleared by `open`. The protocol has already dropped stale frames.

A window is stored from KV entry 0 on, wherever it begins, since rotary attention sees only relative positions. When the
window moves, its KV entries are therefore recomputed from taps that are kept here.
"""

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.drafters.kind import ContextError, DrafterSlots
from dspark.models.segments import Taps

LONGEST_TEXT = 1 << 21
"""The limit on a request's tokens, which are kept even outside the window."""


class _Context(Struct):
    """The extent of one slot's context. All positions but `origin` are relative to `origin`."""

    origin: int = 0  # the context's first position in the request's text
    window_start: int = 0
    taps_start: int = 0  # earlier positions came without taps, because an MTP head had them cached
    end: int = 0
    peak_tokens: int = 0  # the largest number of positions that the context has had in memory


class DraftSlots:
    """The drafter's `slots` contexts, each with capacity for `length` positions. Positions are those of the text.

    `window` has that size, and by default slides by half of it. Positions without taps count towards the window only
    if `reads_tokens` is set. `pool` bounds the positions of all windows together.
    """

    def __init__(
        self,
        drafter: DrafterSlots,
        slots: int,
        length: int,
        window: SlidingDraftWindow | None = None,
        *,
        reads_tokens: bool = True,
        reads_taps: bool = True,
        pool: int | None = None,
    ) -> None:
        self.length = length
        self.slots = slots
        self._drafter = drafter
        self._window = window or SlidingDraftWindow.halving(length)
        self._reads_tokens = reads_tokens
        self._reads_taps = reads_taps
        self._contexts = [_Context() for _ in range(slots)]
        self._pool_tokens = pool
        self._saved_taps_by_slot: dict[int, Taps] = {}  # the taps with which the next window will begin

    def open(self, slot: int, start: int = 0, start_digest: bytes = b"") -> None:
        """Clear the slot for a context that begins at position `start`. `start_digest` hashes the tokens before it."""
        self._contexts[slot] = _Context(start)
        # A draft model's KV entries do not depend on `start`, which moves with each further image of a chat.
        prefix_cache_key = (start if self._reads_taps else 0, start_digest)
        self._drafter.open(slot, prefix_cache_key)

    def close(self, slot: int) -> None:
        self._contexts[slot].peak_tokens = 0
        self._drafter.close(slot)

    def context_end(self, slot: int) -> int:
        return self._contexts[slot].origin + self._contexts[slot].end

    def add_tokens(self, slot: int, first_position: int, tokens: Sequence[int]) -> None:
        """Record committed tokens from `first_position` on. Call this before an `extend` that moves the window."""
        self._drafter.add_tokens(slot, first_position - self._contexts[slot].origin, tokens)

    def extend(self, slot: int, first_position: int, taps: Taps) -> None:
        """Append taps from `first_position` on, and slide the window. They may have width 0. Raises ContextError."""
        if first_position != (expected := self.context_end(slot)):
            raise AssertionError(f"context of slot {slot} ends at {expected}, rows start at {first_position}")
        context = self._contexts[slot]
        window = self._window
        first = context.end  # from here on, positions are relative to the context's origin
        end = context.end + len(taps)
        if end > LONGEST_TEXT:
            raise ContextError(f"a request has more than {LONGEST_TEXT:,} tokens, and goes on without drafts")
        start = context.window_start + window.count_dropped(end - context.window_start)
        if self._pool_tokens is not None and (growth := end - start - context.peak_tokens) > 0:
            if sum(slot_context.peak_tokens for slot_context in self._contexts) + growth > self._pool_tokens:
                raise ContextError(
                    f"the contexts of all requests would outgrow {self._pool_tokens:,} positions, so one goes "
                    "without drafts until there is room: give more --kv-cache-tokens, or a --draft-reach"
                )
            context.peak_tokens += growth
        if taps.shape[1] > 0:
            self._save_opening_taps(slot, first - context.window_start, taps)
            if start > context.window_start:
                first, taps = self._move_window_with_taps(slot, max(start, context.taps_start), taps)
            self._drafter.add_taps(slot, first, taps)
            self._save_overlap_taps(slot, first - context.window_start, taps)
        elif self._reads_tokens:
            # There are no taps, but the drafter can use the tokens of these positions.
            self._move_window(slot, start)
            context.taps_start = end
            first = max(first, start)
            self._drafter.add_taps(slot, first, taps[: end - first])
        else:
            # The drafter cannot use positions without taps, so the window skips them and keeps only the sinks.
            opening = min(window.opening, first - context.window_start)
            self._move_window(slot, end - opening)
            if opening:
                self._drafter.add_taps(slot, end - opening, self._saved_taps_by_slot[slot][:opening])
        context.end = end

    def _move_window(self, slot: int, start: int) -> None:
        if start > self._contexts[slot].window_start:
            self._drafter.slide_window(slot, start)
            self._contexts[slot].window_start = start

    def _move_window_with_taps(self, slot: int, start: int, taps: Taps) -> tuple[int, Taps]:
        """Move the window, and return its start and all its taps, which end with the new `taps`."""
        context = self._contexts[slot]
        opening = self._window.opening
        saved_taps = self._saved_taps(slot, taps)
        next_start = context.window_start + self._window.step
        overlap_taps = saved_taps[start + opening - next_start : max(0, context.end - next_start)]
        parts = saved_taps[:opening], overlap_taps, taps[max(0, start + opening - context.end) :]
        self._move_window(slot, start)
        return start, np.concatenate(parts)

    def _save_opening_taps(self, slot: int, row: int, taps: Taps) -> None:
        """Save the taps of the attention sinks, which every window keeps. `taps` begin at index `row` of the window."""
        if (count := min(self._window.opening - row, len(taps))) > 0:
            self._saved_taps(slot, taps)[row : row + count] = taps[:count]

    def _save_overlap_taps(self, slot: int, row: int, taps: Taps) -> None:
        """Save the taps that the next window will need, so that the verifier need not send them again."""
        next_window_row = row - self._window.step
        if (first := max(next_window_row, self._window.opening)) < (end := next_window_row + len(taps)):
            self._saved_taps(slot, taps)[first:end] = taps[first - next_window_row :]

    def _saved_taps(self, slot: int, taps: Taps) -> Taps:
        """Return the slot's buffer of saved taps. The first call allocates it with the width and type of `taps`."""
        if slot not in self._saved_taps_by_slot:
            self._saved_taps_by_slot[slot] = np.empty_like(taps, shape=(self._window.kept, taps.shape[1]))
        return self._saved_taps_by_slot[slot]

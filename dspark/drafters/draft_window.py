"""The draft context window: the part of a long text that a drafter reads (`--draft-reach`).

*Taps* are the target's hidden states, which some drafters read instead of tokens. A *block drafter*, such as DSpark,
computes all drafts of a round in one pass. `DrafterSpec.sliding_window` is the window of the drafter's attention.

The window slides in large steps, because the tokens that remain in it must be recomputed after each step. Its start is
a function of the text's length alone. Verifier and worker therefore agree on it without a message, and a request gets
the same drafts after a prefix cache hit, after a miss, and after a failover to another worker.

`dspark_spark.drafting.kept_contexts` draws the intervals into which the window divides a request's positions.
"""

from copy import replace
from typing import Any, NamedTuple, cast

from dspark.drafters.kind import DrafterSpec, drafts_in_passes
from dspark.models.engines.footprint import Footprint

MIN_DRAFT_WINDOW = 64
_TAP_BLOCK_TOKENS = 16
"""A verifier keeps taps in blocks of this size."""
_MIN_KEPT_TAPS = 256  # the tokens that remain when a window without a set size slides, unless half of it is less
_OPENING_TOKENS = 32
"""The number of leading tokens that stay in a block drafter's window.

Every text that it was trained on had a beginning, and it drafts worse without one.
"""


class SlidingDraftWindow(NamedTuple):
    """A window of at most `size` positions that slides by `step`. It always keeps the text's first `opening` tokens."""

    size: int
    step: int
    opening: int = 0

    @staticmethod
    def halving(size: int) -> SlidingDraftWindow:
        """Return a window that slides by about half its size, in whole blocks of taps if possible."""
        return SlidingDraftWindow(size, size // 2 // _TAP_BLOCK_TOKENS * _TAP_BLOCK_TOKENS or max(1, size // 2))

    @staticmethod
    def with_opening(size: int) -> SlidingDraftWindow:
        """Return a block drafter's window, which slides by about half its size and keeps the text's opening."""
        opening = min(_OPENING_TOKENS, size // 8 // _TAP_BLOCK_TOKENS * _TAP_BLOCK_TOKENS)
        return SlidingDraftWindow.halving(size)._replace(opening=opening)

    @property
    def kept(self) -> int:
        """The number of positions that remain in a full window when it slides."""
        return self.size - self.step

    def count_dropped(self, end: int) -> int:
        """Return how many positions the window drops from a context of length `end`."""
        return max(0, -((self.size - end) // self.step) * self.step)  # the excess, rounded up to whole steps

    def first_kept_position(self, end: int) -> int:
        """Return the first position after the dropped positions, or 0 if none are dropped."""
        dropped = self.count_dropped(end)
        return dropped + self.opening if dropped else 0


def with_draft_window(spec: DrafterSpec, window_tokens: int | None) -> DrafterSpec:
    """Return the spec with a window of `window_tokens`. 0 means the whole text, and None keeps the default."""
    if window_tokens is None:
        return spec
    return cast(DrafterSpec, replace(cast(Any, spec), draft_window=window_tokens or None))


def positions_read(spec: DrafterSpec) -> int | None:
    """Return the maximum number of positions that affect a draft, or None if all do."""
    return min(filter(None, (spec.sliding_window, spec.draft_window)), default=None)


def max_running_taps(spec: DrafterSpec, context: int) -> int:
    """Return the maximum number of tokens whose taps a verifier holds for a running request of length `context`."""
    return min(context, spec.draft_window + 2 * _TAP_BLOCK_TOKENS) if spec.draft_window else context


def max_cached_taps(spec: DrafterSpec, context: int, recurrent: bool) -> int:
    """Return the maximum number of tokens whose taps stay with a text in the prefix cache.

    That covers the windows of a chat's last turns. A recurrent target may need taps anywhere, so it keeps them all.
    """
    return min(context, 4 * spec.draft_window) if spec.draft_window and not recurrent else context


def window_of(spec: DrafterSpec, length: int) -> SlidingDraftWindow:
    """Return the window of a worker's slot with a capacity of `length` positions.

    A worker keeps the taps that it needs to recompute the window after a slide. If the spec sets no window size, few
    requests ever fill their slot, so the step is large and few taps are kept.
    """
    window = SlidingDraftWindow.halving(length)
    if not spec.tap_width:
        return window
    if spec.draft_window:
        needs_opening = not spec.sliding_window and not drafts_in_passes(spec)  # a block drafter with full attention
        return SlidingDraftWindow.with_opening(length) if needs_opening else window
    return SlidingDraftWindow(length, max(window.step, length - (spec.sliding_window or _MIN_KEPT_TAPS)))


def limit_to_window(spec: DrafterSpec, footprint: Footprint) -> Footprint:
    """Limit a `footprint` for a context of any length to the draft context window."""
    if spec.draft_window is None:
        return footprint
    max_context = min(footprint.max_context, spec.draft_window)
    tap_bytes = 2 * spec.tap_width * SlidingDraftWindow.halving(max_context).kept
    return replace(footprint, max_context=max_context, slot_bytes=footprint.slot_bytes + tap_bytes)

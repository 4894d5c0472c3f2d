"""The KV cache of sliding-window layers in the packed (CPU) engine, as one ring buffer for each request (*slot*).

A ring buffer overwrites old entries, so the prefix cache treats a window like a recurrent state, and saves it whole.
The ring has `spare_tokens` positions beyond the window, so that a prefill chunk fits and drafts can be rolled back.
"""

from collections.abc import Sequence

from dspark.models import saved
from dspark.models.engines.packed.rows import PackedKvRows
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import Saved
from dspark.models.segments import ImageSpan, Segment


class PackedRings:
    """The sliding windows of all slots. They are saved and restored like the recurrent states of `PackedStates`.

    `rows` holds the window plus `spare_tokens` positions, or the whole slot if that is shorter.
    """

    def __init__(self, rows: PackedKvRows, slots: int, length: int, window: int, spare_tokens: int) -> None:
        self.rows = rows
        self.tracker = RollbackTracker(slots, spare_tokens, window)
        self._length = length
        self._window = window
        self._spare_tokens = spare_tokens

    def save(self, slot: int, position: int) -> Saved:
        """Copy the slot's window that ends at `position`."""
        self.tracker.state_position(slot, position)  # this raises if the ring no longer holds that window
        window_start = max(position - self._window, 0)
        return [saved.encode_header(window_start, position, self._window), self.rows.save(slot, window_start, position)]

    def restore(self, copy: Saved, slot: int) -> None:
        window_start, position, window = saved.decode_header(copy, 3)
        if not 0 <= position <= self._length or (window_start, window) != (max(position - window, 0), self._window):
            raise ValueError(f"positions {window_start} to {position} were saved, which are no window of this cache")
        self.rows.restore(copy[1], slot, window_start, position, position)
        self.tracker.record_restore(slot, position)

    def free(self, slot: int) -> None:
        self.rows.free(slot)

    def passes(self, segments: Sequence[Segment]) -> list[list[Segment]]:
        """Split the segments into passes that fit the ring buffers, and keep the tokens in order.

        A pass writes all its keys before it attends, so its last token must not overwrite a KV entry that its first
        token still attends to.
        """
        passes: list[list[Segment]] = [[]]
        for segment in segments:
            slot = segment.slot
            start = segment.start
            tokens = segment.tokens
            # A ring that has not wrapped around yet has room for more than `spare_tokens`.
            while len(tokens) > (max_tokens := max(self._spare_tokens, self._window + self._spare_tokens - start)):
                count = _tokens_before_cut(segment.images, start, max_tokens)
                passes[-1].append(Segment(slot, start, tokens[:count], images=segment.images))
                passes.append([])
                start += count
                tokens = tokens[count:]
            passes[-1].append(Segment(slot, start, tokens, images=segment.images))
        return passes


def _tokens_before_cut(images: Sequence[ImageSpan], start: int, max_tokens: int) -> int:
    """Return how many tokens from `start` on go into one pass. An image that would be cut waits for the next pass."""
    cut = start + max_tokens
    return next((image.start for image in images if start < image.start < cut < image.end), cut) - start

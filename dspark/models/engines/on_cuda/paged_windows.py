"""The pages of the layers with a sliding window, which are kept only while a window covers them.

A *page* is one of `PagedKVCache`, which lasts as long as its text. A *window page* has the same positions for the
sliding-window layers. It comes from a pool of its own, and is *attached* to its page. So slots that share a page share
its window page too, and a pass derives its block tables for these layers.

A slot *holds* the pages of its window, and of the positions that it can be rolled back by. A window page that no slot
holds is *idle*. It stays attached until the pool needs it, so that restoring a window which is in use copies nothing.

Invariants:

- A slot holds only pages of its own block table, so no more window pages are in use than pages.
- A held page has a window page. Window page 0 is attached to page 0, and takes the writes of padding.
- The first `_filled_tokens` entries of a window page are of the same tokens as those of its page.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.models import saved
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS, WINDOW_ROLLBACK_TOKENS, count_pages
from dspark.models.engines.on_torch import host_copies
from dspark.models.rollback import RollbackTracker, StateAdvance
from dspark.models.saved import Saved
from dspark.models.segments import Segment


class WindowPages:
    """The window pages in `networks`, for a `window` of that many tokens and a cache of `page_count` pages.

    `pages_by_slot` is the cache's own list of each slot's pages, which this class only reads.
    """

    def __init__(
        self, networks: Sequence[Tensor], window: int, pages_by_slot: Sequence[list[int]], page_count: int
    ) -> None:
        self.tracker = RollbackTracker(len(pages_by_slot), WINDOW_ROLLBACK_TOKENS, window)
        self._networks = networks
        self._window = window
        self._pages_by_slot = pages_by_slot
        self._held_by_slot: list[list[int]] = [[] for _ in pages_by_slot]
        self._overfull_slots: list[int] = []
        """The slots that still hold all that their long segment in the last pass attended to."""
        # These three are indexed by page.
        self._window_pages = [0] * (1 + page_count)
        self._holder_counts = [0] * (1 + page_count)
        self._filled_tokens = [0] * (1 + page_count)
        self._idle_pages: dict[int, None] = {}
        """The ordered set of pages whose window pages are idle, oldest first."""
        self._free_window_pages = list(range(networks[0].shape[1] - 1, 0, -1))
        self._table = MirroredTable(1 + page_count, 1, networks[0].device, torch.int32)
        self._changed_pages: list[int] = []

    @property
    def held_page_count(self) -> int:
        return int(self._networks[0].shape[1]) - 1 - len(self._free_window_pages) - len(self._idle_pages)

    def translate(self, block_tables: Tensor) -> Tensor:
        """Return the block tables of the sliding-window layers. A CUDA graph can capture this call."""
        return self._table.on_device.index_select(0, block_tables.flatten()).view_as(block_tables)

    def upload(self) -> None:
        """Bring what `translate` reads up to date."""
        if not self._changed_pages:
            return
        self._table.edit()[self._changed_pages, 0] = [self._window_pages[page] for page in self._changed_pages]
        self._table.upload(max(self._changed_pages) + 1, min(self._changed_pages))
        self._changed_pages.clear()

    def plan(self, segments: Sequence[Segment]) -> list[StateAdvance]:
        """Make room for a pass, and return how it moves the windows. Raises ValueError if one that it needs is gone."""
        self._release_last_pass()
        return self.tracker.plan(segments)

    def advance(self, segments: Sequence[Segment], advances: Sequence[StateAdvance]) -> None:
        """Move the windows as planned, once the segments have pages of their own. Raises MemoryError."""
        for segment, (_, first_start) in zip(segments, advances, strict=True):
            slot = segment.slot
            end = segment.start + len(segment.tokens)
            self._hold(slot, self._list_pages(slot, min(segment.start, first_start), end))
            self.tracker.reset(slot, first_start, end)
            if segment.start < first_start:
                self._overfull_slots.append(slot)
            pages = self._pages_by_slot[slot]
            for index in range(segment.start // PAGE_TOKENS, count_pages(end)):
                self._filled_tokens[pages[index]] = min(end - index * PAGE_TOKENS, PAGE_TOKENS)

    def truncate(self, slot: int, keep: int) -> None:
        """Shorten the slot to `keep` positions. It loses its window if that ends too far beyond them."""
        self.tracker.truncate(slot, keep)
        self._hold_for_starts(slot)

    def share(self, source: int, slot: int, position: int) -> None:
        """Let the slot, which has the pages of `source` up to `position`, hold its window there if `source` does."""
        if position in self.tracker.starts(source):
            self.tracker.record_restore(slot, position)
            self._hold_for_starts(slot)

    def copy_page(self, slot: int, shared_page: int, own_page: int) -> None:
        """Follow the slot from a shared page to its own copy of it."""
        held_pages = self._held_by_slot[slot]
        if shared_page not in held_pages:
            return
        source = self._window_pages[shared_page]
        filled_tokens = self._filled_tokens[shared_page]
        self._hold(slot, [own_page if page == shared_page else page for page in held_pages])
        for network in self._networks:
            network[:, self._window_pages[own_page]] = network[:, source]
        self._filled_tokens[own_page] = filled_tokens

    def detach(self, page: int) -> None:
        """Free the window page of a page that no slot holds, if it has one."""
        if self._window_pages[page]:
            del self._idle_pages[page]
            self._free_window_pages.append(self._window_pages[page])
            self._window_pages[page] = 0
            self._filled_tokens[page] = 0

    def save(self, slot: int, position: int) -> Saved:
        """Copy the window that ends at `position` to host memory. Raises ValueError if the slot does not hold it."""
        self.tracker.state_position(slot, position)
        pages = self._list_pages(slot, position, position)
        parts = [
            part
            for page, token_count in zip(pages, self._count_tokens_by_page(position), strict=True)
            for part in self._view_entries(self._window_pages[page], token_count)
        ]
        return [saved.encode_header(position, self._window), host_copies.copy_to_host(parts)]

    def restore(self, copy: Saved, slot: int, slot_tokens: int) -> None:
        """Load a window into a slot that has the other layers' entries of the same text, for `slot_tokens` positions.

        A first window may be longer than that, since it serves every earlier position too.
        """
        saved_end, window = saved.decode_header(copy, 2)
        if window != self._window or not 0 < saved_end <= max(slot_tokens, window):
            raise ValueError(f"a window of {window} up to position {saved_end} was saved, which this slot cannot use")
        shapes = [
            part.shape for count in self._count_tokens_by_page(saved_end) for part in self._view_entries(0, count)
        ]
        parts = host_copies.view_as_tensors(copy[1], shapes, self._networks[0].dtype)
        position = min(saved_end, slot_tokens)
        pages = self._list_pages(slot, position, position)
        self._release_last_pass()
        self.tracker.reset(slot)  # a copy may fail
        self._hold(slot, pages)
        for index, (page, token_count) in enumerate(zip(pages, self._count_tokens_by_page(position), strict=True)):
            if self._filled_tokens[page] < token_count:
                for kind, entries in enumerate(self._view_entries(self._window_pages[page], token_count)):
                    entries.copy_(parts[index * len(self._networks) + kind][:, :, :, :token_count])
                self._filled_tokens[page] = token_count
        self.tracker.record_restore(slot, position)

    def _find_first_index(self, position: int) -> int:
        """Return where in a block table the window begins that ends at `position`."""
        return max(position - self._window, 0) // PAGE_TOKENS

    def _list_pages(self, slot: int, first_start: int, end: int) -> list[int]:
        """Return the pages that the tokens from `first_start` to `end` attend to."""
        return self._pages_by_slot[slot][self._find_first_index(first_start) : count_pages(end)]

    def _count_tokens_by_page(self, position: int) -> list[int]:
        """Count the entries before `position` in each page of the window that ends there."""
        page_starts = range(self._find_first_index(position) * PAGE_TOKENS, position, PAGE_TOKENS)
        return [min(position - page_start, PAGE_TOKENS) for page_start in page_starts]

    def _view_entries(self, window_page: int, token_count: int) -> list[Tensor]:
        return [network[:, window_page, :, :, :token_count] for network in self._networks]

    def _release_last_pass(self) -> None:
        """Release what only the last pass attended to. It must have been launched, since its pages may be reused."""
        while self._overfull_slots:
            self._hold_for_starts(self._overfull_slots.pop())

    def _hold_for_starts(self, slot: int) -> None:
        starts = self.tracker.starts(slot)
        self._hold(slot, self._list_pages(slot, starts[0], starts[-1]))

    def _hold(self, slot: int, pages: list[int]) -> None:
        """Let the slot hold exactly these pages. If the pool lacks room, it loses its window, with a MemoryError."""
        if pages == self._held_by_slot[slot]:
            return
        for page in self._held_by_slot[slot]:
            self._holder_counts[page] -= 1
            if not self._holder_counts[page]:
                self._idle_pages[page] = None
        self._held_by_slot[slot] = []
        unheld_pages = [page for page in pages if not self._holder_counts[page]]
        if len(unheld_pages) > len(self._free_window_pages) + len(self._idle_pages):
            self.tracker.reset(slot)
            raise MemoryError("the KV cache has no free page for a sliding window")
        self._held_by_slot[slot] = pages
        for page in pages:
            self._holder_counts[page] += 1
            self._idle_pages.pop(page, None)
        for page in unheld_pages:
            if not self._window_pages[page]:
                self._attach(page)

    def _attach(self, page: int) -> None:
        if not self._free_window_pages:
            self.detach(next(iter(self._idle_pages)))
        self._window_pages[page] = self._free_window_pages.pop()
        self._changed_pages.append(page)

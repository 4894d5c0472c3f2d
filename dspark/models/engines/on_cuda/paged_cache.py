"""The paged KV cache, in which all requests share one pool of pages, as in vLLM.

A *slot* is one request's part of the cache. Its *block table* lists its pages, in the order of their positions. A page
holds `PAGE_TOKENS` positions for every layer of the target and of a local drafter, so a prefix hit serves both.
The target's layers with a sliding window are the exception: `paged_windows` keeps their entries.

Invariants:

- Slots with a common prefix share its pages. `reserve` copies a shared page before a slot may write to it.
- Page 0 belongs to no request. It takes the writes of the tokens that pad a batch, which have `padding_slot`.
- Entries that a slot has not written are undefined, and may be NaN.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models import saved
from dspark.models.engines.on_cuda.attention_plan import SCRATCH_BYTES
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_cuda.paged_windows import WindowPages
from dspark.models.engines.on_cuda.sizes import LOOKAHEAD_TOKENS, PAGE_TOKENS, count_pages, count_window_pages
from dspark.models.engines.on_torch import host_copies
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache
from dspark.models.saved import Saved
from dspark.models.segments import Segment


class KvShape(NamedTuple):
    """The sizes of the keys and values of a network's layers that have one kind of heads."""

    layers: int
    kv_heads: int
    head_dim: int
    window: int = 0
    """The sliding window, if these layers keep only its pages. A cache has one such window at most."""


class PagedKVCache:
    """The pages of `slots` sequences of up to `length` positions, and of `pool_tokens` positions in all.

    `networks` has a tensor [layers, pages, keys and values, kv_heads, PAGE_TOKENS, head_dim] for each of the `shapes`.
    The target's come first, and a drafter's last. `recurrent` has the states of the target's recurrent layers.

    `windows` manages the tensors of the shapes with a window. They have pages for each slot's window, and for passes
    with `max_prefill_tokens` of prompts. Without that bound, they have as many pages as the other tensors.
    """

    @torch.inference_mode(False)
    def __init__(
        self,
        shapes: Sequence[KvShape],
        slots: int,
        length: int,
        pool_tokens: int | None,
        device: torch.device,
        dtype: torch.dtype,
        recurrent: RecurrentCache | None = None,
        max_prefill_tokens: int | None = None,
    ) -> None:
        self.recurrent = recurrent
        self.length = length
        self.padding_slot = slots
        self.device = device
        pages_per_slot = count_pages(length + LOOKAHEAD_TOKENS)
        page_count = slots * pages_per_slot
        if pool_tokens is not None:  # each slot also has a partial page, and the pages for its drafts
            page_count = min(page_count, count_pages(pool_tokens) + slots * (1 + count_pages(LOOKAHEAD_TOKENS)))
        window = max(shape.window for shape in shapes) if shapes else 0
        window_page_count = page_count
        if max_prefill_tokens is not None:
            window_page_count = min(page_count, count_window_pages(window, slots, max_prefill_tokens))
        self.networks: list[Tensor] = []
        self._full_networks: list[Tensor] = []
        """The networks that keep every position."""
        window_networks: list[Tensor] = []
        for shape in shapes:
            pages = 1 + (window_page_count if shape.window else page_count)
            sizes = shape.layers, pages, 2, shape.kv_heads, PAGE_TOKENS, shape.head_dim
            self.networks.append(torch.empty(sizes, device=device, dtype=dtype))
            (window_networks if shape.window else self._full_networks).append(self.networks[-1])
        self.attention_scratch = torch.empty(SCRATCH_BYTES // 4, dtype=torch.float32, device=device)
        self._tables = MirroredTable(slots + 1, pages_per_slot, device, torch.int32)
        self.block_tables = self._tables.on_device
        self._pages_by_slot: list[list[int]] = [[] for _ in range(slots)]
        self._reference_counts = [0] * (1 + page_count)
        self._free_pages = list(range(page_count, 0, -1))
        self._changed_slots: set[int] = set()
        self._lengths = [0] * slots
        """The number of positions that each slot has got from passes, other slots or the host."""
        self.windows = WindowPages(window_networks, window, self._pages_by_slot, page_count) if window else None

    @property
    def used_page_count(self) -> int:
        return len(self._reference_counts) - 1 - len(self._free_pages)

    def reserve_pass(self, segments: Sequence[Segment]) -> None:
        """Reserve what a pass of the target writes, and move its windows on. Raises MemoryError."""
        advances = self.windows.plan(segments) if self.windows else ()
        for segment in segments:
            end = segment.start + len(segment.tokens)
            self.reserve(segment.slot, segment.start, end)
            self._lengths[segment.slot] = end
        if self.windows:
            self.windows.advance(segments, advances)

    def reserve(self, slot: int, start: int, end: int) -> None:
        """Give the slot pages of its own for the positions [start, end). Raises MemoryError if the pool has none."""
        pages = self._pages_by_slot[slot]
        for index in range(min(start // PAGE_TOKENS, len(pages)), -(-end // PAGE_TOKENS)):
            if index == len(pages):
                pages.append(self._take_page())
                self._changed_slots.add(slot)
            elif self._reference_counts[pages[index]] > 1:
                self._copy_page(slot, index)

    def upload_block_tables(self) -> None:
        """Bring `block_tables` up to date. Call this between `reserve` and a pass."""
        if self.windows:
            self.windows.upload()
        if not self._changed_slots:
            return
        tables = self._tables.edit()
        for slot in self._changed_slots:
            pages = self._pages_by_slot[slot]
            tables[slot, : len(pages)] = pages
            tables[slot, len(pages) :] = 0
        self._tables.upload(max(self._changed_slots) + 1, min(self._changed_slots))
        self._changed_slots.clear()

    def free(self, slot: int, keep: int = 0) -> None:
        """Give up the slot's pages after its first `keep` positions, and its state or window if that is beyond them."""
        if self.recurrent:
            self.recurrent.forget(slot, keep)
        if self.windows:
            self.windows.truncate(slot, keep)
        self._lengths[slot] = min(self._lengths[slot], keep)
        pages = self._pages_by_slot[slot]
        while len(pages) > count_pages(keep):
            page = pages.pop()
            self._reference_counts[page] -= 1
            if not self._reference_counts[page]:
                self._free_pages.append(page)
                if self.windows:
                    self.windows.detach(page)
        self._changed_slots.add(slot)

    def share(self, source: int, slot: int, count: int, start: int = 0) -> None:
        """Let `slot` point to the pages of the positions [start, count) of `source`, and to its window there."""
        saved.check_range(start, count, self.length)
        shared_pages = self._list_pages(source, start, count)
        for page in shared_pages:
            self._reference_counts[page] += 1
        self.free(slot, start)
        self.reserve(slot, start, start)
        self._pages_by_slot[slot] += shared_pages
        self._lengths[slot] = count
        if self.windows and not start:  # otherwise the window may begin in pages that are not shared
            self.windows.share(source, slot, count)

    def saved_bytes(self, count: int) -> int:
        return count * sum(network[:, 0, :, :, 0].nbytes for network in self._full_networks)

    def save(self, slot: int, count: int, start: int = 0) -> Saved:
        """Copy the positions [start, count) of a slot to host memory. Stale entries of the last page stay behind."""
        saved.check_range(start, count, self.length)
        pages = self._index_pages(slot, start, count)
        parts = [network[:, pages].movedim(4, 2).flatten(1, 2)[:, : count - start] for network in self._full_networks]
        return [saved.encode_header(start, count), host_copies.copy_to_host(parts) if parts else saved.allocate(0)]

    def restore(self, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        """Load the positions [start, count) of a slot from `copy`, which `save` returned."""
        saved_start, saved_end = saved.decode_header(copy, 2)
        saved.check_range(start, count, self.length)
        saved.check_saved_range(saved_start, saved_end, start, count)
        networks = self._full_networks
        shapes = [(len(network), saved_end - start, 2, network.shape[3], network.shape[5]) for network in networks]
        parts = host_copies.view_as_tensors(copy[1], shapes, self.networks[0].dtype)
        self.free(slot, start)
        self.reserve(slot, start, count)
        pages = self._index_pages(slot, start, count)
        padding_tokens = -(count - start) % PAGE_TOKENS
        for network, part in zip(networks, parts, strict=True):
            by_position = F.pad(part[:, : count - start].to(self.device), (0, 0, 0, 0, 0, 0, 0, padding_tokens))
            network[:, pages] = torch.unflatten(by_position, 1, (len(pages), PAGE_TOKENS)).movedim(2, 4)
        self._lengths[slot] = count

    def save_state(self, slot: int, position: int) -> Saved:
        """Copy the slot's recurrent state or sliding window at `position` to host memory."""
        states = self.recurrent or self.windows
        assert states is not None
        return states.save(slot, position)

    def restore_state(self, copy: Saved, slot: int) -> None:
        """Load what `save_state` returned. The slot must have its other KV entries already."""
        if self.windows:
            self.windows.restore(copy, slot, self._lengths[slot])
        else:
            assert self.recurrent is not None
            self.recurrent.restore(copy, slot)

    def _list_pages(self, slot: int, start: int, end: int) -> list[int]:
        """Return the pages of these positions. Raises ValueError if the slot does not hold them."""
        pages = self._pages_by_slot[slot]
        if count_pages(end) > len(pages):
            raise ValueError(f"the slot {slot} holds no KV entries up to position {end}")
        return pages[start // PAGE_TOKENS : count_pages(end)]

    def _index_pages(self, slot: int, start: int, end: int) -> Tensor:
        return torch.tensor(self._list_pages(slot, start, end), dtype=torch.int64, device=self.device)

    def _take_page(self) -> int:
        if not self._free_pages:
            raise MemoryError("the KV cache has no free page")
        page = self._free_pages.pop()
        self._reference_counts[page] = 1
        return page

    def _copy_page(self, slot: int, index: int) -> None:
        """Replace a shared page in the slot's block table with a copy."""
        shared_page = self._pages_by_slot[slot][index]
        page = self._pages_by_slot[slot][index] = self._take_page()
        self._changed_slots.add(slot)
        for network in self._full_networks:
            network[:, page] = network[:, shared_page]
        self._reference_counts[shared_page] -= 1
        if self.windows:
            self.windows.copy_page(slot, shared_page, page)

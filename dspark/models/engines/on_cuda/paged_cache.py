"""The paged KV cache, in which all requests share one pool of pages, as in vLLM.

A *slot* is one request's part of the cache. Its *block table* lists its pages, in the order of their positions. A page
holds `PAGE_TOKENS` positions for every layer of the target and of a local drafter, so a prefix hit serves both.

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
from dspark.models.engines.on_cuda.sizes import LOOKAHEAD_TOKENS, PAGE_TOKENS
from dspark.models.engines.on_torch import host_copies
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache
from dspark.models.saved import Saved


class KvShape(NamedTuple):
    """The sizes of the keys and values of a network's layers that have one kind of heads."""

    layers: int
    kv_heads: int
    head_dim: int


def count_pages(tokens: int) -> int:
    return -(-tokens // PAGE_TOKENS)


class PagedKVCache:
    """The pages of `slots` sequences of up to `length` positions, and of `pool_tokens` positions in all.

    `networks` has a tensor [layers, pages, keys and values, kv_heads, PAGE_TOKENS, head_dim] for each of the `shapes`.
    The target's come first, and a drafter's last. `recurrent` has the states of the target's recurrent layers.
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
    ) -> None:
        self.recurrent = recurrent
        self.length = length
        self.padding_slot = slots
        self.device = device
        pages_per_slot = count_pages(length + LOOKAHEAD_TOKENS)
        page_count = slots * pages_per_slot
        if pool_tokens is not None:  # each slot also has a partial page, and the pages for its drafts
            page_count = min(page_count, count_pages(pool_tokens) + slots * (1 + count_pages(LOOKAHEAD_TOKENS)))
        self.networks = [
            torch.empty(layers, 1 + page_count, 2, kv_heads, PAGE_TOKENS, head_dim, device=device, dtype=dtype)
            for layers, kv_heads, head_dim in shapes
        ]
        self.attention_scratch = torch.empty(SCRATCH_BYTES // 4, dtype=torch.float32, device=device)
        self._tables = MirroredTable(slots + 1, pages_per_slot, device, torch.int32)
        self.block_tables = self._tables.on_device
        self._pages_by_slot: list[list[int]] = [[] for _ in range(slots)]
        self._reference_counts = [0] * (1 + page_count)
        self._free_pages = list(range(page_count, 0, -1))
        self._changed_slots: set[int] = set()

    @property
    def used_page_count(self) -> int:
        return len(self._reference_counts) - 1 - len(self._free_pages)

    def reserve(self, slot: int, start: int, end: int) -> None:
        """Give the slot pages of its own for the positions [start, end). Raises MemoryError if the pool has none."""
        pages = self._pages_by_slot[slot]
        for index in range(min(start // PAGE_TOKENS, len(pages)), -(-end // PAGE_TOKENS)):
            if index == len(pages):
                pages.append(self._take_page())
            elif self._reference_counts[pages[index]] > 1:
                pages[index] = self._copy_page(pages[index])
            else:
                continue
            self._changed_slots.add(slot)

    def upload_block_tables(self) -> None:
        """Bring `block_tables` up to date. Call this between `reserve` and a pass."""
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
        """Give up the slot's pages after its first `keep` positions, and its recurrent state if that is beyond them."""
        if self.recurrent:
            self.recurrent.forget(slot, keep)
        pages = self._pages_by_slot[slot]
        while len(pages) > count_pages(keep):
            page = pages.pop()
            self._reference_counts[page] -= 1
            if not self._reference_counts[page]:
                self._free_pages.append(page)
        self._changed_slots.add(slot)

    def share(self, source: int, slot: int, count: int, start: int = 0) -> None:
        """Let `slot` point to the pages of the positions [start, count) of the slot `source`."""
        saved.check_range(start, count, self.length)
        shared_pages = self._list_pages(source, start, count)
        for page in shared_pages:
            self._reference_counts[page] += 1
        self.free(slot, start)
        self.reserve(slot, start, start)
        self._pages_by_slot[slot] += shared_pages

    def saved_bytes(self, count: int) -> int:
        return count * sum(network[:, 0, :, :, 0].nbytes for network in self.networks)

    def save(self, slot: int, count: int, start: int = 0) -> Saved:
        """Copy the positions [start, count) of a slot to host memory. Stale entries of the last page stay behind."""
        saved.check_range(start, count, self.length)
        pages = self._index_pages(slot, start, count)
        by_position = [network[:, pages].movedim(4, 2).flatten(1, 2)[:, : count - start] for network in self.networks]
        return [saved.encode_header(start, count), host_copies.copy_to_host(by_position)]

    def restore(self, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        """Load the positions [start, count) of a slot from `copy`, which `save` returned."""
        saved_start, saved_end = saved.decode_header(copy, 2)
        saved.check_range(start, count, self.length)
        saved.check_saved_range(saved_start, saved_end, start, count)
        shapes = [(len(network), saved_end - start, 2, network.shape[3], network.shape[5]) for network in self.networks]
        parts = host_copies.view_as_tensors(copy[1], shapes, self.networks[0].dtype)
        self.free(slot, start)
        self.reserve(slot, start, count)
        pages = self._index_pages(slot, start, count)
        padding_tokens = -(count - start) % PAGE_TOKENS
        for network, part in zip(self.networks, parts, strict=True):
            by_position = F.pad(part[:, : count - start].to(self.device), (0, 0, 0, 0, 0, 0, 0, padding_tokens))
            network[:, pages] = torch.unflatten(by_position, 1, (len(pages), PAGE_TOKENS)).movedim(2, 4)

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

    def _copy_page(self, shared_page: int) -> int:
        page = self._take_page()
        for network in self.networks:
            network[:, page] = network[:, shared_page]
        self._reference_counts[shared_page] -= 1
        return page

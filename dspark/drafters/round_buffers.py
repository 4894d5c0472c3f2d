"""The memory of a round on a device, allocated once, so that graphs can read and write it."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

MAX_REQUESTS = 32
"""The maximum batch size of one pass. A larger batch is split, since the products are compute-bound by then."""
SHORTEST_SPAN = 1024


def doublings(first: int, last: int) -> list[int]:
    """Return the static sizes to which a size is rounded up: `first`, its doublings, and finally `last`."""
    return [*(first << n for n in range(last.bit_length()) if first << n < last), last]


def rounded_up(size: int, sizes: list[int]) -> int:
    return next(static for static in sizes if static >= size)


class RoundBuffers:
    """What the host sends, and what a drafter and its sampler hand to each other for each position of the chains.

    The host writes int64 words straight into pinned memory: a record for each request, whose first part is the
    sampler's and whose `request_words` are the drafter's, and up to `rows` context rows. A batch takes the last records
    and the first rows, which follow them, so that one copy carries all that is in use.

    `position` is the index within the chains, from 0, and `previous` is each request's last token. `logits` and
    `confidence_logits` are as in a `DraftOutput`, with +inf for no estimate.
    `forced_tokens` is the token that is drafted whatever the
    logits say, or -1.
    """

    def __init__(
        self,
        device: torch.device,
        slots: int,
        depth: int,
        vocab_size: int,
        request_words: int,
        rows: int = 0,
        row_words: int = 0,
    ) -> None:
        self.device = device
        self.depth = depth
        self.batches = doublings(1, min(slots, MAX_REQUESTS))
        max_batch = self.batches[-1]
        self._sampler_words = 2 + depth  # the sampler's temperature, entries and words
        self._record_words = self._sampler_words + request_words
        self._row_words = row_words
        self._rows_offset = max_batch * self._record_words
        self._pinned = torch.zeros(self._rows_offset + rows * row_words, dtype=torch.int64, pin_memory=True)
        self._host = self._pinned.numpy()
        self._on_device = torch.zeros_like(self._pinned, device=device)
        self.host_rows = self._host[self._rows_offset :].reshape(rows, row_words)
        self.rows = self._on_device[self._rows_offset :].view(rows, row_words)
        self.position = torch.zeros(1, dtype=torch.int64, device=device)
        self.previous = torch.zeros(max_batch, dtype=torch.int64, device=device)
        self.forced_tokens = torch.full((max_batch,), -1, device=device)
        self.confidence_logits = torch.full((max_batch,), torch.inf, device=device)
        self.logits = torch.zeros(max_batch, vocab_size, device=device)

    def host_records(self, batch: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """The sampler's and the drafter's part of each request's record."""
        records = self._host[self._span(batch, 0)].reshape(batch, -1)
        return records[:, : self._sampler_words], records[:, self._sampler_words :]

    def records(self, batch: int) -> tuple[Tensor, Tensor]:
        """`host_records` on the device."""
        records = self._on_device[self._span(batch, 0)].view(batch, -1)
        return records[:, : self._sampler_words], records[:, self._sampler_words :]

    def sent(self, batch: int, rows: int) -> NDArray[np.int64]:
        """The words that `upload` carries."""
        return self._host[self._span(batch, rows)]

    def upload(self, batch: int, rows: int = 0) -> None:
        """Start the transfer to the device. The host must not write again before a `wait` or a download."""
        span = self._span(batch, rows)
        self._on_device[span].copy_(self._pinned[span], non_blocking=True)

    def wait(self) -> None:
        torch.cuda.current_stream(self.device).synchronize()

    def _span(self, batch: int, rows: int) -> slice:
        return slice(self._rows_offset - batch * self._record_words, self._rows_offset + rows * self._row_words)

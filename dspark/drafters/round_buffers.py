"""The memory of a round on a device, allocated once, so that graphs can read and write it."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

MOST_REQUESTS = 32
"""Of one pass. A larger batch takes several: with so many rows the products no longer wait for the weights."""
SHORTEST_SPAN = 1024


def doublings(first: int, last: int) -> list[int]:
    """The static sizes up to `last`: a size is rounded up to the next of them."""
    return [*(first << n for n in range(last.bit_length()) if first << n < last), last]


def rounded_up(size: int, sizes: list[int]) -> int:
    return next(static for static in sizes if static >= size)


class RoundBuffers:
    """What the host sends, and what a drafter and its sampler hand to each other for each position of the chains.

    The host writes int64 words straight into pinned memory: a record for each request, whose first part is the
    sampler's and whose `request_words` are the drafter's, and up to `rows` context rows. A batch takes the last records
    and the first rows, which follow them, so that one copy carries all that is in use.

    position: of the chains, from 0. previous: each request's last token. logits, beliefs: as in an `Outlook`, with
    +inf for no opinion. outright: the token that is drafted whatever the logits say, or -1.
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
        self.batches = doublings(1, min(slots, MOST_REQUESTS))
        most = self.batches[-1]
        self._own = 2 + depth  # the sampler's temperature, entries and words
        self._record = self._own + request_words
        self._row_words = row_words
        self._border = most * self._record
        self._pinned = torch.zeros(self._border + rows * row_words, dtype=torch.int64, pin_memory=True)
        self._host, self._arrived = self._pinned.numpy(), torch.zeros_like(self._pinned, device=device)
        self.host_rows = self._host[self._border :].reshape(rows, row_words)
        self.rows = self._arrived[self._border :].view(rows, row_words)
        self.position = torch.zeros(1, dtype=torch.int64, device=device)
        self.previous = torch.zeros(most, dtype=torch.int64, device=device)
        self.outright = torch.full((most,), -1, device=device)
        self.beliefs = torch.full((most,), torch.inf, device=device)
        self.logits = torch.zeros(most, vocab_size, device=device)

    def host_records(self, batch: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """The sampler's and the drafter's part of each request's record."""
        records = self._host[self._span(batch, 0)].reshape(batch, -1)
        return records[:, : self._own], records[:, self._own :]

    def records(self, batch: int) -> tuple[Tensor, Tensor]:
        """`host_records` on the device."""
        records = self._arrived[self._span(batch, 0)].view(batch, -1)
        return records[:, : self._own], records[:, self._own :]

    def sent(self, batch: int, rows: int) -> NDArray[np.int64]:
        """The words that `upload` carries."""
        return self._host[self._span(batch, rows)]

    def upload(self, batch: int, rows: int = 0) -> None:
        """The host must not write again before a `wait`, or a download."""
        span = self._span(batch, rows)
        self._arrived[span].copy_(self._pinned[span], non_blocking=True)

    def wait(self) -> None:
        torch.cuda.current_stream(self.device).synchronize()

    def _span(self, batch: int, rows: int) -> slice:
        return slice(self._border - batch * self._record, self._border + rows * self._row_words)

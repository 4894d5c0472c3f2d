"""The static GPU buffers of a drafting round. They are allocated once, so that CUDA graphs can read and write them.

A CUDA graph needs static shapes, so batch sizes and context lengths are rounded up to buckets. A *word* is an int64 in
the buffer that the host uploads once for each round.
"""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

MAX_REQUESTS = 32
"""The maximum batch size of one pass. A larger batch is split, since the matmuls are compute-bound by then."""
SHORTEST_SPAN = 1024
"""The smallest context-length bucket, in tokens."""


def bucket_sizes(first: int, last: int) -> list[int]:
    """Return the static sizes to which a size is rounded up: `first`, its doublings, and finally `last`."""
    return [*(first << n for n in range(last.bit_length()) if first << n < last), last]


def rounded_up(size: int, sizes: list[int]) -> int:
    """Return the smallest of the ascending bucket `sizes` that holds `size`."""
    return next(bucket for bucket in sizes if bucket >= size)


class RoundBuffers:
    """The inputs that the host uploads, and the tensors that a drafter and its sampler exchange at each draft position.

    The host writes int64 words straight into pinned memory. Each request has a *record*, with the sampler's inputs and
    then `request_words` for the drafter. After the records come up to `rows` *context rows*, one for each newly
    committed token. A batch uses the last records and the first rows, so that one contiguous copy uploads them all.

    `position` is the index of the current draft, and `previous` is each request's last token. The drafter writes
    `logits`, and `confidence_logits`, which are the log-odds of acceptance or +inf for no estimate. `forced_tokens` has
    the token that a request drafts regardless of its logits, or -1.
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
        self.batches = bucket_sizes(1, min(slots, MAX_REQUESTS))
        max_batch = self.batches[-1]
        self._sampler_words = 2 + depth  # the temperature, the top-k, and a random number for each draft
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
        """Return the sampler's and the drafter's part of the batch's records, in pinned memory."""
        records = self._host[self._upload_range(batch, 0)].reshape(batch, -1)
        return records[:, : self._sampler_words], records[:, self._sampler_words :]

    def records(self, batch: int) -> tuple[Tensor, Tensor]:
        """Return the device's copy of `host_records`."""
        records = self._on_device[self._upload_range(batch, 0)].view(batch, -1)
        return records[:, : self._sampler_words], records[:, self._sampler_words :]

    def sent(self, batch: int, rows: int) -> NDArray[np.int64]:
        """Return the part of the host buffer that `upload` copies."""
        return self._host[self._upload_range(batch, rows)]

    def upload(self, batch: int, rows: int = 0) -> None:
        """Start the transfer to the device. The host must not write again before a `wait` or a download."""
        word_range = self._upload_range(batch, rows)
        self._on_device[word_range].copy_(self._pinned[word_range], non_blocking=True)

    def wait(self) -> None:
        """Block until the GPU has finished its queued work, including the upload."""
        torch.cuda.current_stream(self.device).synchronize()

    def _upload_range(self, batch: int, rows: int) -> slice:
        return slice(self._rows_offset - batch * self._record_words, self._rows_offset + rows * self._row_words)

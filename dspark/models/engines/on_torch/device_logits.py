"""Keeps a pass's logits on the GPU, and transfers only the parts that sampling needs.

A greedy request fetches only the id of the largest logit. With a logit bias, penalties, banned tokens or a grammar it
fetches the 64 largest logits, and with logprobs also the softmax's denominator. If these do not decide the token, as
when the grammar allows none of the 64, that position is fetched in full. So the token is always what all logits would
give. `segments.DeviceLogits` describes the methods.
"""

from collections.abc import Sequence
from typing import cast

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.models.segments import DeviceLogits, ForwardResult, Logits, TopLogits


class TorchLogits(DeviceLogits):
    """The `DeviceLogits` of the torch engine.

    `argmax_ids` is each row's argmax, and `peaks` its logit. Top-k results and whole rows each have a pinned staging
    buffer. The pass's own cannot be used, because it holds the drafter's hidden states until the next pass.
    """

    def __init__(
        self, logits: Tensor, peaks: Logits, best: list[int], top_k_staging: DeviceStaging, row_staging: DeviceStaging
    ) -> None:
        self._logits = logits
        self._top_k_staging = top_k_staging
        self._row_staging = row_staging
        self.vocab = logits.shape[1]
        self.peaks = peaks
        self.argmax_ids = best
        self._fetched_rows: dict[int, tuple[Logits, int]] = {}  # each row's host array, and its index in that

    @torch.inference_mode()
    def ban(self, ids: np.ndarray, *, has_best: bool) -> None:
        self._logits.index_fill_(1, self._top_k_staging.upload(ids)[0], -torch.inf)
        if has_best:
            peaks, best = self._logits.max(-1)
            host_arrays = self._top_k_staging.download(peaks.float(), best)
            self.peaks, self.argmax_ids = host_arrays[0].copy(), host_arrays[1].tolist()

    @torch.inference_mode()
    def fetch_rows(self, rows: Sequence[int]) -> Logits:
        if missing_rows := [row for row in rows if row not in self._fetched_rows]:
            row_logits = self._logits[self._row_staging.upload(np.array(missing_rows))[0]].float()
            # The staging buffer holds the first rows that were asked for; later rows are rare, and get new memory.
            host_rows = row_logits.cpu().numpy() if self._fetched_rows else self._row_staging.download(row_logits)[0]
            self._fetched_rows.update((row, (host_rows, index)) for index, row in enumerate(missing_rows))
        if not rows:
            return np.empty((0, self.vocab), np.float32)
        locations = [self._fetched_rows[row] for row in rows]
        host_rows, first_index = locations[0]
        # Rows that are consecutive in one array need no copy.
        if all(array is host_rows and index == first_index + i for i, (array, index) in enumerate(locations)):
            return host_rows[first_index : first_index + len(rows)]
        return np.stack([array[index] for array, index in locations])

    @torch.inference_mode()
    def top_k(self, rows: Sequence[int], count: int) -> list[TopLogits]:
        row_logits = self._logits[self._top_k_staging.upload(np.array(rows))[0]].float()
        values, ids = row_logits.topk(min(count, self.vocab))
        softmax_denominators = row_logits.sub_(values[:, :1]).exp_().sum(-1)
        arrays = (array.copy() for array in self._top_k_staging.download(ids, values, softmax_denominators))
        return [TopLogits(*parts) for parts in zip(*arrays, strict=True)]

    @torch.inference_mode()
    def rank_tokens(self, rows: Sequence[int], tokens: Sequence[int]) -> list[tuple[float, int]]:
        row_indices, ids = self._top_k_staging.upload(np.array(rows), np.array(tokens))
        row_logits = self._logits[row_indices]
        token_logits = row_logits.gather(1, ids[:, None])
        device_counts = (row_logits > token_logits).sum(-1)
        values, larger_counts = self._top_k_staging.download(token_logits[:, 0].float(), device_counts)
        return list(zip(values.tolist(), larger_counts.tolist(), strict=True))


class PassDownload:
    """Fetches the results of a pass through `staging`, in one download. With `keeps_logits`, the logits stay behind."""

    def __init__(self, staging: DeviceStaging, *, keeps_logits: bool) -> None:
        self._staging = staging
        self._keeps_logits = keeps_logits
        self._top_k_staging, self._row_staging = (DeviceStaging(staging.device, grows=True) for _ in range(2))

    def __call__(
        self, logits: Tensor, taps: Tensor | None, token_count: int, finite: Tensor | None = None
    ) -> tuple[ForwardResult, bool]:
        """Return the result of a pass over `token_count` tokens, and the value of its flag `finite`, if it has one."""
        # If the logits stay on the device, only each row's maximum and argmax are downloaded.
        values, *argmaxes = logits.max(-1) if self._keeps_logits else (logits,)
        taps = logits.new_empty(token_count, 0, dtype=torch.bfloat16) if taps is None else taps
        finite_flags = () if finite is None else (finite,)
        host_values, host_taps, *extras = self._staging.download(values.float(), taps, *argmaxes, *finite_flags)
        is_finite = finite is None or bool(extras[-1])
        if not self._keeps_logits:
            return ForwardResult(host_values, host_taps), is_finite
        device_logits = TorchLogits(logits, host_values, extras[0].tolist(), self._top_k_staging, self._row_staging)
        return ForwardResult(cast(Logits, device_logits), host_taps), is_finite

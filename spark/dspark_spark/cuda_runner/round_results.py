"""Brings a round's drafts and verdicts to the host."""

import torch
from torch import Tensor


class RoundResults:
    """Pinned copies of the first `pass_ids` and `verdicts` of one round, and its times on the GPU."""

    def __init__(self, pass_ids: Tensor, verdicts: Tensor) -> None:
        self._pass_ids = pass_ids
        self._verdicts = verdicts
        self._host_ids = torch.zeros(pass_ids.shape, dtype=pass_ids.dtype, pin_memory=True)
        self._host_verdicts = torch.zeros(verdicts.shape, dtype=verdicts.dtype, pin_memory=True)
        self._token_count = 0
        self._verdict_count = 0
        self._begun, self._drafted, self._downloaded = (
            torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
            for _ in range(3)
        )

    def begin_download(self, token_count: int, verdict_count: int) -> None:
        """Begin to fetch the first tokens of the pass, with their drafts, and the first verdicts."""
        self._token_count = token_count
        self._verdict_count = verdict_count
        if token_count:
            self._host_ids[:token_count].copy_(self._pass_ids[:token_count], non_blocking=True)
        if verdict_count:
            self._host_verdicts[:verdict_count].copy_(self._verdicts[:verdict_count], non_blocking=True)
        self._downloaded.record()

    def end_download(self) -> tuple[list[int], list[list[int]]]:
        """Wait for what `begin_download` has asked for, and return it. The GPU may go on with later work."""
        self._downloaded.synchronize()
        return self._host_ids[: self._token_count].tolist(), self._host_verdicts[: self._verdict_count].tolist()

    def mark_begun(self) -> None:
        self._begun.record()

    def mark_drafted(self) -> None:
        self._drafted.record()

    def read_draft_s(self) -> float:
        """Return the GPU's time from `mark_begun` to `mark_drafted`. Call this after `end_download`."""
        return float(self._begun.elapsed_time(self._drafted)) / 1000

    def read_round_s(self) -> float:
        """Return the GPU's time from `mark_begun` to the end of the download. Call this after `end_download`."""
        return float(self._begun.elapsed_time(self._downloaded)) / 1000

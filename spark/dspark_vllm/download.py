"""What a step has computed, brought to the host. Starting does not wait for the device."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from dspark.models.engines.on_torch.staging import Staging, room
from dspark_vllm.requests import Computed

_NUMBERS = 5


class Download:
    """One step at a time. On a CPU nothing is copied, so a step must be finished before vLLM's next one.

    Each layer's taps travel as they lie. Joining them first would take as much device memory again.
    """

    def __init__(self, device: torch.device) -> None:
        self.copies = device.type != "cpu"
        self.under_way = False
        self._staging, self._rehearsed = Staging(device, grows=True), 0
        self._done = torch.cuda.Event() if self.copies else None  # type: ignore[no-untyped-call]
        self._parts: Sequence[Tensor] = ()
        self._slots: list[int] = []
        self._starts: list[int] = []

    def rehearse(self, taps: Sequence[Tensor], slots: int) -> None:
        """Take the memory that a step with these taps will take: on the device, only that for a conversion to bf16."""
        if self.copies and taps and len(taps[0]) > self._rehearsed and not self.under_way:
            self._rehearsed = rows = len(taps[0])
            sizes = [tap.nbytes for tap in [tap.bfloat16() for tap in taps]] + [8 * max(rows, slots)] * _NUMBERS
            self._staging = Staging(self._staging.device, down=room(*sizes), grows=True)

    def start(self, batch: Any, taps: Sequence[Tensor], sampled: Tensor, rejected: Tensor, anchors: Tensor) -> None:
        """batch: vLLM's `InputBatch`. anchors: the last sampled token of every slot."""
        self._slots = batch.idx_mapping_np.tolist()
        self._starts = batch.query_start_loc_np[: batch.num_reqs + 1].tolist()
        numbers = (sampled, rejected, batch.input_ids, batch.positions, anchors.view(-1))
        if self._done is None:
            self._parts = (*numbers, *taps)
        else:
            rows = self._starts[-1]  # CUDA graphs pad the tensors
            self._parts = self._staging.start_download(*numbers, *[tap[:rows].bfloat16() for tap in taps])
            self._done.record()
        self.under_way = True

    def finish(self) -> Computed:
        """Wait for the device. The result holds until the next `start`."""
        parts, self._parts, self.under_way = self._parts, (), False
        if self._done is not None:
            self._done.synchronize()
        sampled, rejected, tokens, positions, anchors = [part.tolist() for part in parts[:_NUMBERS]]
        taps = [tap.bfloat16().view(torch.uint16).numpy() for tap in parts[_NUMBERS:]]
        return Computed(self._slots, self._starts, sampled, rejected, tokens, positions, anchors, taps)

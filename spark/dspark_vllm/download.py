"""Copies the results of a vLLM step to the host, from where they are sent to dspark's draft workers.

The results are the sampled tokens and the taps. A *row* is one token of the batch. Starting a copy does not wait for
the device.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from dspark.models.engines.on_torch.staging import ALIGNMENT, DeviceStaging, aligned_bytes
from dspark_proto.limits import DEPTH_MAX
from dspark_vllm.requests import VllmStepResults

MAX_INITIAL_PINNED_BYTES = 16 << 20
"""The most memory that a discrete GPU pins at start-up if only the ends of prompts are copied. It can grow later."""


class StepDownload:
    """Copies one step's results from the device to the host.

    On a CPU nothing is copied, so a step must be finished before vLLM's next one. Each layer's taps are copied
    separately, because concatenating them first would take as much VRAM again.

    Only the last `draft_window` positions of a prompt bring taps, or all if it is None. With `adaptive`
    verification, only the device knows at which row each request begins, so those offsets are copied too.

    With `unified_memory`, host and GPU share their RAM, and vLLM takes all that is free at its start. So the dummy run
    pins enough for the largest step.
    """

    def __init__(
        self,
        device: torch.device,
        draft_window: int | None = None,
        *,
        adaptive: bool = False,
        unified_memory: bool = False,
    ) -> None:
        self.copies = device.type != "cpu"  # whether results are really copied
        self.is_pending = False  # true between `start` and `finish`
        self._draft_window = draft_window
        self._adaptive = adaptive
        self._unified_memory = unified_memory
        self._staging = DeviceStaging(device)
        self._pinned_bytes = 0
        self._dummy_run_tokens = 0
        self._done = torch.cuda.Event() if self.copies else None  # type: ignore[no-untyped-call]
        self._integer_tensors: Sequence[Tensor] = ()
        self._taps: Sequence[Tensor] = ()
        self._slots: list[int] = []
        self._starts: list[int] = []
        self._skipped: dict[int, int] = {}
        """The number of each slot's leading rows whose taps are not copied."""
        self._tap_row_ranges: list[tuple[int, int]] = []
        """The (start, end) ranges of the rows whose taps are copied."""

    def dummy_run(self, taps: Sequence[Tensor], slots: int) -> None:
        """Allocate what a step with these taps will need. On the device, that is only a conversion to bf16."""
        if self.copies and taps and len(taps[0]) > self._dummy_run_tokens and not self.is_pending:
            self._dummy_run_tokens = rows = len(taps[0])
            converted = [tap.bfloat16() for tap in taps]
            row_bytes = sum(tap.nbytes for tap in converted) // rows
            # `start` copies up to six tensors of integers, none of them wider than int64.
            integer_bytes = aligned_bytes(*[8 * max(rows, slots + 1)] * 6)
            if self._draft_window is None:
                self._reserve(integer_bytes + aligned_bytes(*[tap.nbytes for tap in converted]))
                return
            # A request needs the end of its prompt, or its drafts' rows. Each range of rows is aligned separately.
            tapped_rows = min(rows, slots * max(self._draft_window, DEPTH_MAX + 1))
            largest_bytes = integer_bytes + tapped_rows * row_bytes + (slots + 1) * len(taps) * ALIGNMENT
            self._reserve(largest_bytes if self._unified_memory else min(largest_bytes, MAX_INITIAL_PINNED_BYTES))

    def start(self, batch: Any, taps: Sequence[Tensor], sampled: Tensor, rejected: Tensor, anchors: Tensor) -> None:
        """Start copying the results for vLLM's `InputBatch`.

        `sampled` and `rejected` count each request's sampled tokens and rejected drafts.
        `anchors` holds the last sampled token of every slot.
        """
        self._slots = batch.idx_mapping_np.tolist()
        self._starts = batch.query_start_loc_np[: batch.num_reqs + 1].tolist()
        self._choose_rows(batch)
        integers = [sampled, rejected, batch.input_ids, batch.positions, anchors.view(-1)]
        if self._adaptive:
            integers.append(batch.query_start_loc[: batch.num_reqs + 1])
        parts: Sequence[Tensor] = integers + [
            tap[first:end].bfloat16() for first, end in self._tap_row_ranges for tap in taps
        ]
        if self._done is not None:
            self._reserve(aligned_bytes(*[part.nbytes for part in parts]))
            parts = self._staging.start_download(*parts)
            self._done.record()
        self._integer_tensors = parts[: len(integers)]
        self._taps = parts[len(integers) :]
        self.is_pending = True

    @property
    def pending_slots(self) -> Sequence[int]:
        """The slots of the step that is being copied, if there is one."""
        return self._slots if self.is_pending else ()

    def finish(self) -> VllmStepResults:
        """Wait for the device. The result holds until the next `start`."""
        integers = self._integer_tensors
        parts = self._taps
        self._integer_tensors = ()
        self._taps = ()
        self.is_pending = False
        if self._done is not None:
            self._done.synchronize()
        sampled, rejected, tokens, positions, anchors, *device_starts = [part.tolist() for part in integers]
        taps = [tap.view(torch.uint16).numpy() for tap in parts]
        layer_count = len(parts) // len(self._tap_row_ranges)
        pieces = [
            (first, taps[i * layer_count : (i + 1) * layer_count]) for i, (first, _) in enumerate(self._tap_row_ranges)
        ]
        starts = device_starts[0] if device_starts else self._starts
        return VllmStepResults(
            self._slots, starts, sampled, rejected, tokens, positions, anchors, self._skipped, pieces
        )

    def _choose_rows(self, batch: Any) -> None:
        """Select the tokens to copy: all except those before the draft context window and the CUDA graph padding."""
        starts = self._starts
        first_row = 0
        self._skipped = {}
        self._tap_row_ranges = []
        if self._draft_window is not None and batch.has_prefill:
            tokens_before_window = batch.prefill_len_np - batch.num_computed_prefill_tokens_np - self._draft_window
            for slot, start, end, unread_tokens in zip(
                self._slots, starts, starts[1:], tokens_before_window.tolist(), strict=False
            ):
                if unread_tokens > 0:
                    self._skipped[slot] = min(unread_tokens, end - start)
                    if first_row < start:
                        self._tap_row_ranges.append((first_row, start))
                    first_row = start + self._skipped[slot]
        self._tap_row_ranges.append((first_row, starts[-1]))

    def _reserve(self, size_bytes: int) -> None:
        """Grow the pinned buffer to `size_bytes` bytes, rounded up to a power of two as torch would do anyway."""
        if size_bytes > self._pinned_bytes:
            size_bytes = 1 << (size_bytes - 1).bit_length()
            self._staging = DeviceStaging(self._staging.device, down=size_bytes)
            self._pinned_bytes = size_bytes

"""Records the inputs and drafts of vLLM's own drafter, so that `dspark check --replay` can compare a worker with it.

The inputs are tokens and taps. A *round* is a step in which a request gets drafts after its anchor. `recording` defines
the file. The recorder waits for the device in every step, and does nothing once the file is full.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dspark.errors import UserError
from dspark.process.files.user_folders import expand_home
from dspark_vllm import recording
from dspark_vllm.download import StepDownload
from dspark_vllm.recording import LONGEST_TEXT, NO_ANCHOR, RecordingHeader
from dspark_vllm.requests import VllmStepResults, new_request

logger = logging.getLogger(__name__)

MAX_ROUNDS = 1000


@dataclass(slots=True)
class _RequestProgress:
    """A request that is being recorded: its `number` in the file, and the tokens that vLLM has `computed` for it."""

    number: int
    computed: int = 0


def recording_path(options: Mapping[str, Any] | None) -> Path:
    """Return the recording's path from `speculator_options`. Raises UserError."""
    if not options or list(options) != ["file"] or not isinstance(options["file"], str) or not options["file"]:
        raise UserError('dspark_record takes one option: give "speculator_options": {"file": "PATH"}')
    return expand_home(options["file"])


class Recorder:
    """Records vLLM's steps. `adaptive` is vLLM's adaptive verification. Raises UserError for an unusable path."""

    def __init__(self, path: Path, device: torch.device, *, adaptive: bool = False) -> None:
        try:
            self._writer: recording.RecordingWriter | None = recording.RecordingWriter(path)
        except OSError as error:
            raise UserError(f"speculator_options.file {path}: {error.strerror}: name a new file") from None
        self._path = path
        self._download = StepDownload(device, adaptive=adaptive)
        self._progress_by_slot: dict[int, _RequestProgress] = {}
        self._request_count = 0
        self._round_count = 0
        self._has_header = False
        logger.warning("recording to %s: it will hold users' prompts and answers, so guard and delete it", path)

    def add(self, slot: int, data: Any) -> None:
        """Start recording a request, if it is greedy and has no prefix cache hit, whose taps would be missing."""
        self._progress_by_slot.pop(slot, None)
        if self._writer is None or data.num_computed_tokens or data.prompt_len >= LONGEST_TEXT:
            return
        request = new_request(data, rows=False, draft_temperature=None)
        if request is not None and not request.temperature:  # sampled drafts cannot be compared
            self._progress_by_slot[slot] = _RequestProgress(self._request_count)
            self._request_count += 1

    def step(
        self,
        batch: Any,
        layers: Sequence[int],
        taps: Sequence[Tensor],
        *sampler_outputs: Tensor,
        depth: int | None,
        draft: Callable[[], Tensor],
    ) -> Tensor:
        """Run vLLM's drafter through `draft`, and record its first `depth` drafts.

        `sampler_outputs` are the tensors `sampled`, `rejected` and `anchors` of `StepDownload.start`.
        """
        if self._writer is None or self._progress_by_slot.keys().isdisjoint(batch.idx_mapping_np.tolist()):
            return draft()
        self._download.start(batch, taps, *sampler_outputs)
        step_results = self._download.finish()
        # Copy the taps first, because the drafter may overwrite them.
        tap_rows = np.concatenate(step_results.taps(0, step_results.starts[-1]), axis=1)
        drafts = draft()
        try:
            if not self._has_header:
                self._has_header = True
                self._writer.begin(RecordingHeader(list(layers), taps[0].shape[1]))
            if not self._write(self._writer, step_results, tap_rows, drafts[:, :depth].tolist()):
                self.close("it is full")
        except OSError as error:
            self.close(str(error.strerror))
        return drafts

    def close(self, why: str = "vLLM ends") -> None:
        writer = self._writer
        self._writer = None
        if writer is not None:
            logger.info("the recording %s ends with %d rounds: %s", self._path, self._round_count, why)
            with suppress(OSError):
                writer.close()

    def _write(
        self, writer: recording.RecordingWriter, step_results: VllmStepResults, taps: Any, drafts: list[list[int]]
    ) -> bool:
        """Write one step, and return whether the file has space for more."""
        for i, slot in enumerate(step_results.slots):
            if (request := self._progress_by_slot.get(slot)) is None:
                continue
            start = step_results.starts[i]
            end = step_results.starts[i + 1] - step_results.rejected[i]
            first_position = step_results.positions[start]
            has_sampled = step_results.sampled[i] > 0
            if first_position != request.computed or first_position + end - start > LONGEST_TEXT:
                del self._progress_by_slot[slot]
                continue
            anchor, request_drafts = (step_results.anchors[slot], drafts[i]) if has_sampled else (NO_ANCHOR, [])
            tokens = step_results.tokens[start:end]
            if not writer.add(request.number, first_position, tokens, taps[start:end], anchor, request_drafts):
                return False
            request.computed += end - start
            if request_drafts:
                self._round_count += 1
            if self._round_count == MAX_ROUNDS:
                return False
        return True

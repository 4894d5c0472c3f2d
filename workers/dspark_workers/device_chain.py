"""Samples the draft tokens of a batch on a GPU, as `chain` does on the CPU, without synchronizing between positions.

A round has three phases:

1. The host uploads one *record* per request: its temperature, its top-k, and a random number for each draft.
2. CUDA graphs run the *steps* of `device_step`: one for a block drafter, and one for two passes of a draft model.
3. The host downloads one *result* per request and position: the token, its confidence and its draft distribution.

A round runs the same passes whatever is sampled. Rejection sampling (the `ratio` mode) needs that, because late replies
are dropped, and a latency that depended on the drafts would bias the output. If the duration of a pass depends on its
tokens, as with MoE, that mode gets the argmax instead of a sample.

The batch size and the top-k ("width") are padded to a few static sizes. At start-up each shape is warmed up with dummy
requests, captured, and replayed with other requests. Graphs are used only if every replay equals the eager result bit
for bit.

Batches are powers of two up to 32, or up to 8 with dense distributions, and a larger one takes several passes. Widths
are 1, 64, 256 or the whole vocabulary. For the same logits, the GPU gets the same integers as a CPU.

Limits on a GPU: prompt lookup in a DSpark, DFlash or DeepSeek-V4 drafter searches only the last 4,096 tokens. Several
ranks have no graphs. `--stop-below` shortens a chain only after all passes have run, and never one that sends its
distributions.
"""

import time
from collections.abc import Sequence
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from dspark.drafters.answers.recall import AnswerRecall
from dspark.drafters.kind import MATCH_SUPPORT, MAX_GPU_BATCH, DeviceDrafter, DraftChain, DraftPolicy, GpuStepShape
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_cuda.sizes import pad_count
from dspark.models.engines.on_torch.graphs import Mode, StepGraphs
from dspark.models.engines.on_torch.staging import DeviceStaging, aligned_bytes
from dspark.models.engines.on_torch.triton_trial import describe_triton_error
from dspark.sampling import device_rows
from dspark.sampling.row import MASS, ProposalRow, RowError, RowFault
from dspark_proto import Lane
from dspark_workers.chain import ProposalBuilder
from dspark_workers.device_recall import DeviceRecall
from dspark_workers.device_step import (
    CONFIDENCE_COLUMN,
    DISTRIBUTION_COLUMN,
    DRAWN_COUNT_COLUMN,
    FORCED,
    INVALID_LOGITS,
    NEARLY_GREEDY_COLUMN,
    RANDOM_COLUMN,
    TEMPERATURE_COLUMN,
    TOKEN_COLUMN,
    TOP_K_COLUMN,
    DeviceStep,
    DrawTopK,
    StepSampling,
    count_result_columns,
)
from dspark_workers.report import logger

_BF16_ONE = 0x3F80
"""The bits of 1.0 in bfloat16."""
_BF16_ONE_SIXTEENTH = 0x3D80
"""The bits of 1/16. Positive floats are ordered as their bits are, so the integers between these two mean 1/16 to 1."""
MAX_DENSE_BATCH = 8
"""The largest batch with distributions over the whole vocabulary. Each request takes megabytes of pinned memory."""


class DeviceSampler:
    """Samples the drafts of a batch on a GPU.

    `max_support` is the largest top-k of a sparse draft distribution. `recall` mixes n-gram matches from earlier
    answers into the logits. `eager_reason` is the reason why the drafter runs without CUDA graphs, or None.
    """

    def __init__(self, drafter: DeviceDrafter, max_support: int, recall: AnswerRecall | None = None) -> None:
        self._drafter = drafter
        device = drafter.device
        self._batches = sorted({pad_count(count + 1) for count in range(min(drafter.slot_count, MAX_GPU_BATCH))})
        self._recall = None if recall is None else DeviceRecall(recall, drafter, self._batches[-1])
        self._vocab_size = len(drafter.draft_ids)
        self._widths = sorted({min(w, self._vocab_size) for w in (1, MATCH_SUPPORT, max_support, self._vocab_size)})
        ids = torch.tensor(drafter.draft_ids, dtype=torch.int64, device=device)
        self._sampling_by_width = {
            width: StepSampling(ids, self._choose_draw(width), self._recall) for width in self._widths
        }
        self._records = MirroredTable(self._batches[-1], RANDOM_COLUMN + drafter.max_depth, device)
        result_size = max(batch * count_result_columns(width, self._vocab_size) for batch, width in self._list_sizes())
        self._results = torch.zeros(drafter.max_depth * result_size, dtype=torch.int32, device=device)
        self._staging = DeviceStaging(device, down=aligned_bytes(self._results.nbytes))
        self.graphs = StepGraphs(device)
        started_s = time.perf_counter()
        self.eager_reason = self._capture()
        if self.eager_reason is None:
            seconds = time.perf_counter() - started_s
            logger.info("rounds run in %d CUDA graphs, checked in %.1f s", len(self.graphs), seconds)
        elif drafter.eager_reason:
            logger.info("rounds run without CUDA graphs, because %s", self.eager_reason)
        else:
            self.graphs.clear()
            logger.warning("rounds run without CUDA graphs, and more slowly, because %s", self.eager_reason)

    def _choose_draw(self, width: int) -> DrawTopK:
        """Return the kernels for sparse distributions if they give torch's integers on this GPU, and else torch's."""
        if not (self._drafter.uses_kernels and 1 < width < self._vocab_size):
            return device_rows.draw_top_k
        from dspark.sampling.on_device.kernels import wire_rows

        try:
            if wire_rows.agrees_with_torch(self._drafter.device, self._vocab_size, width):
                return wire_rows.draw_top_k
            fault = "the kernels give other counts on this GPU"
        except Exception as error:  # Triton's compiler, the C compiler and the driver each raise their own types
            fault = describe_triton_error(error)
        logger.warning("drafts from the top %d tokens are drawn on plain torch, and more slowly: %s", width, fault)
        return device_rows.draw_top_k

    def _capture(self) -> str | None:
        """Capture and check all graphs, before any slot is open. Return why they cannot be used, or None."""
        # The eager rounds run before any graph holds memory. Their errors are not caught, since real rounds would fail
        # too.
        eager_results = {sizes: self._run_dummy_round(*sizes, "eager", seed=1) for sizes in self._list_sizes()}
        if self._drafter.eager_reason:
            return self._drafter.eager_reason
        for (batch, width), expected in eager_results.items():
            try:
                self._run_dummy_round(batch, width, "capture", seed=2)
                if self._run_dummy_round(batch, width, "replay", seed=1) != expected:
                    return f"a replay for {batch} requests gave other drafts than the eager round"
            except RuntimeError as error:
                # Ending a failed capture raises a second error, which says only that there was a previous one.
                cause = error.__context__ if "previous error" in str(error) else None
                return f"a capture failed: {str(cause or error).splitlines()[0]}"
        return None

    @torch.inference_mode()
    def sample(self, drafts: Sequence[ProposalBuilder]) -> None:
        """Finish every draft. A single draft's failure is stored in its `error`; a failure of the drafter is raised."""
        sparse_drafts: list[ProposalBuilder] = []
        dense_drafts: list[ProposalBuilder] = []
        for draft, ready in zip(drafts, self._drafter.ready([draft.chain for draft in drafts]), strict=True):
            if not ready:
                draft.pad()
            elif draft.needs_tokens and self._width([draft]) == self._vocab_size:
                dense_drafts.append(draft)
            elif draft.needs_tokens:
                sparse_drafts.append(draft)
        for group in filter(None, (sparse_drafts, dense_drafts)):
            width = self._width(group)
            max_batch = self._batch_sizes(width)[-1]
            for first in range(0, len(group), max_batch):
                self._sample_batch(group[first : first + max_batch], width)

    def _top_k(self, draft: ProposalBuilder) -> int:
        """Return the number of tokens in this request's draft distributions, where 1 means the argmax."""
        policy = draft.chain.policy
        if not (policy.ids_only or self._drafter.has_constant_pass_time):
            return 1  # in `ratio` mode, a pass whose time depends on its token must not follow a draw
        return min(policy.entries or self._vocab_size, self._vocab_size)

    def _width(self, drafts: Sequence[ProposalBuilder]) -> int:
        """Return the smallest static width that holds the top-k of all these requests."""
        top_k = max(map(self._top_k, drafts))
        return next(width for width in self._widths if width >= top_k)

    def _batch_sizes(self, width: int) -> list[int]:
        return [n for n in self._batches if n <= MAX_DENSE_BATCH or width < self._vocab_size]

    def _list_sizes(self) -> list[tuple[int, int]]:
        """Return every pair of a batch size and a width, largest first."""
        return [(batch, width) for width in self._widths[::-1] for batch in self._batch_sizes(width)[::-1]]

    @torch.inference_mode()
    def _run_dummy_round(self, batch: int, width: int, mode: Mode, seed: int) -> bytes:
        """Run a round with a step of each depth on random requests, and return their raw results for comparison."""
        drafter = self._drafter
        random = np.random.default_rng(seed)
        depth = sum(drafter.step_depths)
        chains = []
        for slot in range(min(batch, drafter.slot_count)):
            token, anchor = random.choice(drafter.draft_ids, 2).tolist()
            drafter.open(slot, scope=object())
            drafter.add_tokens(slot, 0, [token])
            # numpy has no bf16, so draw the bits.
            drafter.add_taps(
                slot, 0, random.integers(_BF16_ONE_SIXTEENTH, _BF16_ONE, (1, drafter.tap_width), np.uint16)
            )
            chains.append(DraftChain(slot, depth, DraftPolicy(1.0, width, Lane.RATIO), [anchor]))
        drafter.stage(chains, batch)
        records = self._records.edit()[:batch]
        records[:] = random.integers(0, MASS, records.shape)
        records[:, TEMPERATURE_COLUMN] = random.uniform(0.5, 1.5, batch).view(np.int64)
        records[:, TOP_K_COLUMN] = random.integers(1, width + 1, batch)
        records[:, NEARLY_GREEDY_COLUMN] %= 2
        if self._recall:
            self._recall.stage_dummy_inputs(batch, random)
        try:
            with self.graphs.mode(mode):
                return self._run(batch, width, depth)[:, : len(chains)].tobytes()
        finally:
            for chain in chains:
                drafter.close(chain.slot)

    def _sample_batch(self, drafts: Sequence[ProposalBuilder], width: int) -> None:
        """Stage the requests' records, run the round, and add the results to their drafts."""
        batch = pad_count(len(drafts))
        self._drafter.stage([draft.chain for draft in drafts], batch)
        records = self._records.edit()[:batch]
        temperatures = records.view(np.float64)[:, TEMPERATURE_COLUMN]
        temperatures[:] = 1.0
        records[:, TOP_K_COLUMN] = 1
        for index, draft in enumerate(drafts):
            records[index, NEARLY_GREEDY_COLUMN] = draft.chain.policy.nearly_greedy
            if draft.chain.policy.temperature:
                temperatures[index] = draft.chain.policy.temperature
                records[index, TOP_K_COLUMN] = self._top_k(draft)
                records[index, RANDOM_COLUMN : RANDOM_COLUMN + draft.chain.depth] = [
                    draft.random_word(n) for n in range(draft.chain.depth)
                ]
        if self._recall:
            self._recall.stage(drafts, batch)
        results = self._run(batch, width, max(draft.chain.depth for draft in drafts))
        for index, draft in enumerate(drafts):
            draft.max_drafts = self._drafter.record_drafts(draft.chain, results[:, index, TOKEN_COLUMN].tolist())
            try:
                self._unpack_results(draft, results[:, index], width)
            except Exception as error:  # the others still get their drafts
                draft.error = error

    def _run(self, batch: int, width: int, depth: int) -> NDArray[np.int32]:
        """Run a staged round, and return its results [depth, batch, columns], which are valid until the next round."""
        step_depths = self._drafter.step_depths
        size = (self._drafter.max_depth, batch, count_result_columns(width, self._vocab_size))
        results = self._results[: size[0] * size[1] * size[2]].view(size)
        self._records.edit()[0, DRAWN_COUNT_COLUMN] = 0
        self._records.upload(batch)
        remaining = depth
        while remaining > 0:
            step_depth = next((each for each in step_depths if each <= remaining), step_depths[-1])
            shape = GpuStepShape(batch, step_depth, width)
            self.graphs.run(shape, partial(self._run_step, shape, results))
            remaining -= step_depth
        return self._staging.download(results[:depth])[0]

    def _run_step(self, shape: GpuStepShape, results: torch.Tensor) -> None:
        records = self._records.on_device[: shape.batch]
        DeviceStep(self._drafter, self._sampling_by_width[shape.width], shape, records).run(results)

    def _unpack_results(self, draft: ProposalBuilder, results: NDArray[np.int32], width: int) -> None:
        """Add one request's downloaded results [depth, columns] to its draft, until that is complete."""
        ids_only = draft.chain.policy.ids_only or self._top_k(draft) == 1
        # A chain that sends its distributions must not end early, or the time to encode it would depend on the samples.
        draft.chain.work_is_fixed = not ids_only
        confidence_logits = results.view(np.float32)[:, CONFIDENCE_COLUMN].tolist()
        for (token, status), confidence_logit, distribution in zip(
            results[:, :CONFIDENCE_COLUMN].tolist(), confidence_logits, results[:, DISTRIBUTION_COLUMN:], strict=True
        ):
            if not draft.needs_tokens:
                return
            if status == INVALID_LOGITS:
                raise RowError(RowFault.NOT_FINITE, "draft logits hold NaN or +inf, or nothing but -inf")
            if ids_only or status == FORCED:
                draft.add_drawn(token, None, confidence_logit, self._drafter.stop_below)
                continue
            if width == self._vocab_size:
                ids, counts = self._drafter.draft_ids, distribution
            else:
                ids, counts = distribution[:width], distribution[width:]
            nonzero = counts.nonzero()
            row = ProposalRow(ids[nonzero], counts[nonzero].astype(np.int64))
            draft.add_drawn(token, row, confidence_logit, self._drafter.stop_below)

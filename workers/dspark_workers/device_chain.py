"""Samples the draft tokens of a batch on a GPU, as `chain` does on the CPU, without synchronizing between positions.

A round has three phases:

1. The host uploads one *record* per request: its temperature, its top-k, and a random number for each draft.
2. For each draft position, one CUDA graph runs the drafter, and another samples from its logits.
3. The host downloads one *result* per request and position: the token, its confidence and its draft distribution.

A round runs the same passes whatever is sampled. Rejection sampling (the `ratio` mode) needs that, because late replies
are dropped, and a latency that depended on the drafts would bias the output. If the duration of a pass depends on its
tokens, as with MoE, that mode gets the argmax instead of a sample.

The batch size, the context length ("span") and the top-k ("width") are padded to a few static sizes. At start-up each
shape is warmed up with dummy requests, captured, and replayed with other requests. Graphs are used only if every
replay equals the eager result bit for bit.

Batches are powers of two up to 32, or up to 8 with dense distributions, and a larger one takes several passes. Spans
are powers of two from 1,024 on, and widths are 1, 64, 256 or the whole vocabulary. For the same logits, the GPU gets
the same integers as a CPU.

Limits on a GPU: prompt lookup in a DSpark, DFlash or DeepSeek-V4 drafter searches only the last 4,096 tokens. With
several ranks, only the sampling runs in graphs. `--stop-below` shortens a chain only after all passes have run, and
never one that sends its distributions.
"""

import time
from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from dspark.drafters.answers.recall import AnswerRecall
from dspark.drafters.kind import MATCH_SUPPORT, DeviceDrafter, GpuRoundShape
from dspark.drafters.round_buffers import rounded_up
from dspark.models.engines.on_torch.graphs import Mode, StepGraphs
from dspark.models.engines.on_torch.staging import DeviceStaging, aligned_bytes
from dspark.sampling import device_rows
from dspark.sampling.row import MASS, ProposalRow, RowError, RowFault
from dspark_workers.chain import ProposalBuilder
from dspark_workers.device_recall import DeviceRecall
from dspark_workers.report import logger

# The int64 columns of the sampler's part of a record.
TEMPERATURE_COLUMN = 0  # the bits of a float64
TOP_K_COLUMN = 1
RANDOM_COLUMN = 2  # the first of the 24-bit random numbers

# The int32 columns of a result.
TOKEN_COLUMN = 0  # the next column holds the token's status
CONFIDENCE_COLUMN = 2  # the log-odds that the draft is accepted, as the bits of a float32
DISTRIBUTION_COLUMN = 3
"""The first column of the draft distribution: token ids, and then their probabilities as counts of 2**-24.

A dense distribution has only the counts, and at a width of 1 there is none.
"""

# The values of a result's status. The first two are `int(has_valid_logits)`.
INVALID_LOGITS = 0
SAMPLED = 1
FORCED = 2  # the drafter named the token itself, so its draft probability is 1

MAX_DENSE_BATCH = 8
"""The largest batch with distributions over the whole vocabulary. Each request takes megabytes of pinned memory."""


class DeviceSampler:
    """Samples the drafts of a batch on a GPU.

    `max_support` is the largest top-k of a sparse draft distribution. `recall` mixes n-gram matches from earlier
    answers into the logits, at the cost of a second upload. `eager_reason` is the reason why the drafter runs without
    CUDA graphs, or None.
    """

    def __init__(self, drafter: DeviceDrafter, max_support: int, recall: AnswerRecall | None = None) -> None:
        self._drafter = drafter
        self._buffers = drafter.buffers
        self._recall = recall and DeviceRecall(recall, drafter.buffers, drafter.draft_ids)
        device = self._buffers.device
        self._vocab_size = len(drafter.draft_ids)
        self._widths = sorted({min(w, self._vocab_size) for w in (1, MATCH_SUPPORT, max_support, self._vocab_size)})
        self._ids = torch.tensor(drafter.draft_ids, dtype=torch.int64, device=device)
        result_size = self._buffers.depth * max(shape.batch * self._result_columns(shape) for shape in self._shapes())
        self._results = torch.zeros(result_size, dtype=torch.int32, device=device)
        self._staging = DeviceStaging(device, down=aligned_bytes(self._results.nbytes))
        self.graphs = StepGraphs(device)
        started_s = time.perf_counter()
        if failure := self._capture():
            self.graphs.clear()
            logger.warning("rounds run without CUDA graphs, and more slowly, because %s", failure)
        elif drafter.eager_reason:
            logger.info("only the draws of a round run in CUDA graphs, because %s", drafter.eager_reason)
        else:
            seconds = time.perf_counter() - started_s
            logger.info("rounds run in %d CUDA graphs, checked in %.1f s", len(self.graphs), seconds)
        self.eager_reason = failure or drafter.eager_reason

    def _capture(self) -> str | None:
        """Capture and check all graphs, before any slot is open. Return why they cannot be used, or None."""
        # The eager rounds run before any graph holds memory. Their errors are not caught, since real rounds would fail
        # too.
        eager_results = {shape: self._run_dummy_round(shape, "eager", seed=1) for shape in self._shapes()}
        for shape, expected in eager_results.items():
            try:
                self._run_dummy_round(shape, "capture", seed=2)
                if self._run_dummy_round(shape, "replay", seed=1) != expected:
                    return f"a replay for {shape.batch} requests gave other drafts than the eager round"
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
        return rounded_up(max(map(self._top_k, drafts)), self._widths)

    def _batch_sizes(self, width: int) -> list[int]:
        return [n for n in self._buffers.batches if n <= MAX_DENSE_BATCH or width < self._vocab_size]

    def _shapes(self) -> Iterator[GpuRoundShape]:
        """Yield shapes, largest first, that cover every span and every width for each batch size.

        No graph depends on both the span and the width, so their combinations are not needed.
        """
        spans = self._drafter.spans[::-1]
        for batch in reversed(self._buffers.batches):
            widths = [width for width in reversed(self._widths) if batch in self._batch_sizes(width)]
            for n in range(max(len(spans), len(widths))):
                yield GpuRoundShape(batch, spans[min(n, len(spans) - 1)], widths[min(n, len(widths) - 1)])

    def _result_columns(self, shape: GpuRoundShape) -> int:
        if shape.width == 1:
            return DISTRIBUTION_COLUMN
        if shape.width == self._vocab_size:
            return DISTRIBUTION_COLUMN + shape.width
        return DISTRIBUTION_COLUMN + 2 * shape.width

    @torch.inference_mode()
    def _run_dummy_round(self, shape: GpuRoundShape, mode: Mode, seed: int) -> bytes:
        """Run a short round on random inputs, and return its raw results for comparison."""
        random = np.random.default_rng(seed)
        records, _ = self._buffers.host_records(shape.batch)
        records[:] = random.integers(0, MASS, records.shape)
        records[:, TEMPERATURE_COLUMN] = random.uniform(0.5, 1.5, shape.batch).view(np.int64)
        records[:, TOP_K_COLUMN] = random.integers(1, shape.width + 1, shape.batch)
        self._drafter.stage_dummy_inputs(shape, random)
        if self._recall:
            self._recall.stage_dummy_inputs(shape.batch, random)
        with self.graphs.mode(mode):
            return self._run(shape, min(self._buffers.depth, 3)).tobytes()

    def _sample_batch(self, drafts: Sequence[ProposalBuilder], width: int) -> None:
        """Stage the requests' records, run the round, and add the results to their drafts."""
        batch = rounded_up(len(drafts), self._buffers.batches)
        span = self._drafter.stage([draft.chain for draft in drafts], batch)
        records, _ = self._buffers.host_records(batch)
        temperatures = records.view(np.float64)[:, TEMPERATURE_COLUMN]
        temperatures[:] = 1.0
        records[:, TOP_K_COLUMN] = 1
        for index, draft in enumerate(drafts):
            if draft.chain.policy.temperature:
                temperatures[index] = draft.chain.policy.temperature
                records[index, TOP_K_COLUMN] = self._top_k(draft)
                records[index, RANDOM_COLUMN : RANDOM_COLUMN + draft.chain.depth] = [
                    draft.random_word(n) for n in range(draft.chain.depth)
                ]
        if self._recall:
            self._recall.stage(drafts, batch)
        results = self._run(GpuRoundShape(batch, span, width), max(draft.chain.depth for draft in drafts))
        for index, draft in enumerate(drafts):
            draft.max_drafts = self._drafter.record_drafts(draft.chain, results[:, index, TOKEN_COLUMN].tolist())
            try:
                self._unpack_results(draft, results[:, index], width)
            except Exception as error:  # the others still get their drafts
                draft.error = error

    def _run(self, shape: GpuRoundShape, depth: int) -> NDArray[np.int32]:
        """Run a staged round, and return its results [depth, batch, columns], which are valid until the next round."""
        drafter = self._drafter
        size = (self._buffers.depth, shape.batch, self._result_columns(shape))
        results = self._results[: size[0] * size[1] * size[2]].view(size)
        drafter.upload(shape.batch)
        try:
            if self._recall:
                self._recall.upload(shape.batch)
            for position in range(depth):
                step = partial(drafter.predict_next if position else self._predict_first, shape)
                if drafter.eager_reason:
                    step()
                else:
                    self.graphs.run((position > 0, shape.batch, shape.span), step)
                self.graphs.run(("draw", shape.batch, shape.width), partial(self._sample_position, shape, results))
        except Exception:
            self._buffers.wait()  # for the upload, before the host writes the next one
            raise
        return self._staging.download(results[:depth])[0]

    def _predict_first(self, shape: GpuRoundShape) -> None:
        self._buffers.position.zero_()
        if self._recall:
            self._recall.begin()
        self._drafter.predict_first(shape)

    def _sample_position(self, shape: GpuRoundShape, results: torch.Tensor) -> None:
        """Sample every request's token at the current position, write the results, and advance the position."""
        buffers = self._buffers
        batch = shape.batch
        records, _ = buffers.records(batch)
        logits = buffers.logits[:batch]
        forced_tokens = buffers.forced_tokens[:batch]
        if self._recall:
            self._recall.mix(batch)
        if shape.width == 1:
            drawn_indices = logits.argmax(1)
            distribution = []
        else:
            temperatures = records.view(torch.float64)[:, TEMPERATURE_COLUMN]
            indices, counts = device_rows.top_k_rows(logits, temperatures, records[:, TOP_K_COLUMN], shape.width)
            drawn_indices = device_rows.draw(
                indices, counts, records[:, RANDOM_COLUMN:].index_select(1, buffers.position)[:, 0]
            )
            if shape.width == self._vocab_size:
                distribution = [torch.empty_like(counts).scatter_(1, indices, counts)]
            else:
                distribution = [self._ids[indices], counts]
        chosen_tokens = self._ids[drawn_indices].where(forced_tokens < 0, forced_tokens)
        tokens = buffers.previous[:batch].copy_(chosen_tokens)  # the next pass reads its inputs from this buffer
        if self._recall:
            self._recall.update_on_path(tokens)
        has_valid_logits = device_rows.are_valid_rows(logits)
        statuses = has_valid_logits.long().where(forced_tokens < 0, FORCED)
        scalars = torch.stack([tokens, statuses, buffers.confidence_logits[:batch].view(torch.int32).long()], dim=1)
        results.index_copy_(0, buffers.position, torch.cat([scalars, *distribution], dim=1).int()[None])
        buffers.position.add_(1)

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

"""Samples draft chains on a GPU, as `chain` does on the CPU, without synchronizing between positions.

The host derives all random numbers from the requests' keys beforehand. It uploads once, launches a few CUDA graphs per
position, and downloads once. A round runs the same passes whatever is drawn. If a pass's duration would depend on its
tokens, `ratio` mode draws nothing and gets the likeliest tokens.

Batch sizes, attention spans and row widths are padded to a few static sizes. At start-up each shape is warmed up with
dummy requests, captured, and replayed with other ones. Graphs are used only if every replay equals the eager result bit
for bit.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from dspark.drafters.answers.recall import Recall
from dspark.drafters.kind import MATCH_SUPPORT, DeviceDrafter, Shape
from dspark.drafters.round_buffers import rounded_up
from dspark.models.engines.on_torch.graphs import Graphs, Mode
from dspark.models.engines.on_torch.staging import Staging, aligned_bytes
from dspark.sampling import device_rows
from dspark.sampling.dyadic import MASS, Row, RowError, RowFault
from dspark_workers.chain import Draft
from dspark_workers.device_recall import DeviceRecall
from dspark_workers.report import logger

TEMPERATURE, ENTRIES, WORDS = range(3)
"""The offsets of the sampler's fields in a request's record."""
TOKEN, STATE, CONFIDENCE_LOGIT, ROW = range(4)
"""The offsets of a result's fields. `ROW` holds ids and counts, only counts if dense, and nothing at width 1."""
NO_ROW, DRAWN, FORCED = range(3)
MAX_DENSE_BATCH = 8
"""The largest batch with rows over the whole vocabulary. Each request takes megabytes of pinned memory."""


class DeviceSampler:
    """Samples the drafts of a batch on a GPU.

    `max_support` is the largest number of entries in a sparse row. `recall` mixes in remembered answers, at the cost of
    a second upload. `eager_because` says why the drafter runs without CUDA graphs, if it does.
    """

    def __init__(self, drafter: DeviceDrafter, max_support: int, recall: Recall | None = None) -> None:
        self._drafter = drafter
        self._buffers = drafter.buffers
        self._recall = recall and DeviceRecall(recall, drafter.buffers, drafter.draft_ids)
        device = self._buffers.device
        self._vocab_size = len(drafter.draft_ids)
        self._widths = sorted({min(w, self._vocab_size) for w in (1, MATCH_SUPPORT, max_support, self._vocab_size)})
        self._ids = torch.tensor(drafter.draft_ids, dtype=torch.int64, device=device)
        words = self._buffers.depth * max(shape.batch * self._result_words(shape) for shape in self._shapes())
        self._results = torch.zeros(words, dtype=torch.int32, device=device)
        self._staging = Staging(device, down=aligned_bytes(self._results.nbytes))
        self.graphs = Graphs(device)
        started = time.perf_counter()
        if failure := self._capture():
            self.graphs.clear()
            logger.warning("rounds run without CUDA graphs, and more slowly, because %s", failure)
        elif drafter.eager_because:
            logger.info("only the draws of a round run in CUDA graphs, because %s", drafter.eager_because)
        else:
            seconds = time.perf_counter() - started
            logger.info("rounds run in %d CUDA graphs, checked in %.1f s", len(self.graphs), seconds)
        self.eager_because = failure or drafter.eager_because

    def _capture(self) -> str | None:
        """Capture and check all graphs, before any slot is open. Returns what is wrong with them."""
        # Before any graph holds memory: what fails here would fail in a round too.
        eager = {shape: self._run_dummy_round(shape, "eager", seed=1) for shape in self._shapes()}
        for shape, expected in eager.items():
            try:
                self._run_dummy_round(shape, "capture", seed=2)
                if self._run_dummy_round(shape, "replay", seed=1) != expected:
                    return f"a replay for {shape.batch} requests gave other drafts than the eager round"
            except RuntimeError as error:
                # The end of a spoiled capture raises too, and says only that there was an error before.
                cause = error.__context__ if "previous error" in str(error) else None
                return f"a capture failed: {str(cause or error).splitlines()[0]}"
        return None

    @torch.inference_mode()
    def sample(self, drafts: Sequence[Draft]) -> None:
        """Finish every draft. A single draft's failure is stored in its `error`; a failure of the drafter is raised."""
        sparse: list[Draft] = []
        dense: list[Draft] = []
        for draft, ready in zip(drafts, self._drafter.ready([draft.chain for draft in drafts]), strict=True):
            if not ready:
                draft.pad()
            elif draft.needs_tokens:
                (dense if self._width([draft]) == self._vocab_size else sparse).append(draft)
        for group in filter(None, (sparse, dense)):
            width = self._width(group)
            max_batch = self._batches(width)[-1]
            for first in range(0, len(group), max_batch):
                self._draft(group[first : first + max_batch], width)

    def _entries(self, draft: Draft) -> int:
        policy = draft.chain.policy
        if not (policy.ids_only or self._drafter.even_passes):
            return 1
        return min(policy.entries or self._vocab_size, self._vocab_size)

    def _width(self, drafts: Sequence[Draft]) -> int:
        return rounded_up(max(map(self._entries, drafts)), self._widths)

    def _batches(self, width: int) -> list[int]:
        return [n for n in self._buffers.batches if n <= MAX_DENSE_BATCH or width < self._vocab_size]

    def _shapes(self) -> Iterator[Shape]:
        """Yield shapes, largest first, that cover every span and width for each batch size. No graph depends on
        both.
        """
        spans = self._drafter.spans[::-1]
        for batch in reversed(self._buffers.batches):
            widths = [width for width in reversed(self._widths) if batch in self._batches(width)]
            for n in range(max(len(spans), len(widths))):
                yield Shape(batch, spans[min(n, len(spans) - 1)], widths[min(n, len(widths) - 1)])

    def _result_words(self, shape: Shape) -> int:
        if shape.width == 1:
            return ROW
        if shape.width == self._vocab_size:
            return ROW + shape.width
        return ROW + 2 * shape.width

    @torch.inference_mode()
    def _run_dummy_round(self, shape: Shape, mode: Mode, seed: int) -> bytes:
        random = np.random.default_rng(seed)
        records, _ = self._buffers.host_records(shape.batch)
        records[:] = random.integers(0, MASS, records.shape)
        records[:, TEMPERATURE] = random.uniform(0.5, 1.5, shape.batch).view(np.int64)
        records[:, ENTRIES] = random.integers(1, shape.width + 1, shape.batch)
        self._drafter.stage_dummy_inputs(shape, random)
        if self._recall:
            self._recall.stage_dummy_inputs(shape.batch, random)
        with self.graphs.mode(mode):
            return self._run(shape, min(self._buffers.depth, 3)).tobytes()

    def _draft(self, drafts: Sequence[Draft], width: int) -> None:
        batch = rounded_up(len(drafts), self._buffers.batches)
        span = self._drafter.stage([draft.chain for draft in drafts], batch)
        records, _ = self._buffers.host_records(batch)
        temperatures = records.view(np.float64)[:, TEMPERATURE]
        temperatures[:] = 1.0
        records[:, ENTRIES] = 1
        for number, draft in enumerate(drafts):
            if draft.chain.policy.temperature:
                temperatures[number] = draft.chain.policy.temperature
                records[number, ENTRIES] = self._entries(draft)
                records[number, WORDS : WORDS + draft.chain.depth] = [
                    draft.random_word(n) for n in range(draft.chain.depth)
                ]
        if self._recall:
            self._recall.stage(drafts, batch)
        results = self._run(Shape(batch, span, width), max(draft.chain.depth for draft in drafts))
        for number, draft in enumerate(drafts):
            draft.max_drafts = self._drafter.record_drafts(draft.chain, results[:, number, TOKEN].tolist())
            try:
                self._finish(draft, results[:, number], width)
            except Exception as error:  # the others still get their drafts
                draft.error = error

    def _run(self, shape: Shape, depth: int) -> NDArray[np.int32]:
        """Results [depth, batch, words], valid until the next round."""
        drafter = self._drafter
        size = (self._buffers.depth, shape.batch, self._result_words(shape))
        results = self._results[: size[0] * size[1] * size[2]].view(size)
        drafter.upload(shape.batch)
        try:
            if self._recall:
                self._recall.upload(shape.batch)
            for position in range(depth):
                step = partial(drafter.next if position else self._first, shape)
                if drafter.eager_because:
                    step()
                else:
                    self.graphs.run((position > 0, shape.batch, shape.span), step)
                self.graphs.run(("draw", shape.batch, shape.width), partial(self._draw, shape, results))
        except Exception:
            self._buffers.wait()  # for the upload, before the host writes the next one
            raise
        return self._staging.download(results[:depth])[0]

    def _first(self, shape: Shape) -> None:
        self._buffers.position.zero_()
        if self._recall:
            self._recall.begin()
        self._drafter.first(shape)

    def _draw(self, shape: Shape, results: torch.Tensor) -> None:
        buffers = self._buffers
        batch = shape.batch
        records, _ = buffers.records(batch)
        logits = buffers.logits[:batch]
        forced_tokens = buffers.forced_tokens[:batch]
        if self._recall:
            self._recall.mix(batch)
        if shape.width == 1:
            drawn = logits.argmax(1)
            row = []
        else:
            temperatures = records.view(torch.float64)[:, TEMPERATURE]
            places, counts = device_rows.rows(logits, temperatures, records[:, ENTRIES], shape.width)
            drawn = device_rows.draw(places, counts, records[:, WORDS:].index_select(1, buffers.position)[:, 0])
            is_dense = shape.width == self._vocab_size
            row = [torch.empty_like(counts).scatter_(1, places, counts)] if is_dense else [self._ids[places], counts]
        tokens = buffers.previous[:batch].copy_(self._ids[drawn].where(forced_tokens < 0, forced_tokens))
        if self._recall:
            self._recall.follow(tokens)
        states = device_rows.define_rows(logits).long().where(forced_tokens < 0, FORCED)
        head = torch.stack([tokens, states, buffers.confidence_logits[:batch].view(torch.int32).long()], dim=1)
        results.index_copy_(0, buffers.position, torch.cat([head, *row], dim=1).int()[None])
        buffers.position.add_(1)

    def _finish(self, draft: Draft, results: NDArray[np.int32], width: int) -> None:
        ids_only = draft.chain.policy.ids_only or self._entries(draft) == 1
        draft.chain.work_is_fixed = not ids_only  # even the time to pack fewer rows would leak the draws
        confidence_logits = results.view(np.float32)[:, CONFIDENCE_LOGIT].tolist()
        for (token, state), confidence_logit, row in zip(
            results[:, :CONFIDENCE_LOGIT].tolist(), confidence_logits, results[:, ROW:], strict=True
        ):
            if not draft.needs_tokens:
                return
            if state == NO_ROW:
                raise RowError(RowFault.NOT_FINITE, "draft logits hold NaN or +inf, or nothing but -inf")
            if ids_only or state == FORCED:
                draft.add_drawn(token, None, confidence_logit, self._drafter.stop_below)
                continue
            ids, counts = (self._drafter.draft_ids, row) if width == self._vocab_size else (row[:width], row[width:])
            kept = counts.nonzero()
            draft.add_drawn(
                token, Row(ids[kept], counts[kept].astype(np.int64)), confidence_logit, self._drafter.stop_below
            )

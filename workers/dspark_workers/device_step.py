"""A step of a worker's round on the GPU: the drafter's proposer computes logits, and drafts are drawn from them.

A step reads one *record* for each request, and writes one *result* for each request and draft. Both lie at fixed
addresses, so a CUDA graph can capture it. `device_chain` fills the records, and reads the results.

A *forced* token is one that the drafter has named itself, without logits.
"""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.drafters.kind import DeviceDrafter, GpuStepShape
from dspark.sampling.device_rows import DrawnRows, are_valid_rows
from dspark_workers.device_recall import DeviceRecall

# The int64 columns of a record.
TEMPERATURE_COLUMN = 0  # the bits of a float64
TOP_K_COLUMN = 1
NEARLY_GREEDY_COLUMN = 2
DRAWN_COUNT_COLUMN = 3  # the drafts of the round's earlier steps, which the first record counts for all
RANDOM_COLUMN = 4  # the first of the 24-bit random numbers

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
FORCED = 2

_ESTIMATED_ROWS = 64
"""Confidences are estimated for this many rows of logits at a time, which saves kernels and bounds the memory."""

type DrawTopK = Callable[[Tensor, Tensor, Tensor, Tensor, int], DrawnRows]
"""`device_rows.draw_top_k`, or its kernels."""


class StepSampling(NamedTuple):
    """How a step draws. `draft_ids` has the target's token id of each logit."""

    draft_ids: Tensor
    draw_top_k: DrawTopK
    recall: DeviceRecall | None


def count_result_columns(width: int, vocab_size: int) -> int:
    if width == 1:
        return DISTRIBUTION_COLUMN
    return DISTRIBUTION_COLUMN + (width if width == vocab_size else 2 * width)


class DeviceStep:
    """One run of a step of this `shape`, on the batch's `records`."""

    def __init__(self, drafter: DeviceDrafter, sampling: StepSampling, shape: GpuStepShape, records: Tensor) -> None:
        self._drafter = drafter
        self._sampling = sampling
        self._shape = shape
        self._drawn_count = records[:1, DRAWN_COUNT_COLUMN]
        self._indices = self._drawn_count + torch.arange(shape.depth, device=records.device)
        """The index in the round of each of the step's drafts."""
        columns = records.T.contiguous()
        self._temperatures = columns[TEMPERATURE_COLUMN].view(torch.float64)
        self._top_ks = columns[TOP_K_COLUMN]
        self._are_nearly_greedy = columns[NEARLY_GREEDY_COLUMN] > 0
        self._random_words = columns[RANDOM_COLUMN:][self._indices]
        self._no_forced_tokens = torch.full_like(self._top_ks, -1)
        self._unestimated_logits: list[Tensor] = []
        self._confidence_logits: list[Tensor] = []
        # Each of these has an element for each draft so far.
        self._forced_tokens: list[Tensor] = []
        self._rows: list[DrawnRows] = []
        self._tokens: list[Tensor] = []

    def run(self, results: Tensor) -> None:
        """Draw the step's drafts, and write them into the round's `results` [drafts, requests, columns]."""
        draft_ids = self._sampling.draft_ids
        width = self._shape.width
        self._drafter.propose(self._shape, self._drawn_count, self._draw)
        statuses = torch.stack([rows.is_valid for rows in self._rows]).long()
        statuses = statuses.where(torch.stack(self._forced_tokens) < 0, FORCED)
        confidence_bits = torch.cat(self._confidence_logits).view(torch.int32).long()
        parts = [torch.stack([torch.stack(self._tokens), statuses, confidence_bits], dim=2)]
        if width > 1:
            places = torch.stack([rows.places for rows in self._rows])
            counts = torch.stack([rows.counts for rows in self._rows])
            is_dense = width == len(draft_ids)
            parts += [torch.empty_like(counts).scatter_(2, places, counts)] if is_dense else [draft_ids[places], counts]
        results.index_copy_(0, self._indices, torch.cat(parts, dim=2).int())
        self._drawn_count.copy_(self._indices[-1:] + 1)

    def _draw(self, logits: Tensor, index: int, forced_tokens: Tensor | None) -> Tensor:
        draft_ids, draw_top_k, recall = self._sampling
        shape = self._shape
        logits = logits.float()
        self._forced_tokens.append(self._no_forced_tokens if forced_tokens is None else forced_tokens)
        self._unestimated_logits.append(logits)
        if recall or index == shape.depth - 1 or len(self._unestimated_logits) * shape.batch >= _ESTIMATED_ROWS:
            self._estimate_confidences(index + 1)
        round_index = self._indices[index : index + 1]
        if recall:
            recall.mix(round_index, logits, self._confidence_logits[-1][0], self._forced_tokens[-1])
        if shape.width == 1:
            places = logits.argmax(1, keepdim=True)
            rows = DrawnRows(places, places[:, :0], places[:, 0], are_valid_rows(logits))
        else:
            rows = draw_top_k(logits, self._temperatures, self._top_ks, self._random_words[index], shape.width)
        tokens = draft_ids[rows.drawn_places]
        if forced_tokens is not None:
            tokens = tokens.where(forced_tokens < 0, forced_tokens)
        if recall:
            recall.update_on_path(round_index, tokens)
        self._rows.append(rows)
        self._tokens.append(tokens)
        return tokens

    def _estimate_confidences(self, end: int) -> None:
        indices = slice(end - len(self._unestimated_logits), end)
        logits = torch.stack(self._unestimated_logits)
        forced_tokens = torch.stack(self._forced_tokens[indices])
        estimates = self._drafter.estimate_confidences(indices, logits, forced_tokens, self._are_nearly_greedy)
        self._confidence_logits.append(estimates)
        self._unestimated_logits.clear()

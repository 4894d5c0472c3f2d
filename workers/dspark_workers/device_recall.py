"""Mixes n-gram matches from earlier answers (`--remember-answers`) into draft logits on a GPU.

The lookup runs on the host, which sees no sampled token until the round of drafting is over. So before the round it
follows each request's likeliest continuation (its *path*), and uploads a table of candidate tokens for each position on
it. The GPU applies the tables for as long as the sampled tokens stay on the path.

The rule is that of `native/answers.c`: a candidate's probability p becomes p * (1 + boost) + mass. A candidate outside
the draft vocabulary is left out. A draft's *confidence* is the estimated probability that it is accepted. A *forced*
token is one that the drafter has named itself, without logits, and is not changed.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.drafters.answers.recall import MAX_CANDIDATES, MAX_CONFIDENCE_LOGIT, AnswerRecall
from dspark.drafters.round_buffers import RoundBuffers
from dspark_workers.chain import ProposalBuilder

PATH_TOKEN, LOGIT_INDICES, BOOSTS, MASSES = range(4)
"""The rows of a position's table, which has one column for each candidate.

`PATH_TOKEN` uses only its first column. The table is in float32, which holds any token id exactly.
"""


class DeviceRecall:
    """Mixes remembered answers into the draft logits on the device.

    `begin`, `mix` and `update_on_path` may run in CUDA graphs. `draft_ids` maps each logit to the target's token id.
    """

    def __init__(self, recall: AnswerRecall, buffers: RoundBuffers, draft_ids: NDArray[np.int32]) -> None:
        self._recall = recall
        self._buffers = buffers
        self._ids = draft_ids
        max_batch = buffers.batches[-1]
        self._pinned_tables = torch.zeros(max_batch, buffers.depth, 4, MAX_CANDIDATES, pin_memory=True)
        self._host_tables = self._pinned_tables.numpy()
        self._tables = torch.zeros_like(self._pinned_tables, device=buffers.device)
        self._on_path = torch.ones(max_batch, dtype=torch.bool, device=buffers.device)

    def stage(self, drafts: Sequence[ProposalBuilder], batch: int) -> None:
        """Look up each request's path, and write its tables into pinned memory."""
        self._host_tables[:batch] = 0
        for tables, draft in zip(self._host_tables, drafts, strict=False):
            if draft.answer is None:
                continue
            path = self._recall.path(
                draft.answer, min(draft.chain.depth, len(tables)), nearly_greedy=draft.chain.policy.nearly_greedy
            )
            path_tables = tables[: len(path)]
            indices = self._ids.searchsorted(path["tokens"]).clip(max=len(self._ids) - 1)
            in_vocab_mask = self._ids[indices] == path["tokens"]
            path_tables[:, PATH_TOKEN, 0] = path["likeliest"]
            path_tables[:, LOGIT_INDICES] = indices
            path_tables[:, BOOSTS] = path["boosts"] * in_vocab_mask
            path_tables[:, MASSES] = path["masses"] * in_vocab_mask

    def stage_dummy_inputs(self, batch: int, random: np.random.Generator) -> None:
        self._host_tables[:batch] = random.random(self._host_tables[:batch].shape)
        indices = self._host_tables[:batch, :, LOGIT_INDICES]
        indices[:] = random.integers(0, len(self._ids), indices.shape)

    def upload(self, batch: int) -> None:
        self._tables[:batch].copy_(self._pinned_tables[:batch], non_blocking=True)

    def begin(self) -> None:
        """Start a round, with every request on its remembered path."""
        self._on_path.fill_(True)

    def mix(self, batch: int) -> None:
        """Apply the current position's tables to the logits and the confidences, in place."""
        logits = self._buffers.logits[:batch]
        confidence_logits = self._buffers.confidence_logits[:batch]
        table = self._current_tables(batch)
        applies = self._on_path[:batch] & (self._buffers.forced_tokens[:batch] < 0)
        candidate_mask = (table[:, MASSES] > 0) & applies[:, None]
        indices = table[:, LOGIT_INDICES].long()
        has_confidence = confidence_logits != torch.inf  # infinity means that the drafter gives no estimate
        max_logits = logits.amax(1, keepdim=True)
        # The drafter's confidence serves as the probability of its top token, which saves a softmax.
        confidence = (
            confidence_logits.where(has_confidence, 0.0)
            .clamp(-MAX_CONFIDENCE_LOGIT, MAX_CONFIDENCE_LOGIT)
            .sigmoid()[:, None]
        )
        probabilities = confidence * (logits.gather(1, indices) - max_logits).exp()
        gains = (probabilities * table[:, BOOSTS] + table[:, MASSES]) * candidate_mask
        mixed_logits = (max_logits + ((probabilities + gains) / confidence).log()).where(candidate_mask, -torch.inf)
        logits.scatter_reduce_(1, indices, mixed_logits, "amax")
        top_probability = torch.maximum(probabilities + gains, confidence).amax(1)
        log_odds = (
            (top_probability / (1 + gains.sum(1) - top_probability))
            .log()
            .clamp(-MAX_CONFIDENCE_LOGIT, MAX_CONFIDENCE_LOGIT)
        )
        confidence_logits.copy_(log_odds.where(has_confidence & candidate_mask.any(1), confidence_logits))

    def update_on_path(self, tokens: Tensor) -> None:
        """Record which requests are still on their remembered path after drawing `tokens`."""
        path_tokens = self._current_tables(len(tokens))[:, PATH_TOKEN, 0].long()
        self._on_path[: len(tokens)].logical_and_(tokens == path_tokens)

    def _current_tables(self, batch: int) -> Tensor:
        return self._tables[:batch].index_select(1, self._buffers.position)[:, 0]

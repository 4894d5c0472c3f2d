"""Mixes n-gram matches from earlier answers (`--remember-answers`) into draft logits on a GPU.

The lookup runs on the host, which sees no sampled token until the round of drafting is over. So before the round it
follows each request's likeliest continuation (its *path*), and uploads a table of candidate tokens for each position on
it. The GPU applies the tables for as long as the sampled tokens stay on the path.

The rule is that of `native/answers.c`: a candidate's probability p becomes p * (1 + boost) + mass. A candidate outside
the draft vocabulary is left out. A *forced* token is one that the drafter has named itself, without logits, and is not
changed.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from dspark.drafters.answers.recall import MAX_CANDIDATES, MAX_CONFIDENCE_LOGIT, AnswerRecall
from dspark.drafters.kind import DeviceDrafter
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark_workers.chain import ProposalBuilder

PATH_TOKEN, LOGIT_INDICES, BOOSTS, MASSES = range(4)
"""The rows of a position's table, which has one column for each candidate.

`PATH_TOKEN` uses only its first column. The table is in float32, which holds any token id exactly.
"""


class DeviceRecall:
    """Mixes remembered answers into the draft logits on the device.

    `mix` and `update_on_path` may run in CUDA graphs. Their `index` [1] is that of the draft within its round.
    """

    def __init__(self, recall: AnswerRecall, drafter: DeviceDrafter, max_batch: int) -> None:
        self._recall = recall
        self._ids = drafter.draft_ids
        self._shape = max_batch, drafter.max_depth, 4, MAX_CANDIDATES
        self._tables = MirroredTable(max_batch, math.prod(self._shape[1:]), drafter.device, torch.float32)
        self._on_path = torch.ones(max_batch, dtype=torch.bool, device=drafter.device)

    def stage(self, drafts: Sequence[ProposalBuilder], batch: int) -> None:
        """Look up each request's path, and start a round on it."""
        host_tables = self._tables.edit().reshape(self._shape)
        host_tables[:batch] = 0
        for tables, draft in zip(host_tables, drafts, strict=False):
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
        self._begin_round(batch)

    def stage_dummy_inputs(self, batch: int, random: np.random.Generator) -> None:
        host_tables = self._tables.edit().reshape(self._shape)[:batch]
        host_tables[:] = random.random(host_tables.shape)
        indices = host_tables[:, :, LOGIT_INDICES]
        indices[:] = random.integers(0, len(self._ids), indices.shape)
        self._begin_round(batch)

    def _begin_round(self, batch: int) -> None:
        self._tables.upload(batch)
        self._on_path.fill_(True)

    def mix(self, index: Tensor, logits: Tensor, confidence_logits: Tensor, forced_tokens: Tensor) -> None:
        """Apply a draft's tables to its logits and confidences, in place."""
        table = self._find_tables(index, len(logits))
        applies = self._on_path[: len(logits)] & (forced_tokens < 0)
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

    def update_on_path(self, index: Tensor, tokens: Tensor) -> None:
        """Record which requests are still on their remembered path after drawing `tokens`."""
        on_path = self._on_path[: len(tokens)]
        on_path.copy_(on_path & (tokens == self._find_tables(index, len(tokens))[:, PATH_TOKEN, 0].long()))

    def _find_tables(self, index: Tensor, batch: int) -> Tensor:
        return self._tables.on_device.view(self._shape)[:batch].index_select(1, index)[:, 0]

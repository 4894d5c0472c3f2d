"""Remembered answers for a round on a GPU, where the host sees no token until the round is over.

Before the round the host follows each request's likeliest remembered tokens, and uploads the candidates along that
path. The device mixes them in by the rule of `native/answers.c` for as long as the chain stays on the path. A candidate
without a logit is left out.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.drafters.answers.recall import CANDIDATES, SUREST, Recall
from dspark.drafters.round_buffers import RoundBuffers
from dspark_workers.chain import Draft

NEXT, PLACES, BOOSTS, MASSES = range(4)
"""Lines of a position's table. NEXT begins with the path's token; fp32 holds any id exactly."""


class DeviceRecall:
    """Mixes remembered answers into the draft logits on the device.

    `begin`, `mix` and `follow` may be captured as CUDA graphs. `draft_ids` maps each logit to the target's token id.
    """

    def __init__(self, recall: Recall, buffers: RoundBuffers, draft_ids: NDArray[np.int32]) -> None:
        self._recall = recall
        self._buffers = buffers
        self._ids = draft_ids
        max_batch = buffers.batches[-1]
        self._pinned = torch.zeros(max_batch, buffers.depth, 4, CANDIDATES, pin_memory=True)
        self._host = self._pinned.numpy()
        self._tables = torch.zeros_like(self._pinned, device=buffers.device)
        self._on_path = torch.ones(max_batch, dtype=torch.bool, device=buffers.device)

    def stage(self, drafts: Sequence[Draft], batch: int) -> None:
        self._host[:batch] = 0
        for tables, draft in zip(self._host, drafts, strict=False):
            if draft.answer is None:
                continue
            path = self._recall.path(
                draft.answer, min(draft.chain.depth, len(tables)), nearly_greedy=draft.chain.policy.nearly_greedy
            )
            path_tables = tables[: len(path)]
            places = self._ids.searchsorted(path["tokens"]).clip(max=len(self._ids) - 1)
            logit_mask = self._ids[places] == path["tokens"]
            path_tables[:, NEXT, 0] = path["likeliest"]
            path_tables[:, PLACES] = places
            path_tables[:, BOOSTS] = path["boosts"] * logit_mask
            path_tables[:, MASSES] = path["masses"] * logit_mask

    def stage_dummy_inputs(self, batch: int, random: np.random.Generator) -> None:
        self._host[:batch] = random.random(self._host[:batch].shape)
        self._host[:batch, :, PLACES] = random.integers(0, len(self._ids), self._host[:batch, :, PLACES].shape)

    def upload(self, batch: int) -> None:
        self._tables[:batch].copy_(self._pinned[:batch], non_blocking=True)

    def begin(self) -> None:
        self._on_path.fill_(True)

    def mix(self, batch: int) -> None:
        """Change the logits and confidence_logits of the buffers' position."""
        logits = self._buffers.logits[:batch]
        confidence_logits = self._buffers.confidence_logits[:batch]
        table = self._table(batch)
        applies = self._on_path[:batch] & (self._buffers.forced_tokens[:batch] < 0)
        candidate_mask = (table[:, MASSES] > 0) & applies[:, None]
        places = table[:, PLACES].long()
        has_opinion = confidence_logits != torch.inf
        peak = logits.amax(1, keepdim=True)
        confidence = confidence_logits.where(has_opinion, 0.0).clamp(-SUREST, SUREST).sigmoid()[:, None]
        probabilities = confidence * (logits.gather(1, places) - peak).exp()
        gains = (probabilities * table[:, BOOSTS] + table[:, MASSES]) * candidate_mask
        mixed = (peak + ((probabilities + gains) / confidence).log()).where(candidate_mask, -torch.inf)
        logits.scatter_reduce_(1, places, mixed, "amax")
        best = torch.maximum(probabilities + gains, confidence).amax(1)
        odds = (best / (1 + gains.sum(1) - best)).log().clamp(-SUREST, SUREST)
        confidence_logits.copy_(odds.where(has_opinion & candidate_mask.any(1), confidence_logits))

    def follow(self, tokens: Tensor) -> None:
        """Record which requests are still on their remembered path after drawing `tokens`."""
        self._on_path[: len(tokens)].logical_and_(tokens == self._table(len(tokens))[:, NEXT, 0].long())

    def _table(self, batch: int) -> Tensor:
        return self._tables[:batch].index_select(1, self._buffers.position)[:, 0]

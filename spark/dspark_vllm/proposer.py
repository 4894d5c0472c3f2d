"""A step on the device: rank 0 copies the batch to the host and gets drafts, then all ranks take them from a broadcast.

Where there is no draft stands a filler: token 0, with a q that is sure of it. vLLM verifies it like any draft, so the
output's law is untouched. Rank 0 reaches the broadcast whatever fails, for the other ranks wait there.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dspark.sampling.dyadic import MASS
from dspark_spark.drafting.proposals import Proposal
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.requests import Computed


class Proposer:
    """logits: vLLM's q, [slots, depth, vocabulary] and all -inf; None for tokens only. support: entries of a q row.

    `drafter` is set on rank 0. A message holds for each draft its token, then the ids and the counts of its row.
    """

    def __init__(
        self,
        slots: int,
        depth: int,
        device: torch.device,
        broadcast: Callable[[Tensor], object],
        logits: Tensor | None = None,
        support: int = 0,
    ) -> None:
        self.drafter: BatchDrafter | None = None
        self._depth, self._device, self._broadcast = depth, device, broadcast
        self._q = None if logits is None else SparseLogits(logits, support)
        self._support = support = 0 if logits is None else support
        self._filler = np.array([0] * (1 + support) + [MASS] * support, np.int32)
        self._pinned = device.type == "cuda"
        self._outgoing = self._on_host((slots, depth, len(self._filler)), torch.int32)
        self._message = self._outgoing.to(device)
        self._taps = self._on_host((0, 0), torch.bfloat16)

    def fillers(self, requests: int) -> Tensor:
        return torch.zeros(requests, self._depth, dtype=torch.int64, device=self._device)

    def propose(
        self,
        batch: Any,
        taps: Sequence[Tensor],
        sampled: Tensor,
        rejected: Tensor,
        last_sampled: Tensor,
        temperature: Tensor,
        depth: int | None = None,
    ) -> Tensor:
        """Drafts [requests, depth]. batch: vLLM's `InputBatch`. last_sampled, temperature: by slot."""
        message = self._message[: batch.num_reqs]
        if self.drafter is not None:
            outgoing = self._outgoing[: batch.num_reqs]
            try:
                computed = self._to_host(batch, taps, sampled, rejected, last_sampled)
                proposals = self.drafter.step(computed, self._depth if depth is None else depth)
                self._write([proposals.get(one.slot) for one in computed], outgoing.numpy())
            except Exception:
                self.drafter.failed()
                outgoing.numpy()[:] = self._filler
            message.copy_(outgoing, non_blocking=True)
        self._broadcast(message)
        if self._q is not None:
            ids, counts = message[..., 1:].chunk(2, dim=-1)
            self._q.replace(batch.idx_mapping.long(), ids, counts, temperature)
        return message[..., 0].long()

    def _on_host(self, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        return torch.zeros(shape, dtype=dtype, device="cpu", pin_memory=self._pinned)

    def _to_host(
        self, batch: Any, taps: Sequence[Tensor], sampled: Tensor, rejected: Tensor, last_sampled: Tensor
    ) -> list[Computed]:
        """The step's one wait for the device is the copy of the integers, which is queued behind that of the taps."""
        count = batch.num_reqs
        starts = batch.query_start_loc_np[: count + 1].tolist()
        rows = starts[-1]  # CUDA graphs pad the tensors
        downloads = bool(taps) and self._device.type != "cpu"
        parts = [self._download(taps, rows)] if downloads else [tap.bfloat16() for tap in taps]
        firsts = batch.positions.index_select(0, batch.query_start_loc[:count])
        anchors = last_sampled.view(-1).index_select(0, batch.idx_mapping)
        numbers = torch.cat([firsts, anchors, sampled[:count], rejected[:count], batch.input_ids[:rows]]).tolist()
        tokens, values = numbers[4 * count :], [part.view(torch.uint16).numpy() for part in parts]
        computed = []
        for i, slot in enumerate(batch.idx_mapping_np.tolist()):
            first, anchor, new, failed = numbers[i : 4 * count : count]
            kept = slice(starts[i], starts[i + 1] - failed)
            own = [part[kept] for part in values]
            computed.append(Computed(slot, first, tokens[kept], own, anchor if new else None, failed))
        return computed

    def _download(self, taps: Sequence[Tensor], rows: int) -> Tensor:
        """Join the layers on the device, and start one copy to the host."""
        joined = torch.cat([tap[:rows].bfloat16() for tap in taps], dim=1)
        if len(self._taps) < rows:
            self._taps = self._on_host((1 << (rows - 1).bit_length(), joined.shape[1]), torch.bfloat16)
        return self._taps[:rows].copy_(joined, non_blocking=self._pinned)

    def _write(self, proposals: Sequence[Proposal | None], message: np.ndarray) -> None:
        message[:] = self._filler
        support = self._support
        for proposal, drafts in zip(proposals, message, strict=True):
            if proposal is None:
                continue
            drafts[: len(proposal.tokens), 0] = proposal.tokens
            for row, draft in zip(proposal.rows, drafts, strict=False):
                entries = len(row.ids)
                if entries < support:  # repeat an entry: whichever copy the scatter writes last is right
                    draft[1 : 1 + support], draft[1 + support :] = row.ids[0], row.counts[0]
                draft[1 : 1 + entries], draft[1 + support : 1 + support + entries] = row.ids, row.counts


class SparseLogits:
    """Writes sparse rows into vLLM's dense q, and clears only the entries that the slot's last rows had."""

    def __init__(self, logits: Tensor, support: int) -> None:
        slots, depth, vocab = logits.shape
        self._flat = logits.view(-1)
        self._row_starts = torch.arange(slots * depth, device=logits.device).view(slots, depth, 1) * vocab
        self._written = self._row_starts.repeat(1, 1, support)
        logits[..., 0] = 0.0

    def replace(self, slots: Tensor, ids: Tensor, counts: Tensor, temperature: Tensor) -> None:
        """vLLM divides by the request's temperature before its softmax, so the logits are T ln q."""
        places = self._row_starts.index_select(0, slots) + ids
        logits = counts.float().div_(MASS).log_().mul_(temperature.index_select(0, slots).view(-1, 1, 1))
        self._flat.index_fill_(0, self._written.index_select(0, slots).view(-1), -math.inf)
        self._flat.scatter_(0, places.view(-1), logits.reshape(-1))
        self._written.index_copy_(0, slots, places)

"""Turns the drafts of dspark's remote workers into the tensors that vLLM expects from a speculator, on every rank.

Rank 0 copies the step's tokens and taps to the host, gets the drafts, and broadcasts them. It reaches the broadcast
whatever fails, because the other ranks wait there.

A missing draft is replaced by a *filler*: token 0, with a draft distribution q that is certain of it. vLLM verifies it
like any draft, so the output distribution is unchanged.

Once the host has waited for a step, the GPUs idle until vLLM launches the next step. So whatever no draft depends on is
deferred to the next call of `propose`, which comes after that launch. A prefill chunk's taps are thus stored and sent
during the next step, and a step in which no request decodes does not wait for the GPUs at all. A step in which a prompt
ends stores all its taps at once, because the first drafts need them.
"""

import math
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from dspark_spark.drafting.reply_reader import RoundProposals
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.download import StepDownload
from dspark_vllm.requests import VllmStepResults

_FLOAT_ONE_BITS = int(np.float32(1).view(np.int32))
"""The bits of the float32 1.0, as an int32."""


class _DeferredChunks(NamedTuple):
    """A downloaded step whose prefill chunks have yet to be processed."""

    results: VllmStepResults
    processed_slots: set[int]
    chunk_slots: set[int]


class Proposer:
    """Produces the draft tensors of one rank. `drafter` is set only on rank 0.

    `logits` is vLLM's buffer for q, of shape [slots, depth, vocabulary] and filled with -inf, or None if vLLM takes
    only tokens. `support` is the number of entries per distribution. `draft_window` and `unified_memory` are passed to
    `StepDownload`. With `adaptive`, vLLM chooses the drafts to verify by `confidences`, which are 0 for fillers.

    The broadcast message has one int32 row per draft: [token, `support` ids of q, their probabilities, confidence].
    Floats are stored as their bits. Parts that vLLM does not take are omitted.
    """

    def __init__(
        self,
        slots: int,
        depth: int,
        device: torch.device,
        broadcast: Callable[[Tensor], object],
        logits: Tensor | None = None,
        support: int = 0,
        *,
        draft_window: int | None = None,
        adaptive: bool = False,
        unified_memory: bool = False,
    ) -> None:
        self.drafter: BatchDrafter | None = None
        self._depth = depth
        self._device = device
        self._broadcast = broadcast
        self._sparse_logits = None if logits is None else SparseLogits(logits, support)
        self._support = support = 0 if logits is None else support
        self._download = StepDownload(device, draft_window, adaptive=adaptive, unified_memory=unified_memory)
        self._deferred: _DeferredChunks | None = None
        self._drafted_slots: set[int] = set()  # the last step's slots, if the host waited for that step
        self._returned_s = 0.0  # when `propose` last returned
        self.confidences = torch.zeros(slots, depth, dtype=torch.float32, device=device) if adaptive else None
        filler_words = [0] * (1 + support) + [_FLOAT_ONE_BITS] * support  # each entry repeats token 0 at probability 1
        if adaptive:
            filler_words.append(0)
        filler = torch.tensor(filler_words, dtype=torch.int32, device="cpu")
        self._filler = filler.numpy()
        self._filler_on_device = filler.to(device)
        shape = (slots, depth, len(filler))
        pinned = self._download.copies
        self._host_message = torch.zeros(shape, dtype=torch.int32, device="cpu", pin_memory=pinned)
        self._host_message_rows = self._host_message.numpy().reshape(slots * depth, -1)
        self._device_message = self._host_message.to(device)

    def add(self, slot: int, data: Any) -> None:
        """Start drafting for a new or resumed request in `slot`. `data` is vLLM's `NewRequestData`."""
        if self.drafter is not None:
            started_s = time.perf_counter()
            self._catch_up_if_affected(self.drafter, {slot})
            self._drafted_slots.discard(slot)
            self.drafter.add(slot, data)
            self.drafter.timer.forget(slot)
            self.drafter.timer.count_blocked(time.perf_counter() - started_s)

    def finish(self, ids: Collection[str]) -> None:
        """Release the requests with these ids, after processing any work that was deferred for them."""
        if self.drafter is not None:
            started_s = time.perf_counter()
            self._catch_up_if_affected(self.drafter, self.drafter.slots_of(ids))
            self.drafter.finish(ids)
            self.drafter.timer.count_blocked(time.perf_counter() - started_s)

    def dummy_run(self, taps: Sequence[Tensor]) -> None:
        """Allocate a step's memory during the dummy run, by whose peak vLLM sizes its KV cache."""
        self._download.dummy_run(taps, len(self._device_message))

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
        """Return drafts [requests, depth] for vLLM's `InputBatch`. `last_sampled` and `temperature` are by slot.

        The host waits for the device only if a request can get drafts. Otherwise the next call processes this step.
        """
        request_count = batch.num_reqs
        drafter = self.drafter
        download = self._download
        depth = self._depth if depth is None else depth
        has_drafted = False
        tokens = request_count  # a step for which the host does not wait has verified no drafts, as a rule
        blocked_since_s = None
        if drafter is not None:
            try:
                self._record_host_time(drafter, batch)
                self._catch_up(drafter)
                if not drafter.update_pause(request_count):
                    download.start(batch, taps, sampled, rejected, last_sampled)
                    if not download.copies or (depth and drafter.up and not _has_only_chunks(batch)):
                        step_results = download.finish()
                        blocked_since_s = time.perf_counter()
                        tokens = sum(step_results.sampled)
                        self._draft(drafter, batch, step_results, depth)
                        has_drafted = True
            except Exception:
                drafter.failed()
        # All ranks know the depth. At 0, vLLM reads neither the drafts nor their q.
        drafts = self._broadcast_drafts(batch, temperature, has_drafted) if depth else self.fillers(request_count)
        if drafter is not None:
            self._returned_s = time.perf_counter()
            if blocked_since_s is not None:
                drafter.timer.count_blocked(self._returned_s - blocked_since_s)
            slots = batch.idx_mapping_np.tolist()
            drafter.timer.end_step(self._returned_s, slots, None if batch.has_prefill else tokens)
        return drafts

    def _draft(self, drafter: BatchDrafter, batch: Any, step_results: VllmStepResults, depth: int) -> None:
        """Get the drafts that follow a step, and write them into the outgoing message."""
        chunk_slots = _deferrable_chunks(batch, step_results) if self._download.copies else set()
        if chunk_slots:
            self._deferred = _DeferredChunks(step_results, set(step_results.slots) - chunk_slots, chunk_slots)
        self._write_message(step_results.slots, drafter, drafter.step(step_results, depth, left_out=chunk_slots))
        if depth:
            self._drafted_slots = {
                slot for slot, count in zip(step_results.slots, step_results.sampled, strict=False) if count
            }

    def _broadcast_drafts(self, batch: Any, temperature: Tensor, drafted: bool) -> Tensor:
        """Broadcast rank 0's drafts, or fillers unless it has `drafted`, and return them in vLLM's form."""
        request_count = batch.num_reqs
        message = self._device_message[:request_count]
        if self.drafter is not None and not drafted:
            message.copy_(self._filler_on_device)
        elif drafted and self._download.copies:
            message.copy_(self._host_message[:request_count], non_blocking=True)
        self._broadcast(message)
        if self.confidences is not None:
            self.confidences[:request_count].copy_(message[..., -1].view(torch.float32))
            message = message[..., :-1]
        if self._sparse_logits is None:
            return message.squeeze(2).long()
        tokens, ids, q = torch.split(message, [1, self._support, self._support], dim=2)
        self._sparse_logits.replace(batch.idx_mapping.long(), ids, q.view(torch.float32), temperature)
        return tokens.squeeze(2).long()

    def _record_host_time(self, drafter: BatchDrafter, batch: Any) -> None:
        """Record vLLM's host time since the last drafts, unless it may have been idle: no request has continued."""
        drafted_slots = self._drafted_slots
        self._drafted_slots = set()
        if drafted_slots and not drafted_slots.isdisjoint(batch.idx_mapping_np.tolist()):
            drafter.record_host_time(time.perf_counter() - self._returned_s)

    def _catch_up_if_affected(self, drafter: BatchDrafter, slots: set[int]) -> None:
        """Process deferred work now only if it concerns these slots, since the GPUs are idle at this point."""
        pending_slots = self._deferred.chunk_slots if self._deferred else self._download.pending_slots
        if not slots.isdisjoint(pending_slots):
            self._catch_up(drafter)

    def _catch_up(self, drafter: BatchDrafter) -> None:
        """Process what the last step has deferred. That frees the download's buffer for the next step."""
        deferred = self._deferred
        self._deferred = None
        try:
            if deferred is not None:
                drafter.step(deferred.results, depth=0, left_out=deferred.processed_slots)
            elif self._download.is_pending:
                drafter.step(self._download.finish(), depth=0)
        except Exception:
            drafter.failed()

    def _write_message(self, slots: Sequence[int], drafter: BatchDrafter, replies: RoundProposals) -> None:
        """Write the proposals into the outgoing message, in the order of `slots`, with fillers for missing drafts."""
        depth = self._depth
        support = self._support
        proposals = replies.proposals
        rows = self._host_message_rows[: len(slots) * depth]
        tokens = [0] * (len(slots) * depth)
        first_row_by_slot = dict(zip(slots, range(0, len(rows), depth), strict=True))
        for slot, proposal in proposals.items():
            tokens[first_row_by_slot[slot] : first_row_by_slot[slot] + len(proposal.tokens)] = proposal.tokens
        if len(self._filler) > 1:
            rows[:] = self._filler
        rows[:, 0] = tokens
        if self.confidences is not None:
            column = rows[:, -1].view(np.float32)
            for slot in proposals:
                confidences = drafter.confidences(replies, slot)
                column[first_row_by_slot[slot] : first_row_by_slot[slot] + len(confidences)] = confidences
        for table in replies.tables:
            source_rows: list[int] = []
            message_rows: list[int] = []
            for slot, start in table.starts.items():
                draft_count = len(proposals[slot].tokens) if slot in proposals else 0
                source_rows += range(start, start + draft_count)
                message_rows += range(first_row_by_slot[slot], first_row_by_slot[slot] + draft_count)
            ids, q = table.widened(support)
            table_rows = np.concatenate([ids, q.view(np.int32)], axis=1)
            rows[message_rows, 1 : 1 + 2 * support] = table_rows.take(source_rows, axis=0)


def _has_only_chunks(batch: Any) -> bool:
    """Return whether no request of the step decodes or ends its prompt. vLLM asks for drafts even then."""
    if not batch.has_prefill:
        return False
    scheduled_tokens = np.diff(batch.query_start_loc_np[: batch.num_reqs + 1])
    return bool((batch.num_computed_prefill_tokens_np + scheduled_tokens < batch.prefill_len_np).all())


def _deferrable_chunks(batch: Any, step_results: VllmStepResults) -> set[int]:
    """Return the slots of the prefill chunks whose taps no draft of this step depends on.

    There are none if a request ends its prompt, because it may have hit a prefix that one of the chunks computes.
    """
    if not batch.has_prefill:
        return set()
    prefilling = np.flatnonzero(batch.num_computed_prefill_tokens_np < batch.prefill_len_np).tolist()
    if any(step_results.sampled[index] for index in prefilling):
        return set()
    return {step_results.slots[index] for index in prefilling}


class SparseLogits:
    """Writes sparse rows into vLLM's dense q, and clears only the entries that the slot's last rows had."""

    def __init__(self, logits: Tensor, support: int) -> None:
        slots, depth, vocab = logits.shape
        self._flat_logits = logits.view(-1)
        self._row_starts = torch.arange(slots * depth, device=logits.device).view(slots, depth, 1) * vocab
        self._written_indices = self._row_starts.repeat(1, 1, support)
        logits[..., 0] = 0.0

    def replace(self, slots: Tensor, ids: Tensor, q: Tensor, temperature: Tensor) -> None:
        """Replace these slots' rows. vLLM divides by the temperature T before its softmax, so the logits are T ln q."""
        flat_indices = self._row_starts.index_select(0, slots) + ids
        logits = q.log().mul_(temperature.index_select(0, slots).view(-1, 1, 1))
        self._flat_logits.index_fill_(0, self._written_indices.index_select(0, slots).view(-1), -math.inf)
        self._flat_logits.scatter_(0, flat_indices.view(-1), logits.reshape(-1))
        self._written_indices.index_copy_(0, slots, flat_indices)

"""Mirrors vLLM's running requests on dspark's remote draft workers, and gets their drafts. It runs on rank 0's host.

The *tap memory* caches taps on the host. A request without drafts gets fillers, which vLLM verifies too.

vLLM calls from one thread, and only while it has work. Another thread keeps the links alive meanwhile, and a lock makes
them take turns. An exception for one request ends that request's drafting and nothing else.

A prompt with taps for more than 256 positions gets fillers until the worker has them all, so that it delays neither its
own first token nor other requests. After a prefix hit or a preemption, the taps come from the tap memory. If they are
gone, the drafter's context begins after the cached part. A draft model gets all tokens instead.
"""

import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from dspark_spark.drafting.client import Ask, DraftClient
from dspark_spark.drafting.decode_time import DraftWait
from dspark_spark.drafting.leases import DraftLease, WorkerStatus
from dspark_spark.drafting.reply_reader import RoundProposals
from dspark_spark.monitoring.link_reporter import LinkReporter
from dspark_spark.monitoring.metrics import RoundRecord, ServerMetrics
from dspark_vllm.confidences import confidences_for_vllm
from dspark_vllm.images import apply_images
from dspark_vllm.load import LoadPause
from dspark_vllm.requests import PrefixOwners, TrackedRequest, VllmStepResults, new_request
from dspark_vllm.step_timer import StepTimer

logger = logging.getLogger(__name__)

HEARTBEAT_POLL_S = 0.1
TAPS_BEFORE_ROUND = 256
"""The limit on prompt taps sent to a worker before a round, which has to wait for them."""
TAPS_AFTER_ROUND = 512
"""The limit on prompt taps sent after a round, while vLLM computes."""


class BatchDrafter:
    """Gets drafts for vLLM's running batch.

    - `running` is vLLM's own table of slots by request id.
    - `history(slot, start, end)` returns a request's tokens between two positions.
    - With `rows`, proposals carry their draft distributions.
    - `max_drafted_batch` is the largest batch that vLLM wants drafts for.
    - `min_shared_hit_tokens` is the shortest prefix cache hit that is known to come from another request.
    - `on_availability` is called with whether any worker is up, whenever that may have changed.
    """

    def __init__(
        self,
        client: DraftClient,
        metrics: ServerMetrics,
        running: Mapping[str, int],
        history: Callable[[int, int, int], list[int]],
        *,
        rows: bool,
        max_drafted_batch: float = math.inf,
        min_shared_hit_tokens: float = 1,
        on_availability: Callable[[bool], None] = lambda up: None,
    ) -> None:
        self.failures = 0
        self.timer = StepTimer(metrics)
        self._client = client
        self._metrics = metrics
        self._running = running
        self._needs_distributions = rows
        self._history = history
        self._pause = LoadPause(max_drafted_batch)
        self._on_availability = on_availability
        self._requests: dict[int, TrackedRequest] = {}
        self._owners = PrefixOwners(min_shared_hit_tokens)
        self._tally = RoundRecord()
        self._reporter = LinkReporter(metrics)
        self._verdicts: list[tuple[int, int, int]] = []  # per proposal: drafts made, tokens kept, drafts rejected
        self._lock = threading.Lock()

    @property
    def up(self) -> bool:
        return self._client.link.up

    def add(self, slot: int, data: Any) -> None:
        """Start tracking a new or resumed request in `slot`. `data` is vLLM's `NewRequestData`."""
        with self._lock, self._catching_failures():
            self._remove(slot)
            request = new_request(data, self._needs_distributions, self._client.drafter.draft_temperature)
            if request is None:
                return
            vocab_size = self._client.drafter.config.vocab_size
            apply_images(request, data.mm_features, vocab_size, reads_taps=self._client.taps is not None)
            self._requests[slot] = request
            if self._client.reads_tokens:  # such a drafter may keep what it has computed for a prefix
                request.owner = self._owners.find_owner(data)
            if self._client.taps is None and not self._pause.is_paused:  # the worker prefills meanwhile
                self._remove_preempted()
                self._client.link.pump()
                self._client.context(self._begin_lease(slot, request), send=True)

    def finish(self, ids: Collection[str]) -> None:
        """Release the requests that have ended or were aborted."""
        with self._lock, self._catching_failures():
            for slot in self.slots_of(ids):
                self._remove(slot)
        self.publish()

    def slots_of(self, ids: Collection[str]) -> set[int]:
        return {slot for slot, request in self._requests.items() if request.id in ids}

    def update_pause(self, requests: int) -> bool:
        """Return whether speculation pauses at this batch size. A pause ends all leases, as their taps get a gap."""
        was_paused = self._pause.is_paused
        if not self._pause.update(requests):
            return False
        with self._lock:
            self._tally.target_only["load"] += requests
            if not was_paused:
                for request in self._requests.values():
                    self._end_lease(request)
        return True

    def step(self, results: VllmStepResults, depth: int, left_out: Collection[int] = ()) -> RoundProposals:
        """Process a step's results, except for the slots `left_out`, and wait for up to `depth` drafts per request."""
        with self._lock:
            started_s = time.perf_counter()
            client = self._client
            link = self._client.link
            if preempted_slots := self._find_preempted():
                self._cache_last_taps(results, preempted_slots.difference(left_out))
                self._remove_preempted()
            link.pace(None if client.taps is None else TAPS_BEFORE_ROUND)
            link.pump()
            asks, prefill_chunks = self._prepare_asks(results, depth, left_out)
            pending = client.ask(asks)
            sent_s = time.perf_counter()
            replies = client.collect(pending, rows=False, tables=self._needs_distributions)
            tally = self._tally  # `target_only` counts the requests that decode without drafts, by cause
            for slot, draft_request in pending.asked.items():
                if (proposal := replies.proposals.get(slot)) is None:
                    tally.count_requested(draft_request.depth)
                    tally.target_only["discarded"] += 1
                elif proposal.tokens:
                    self._requests[slot].drafts = proposal.tokens
                else:  # a draft model is still prefilling, so nothing will be verified
                    tally.count_requested(0)
            tally.audits_passed += replies.audits_passed
            tally.audits_failed += replies.audits_failed
            if pending.asked:
                link_s = max(0.0, time.perf_counter() - sent_s - replies.drafter_s)
                self._metrics.record_stages({"send": sent_s - started_s, "drafter": replies.drafter_s, "link": link_s})
                is_answered = len(replies.proposals) == len(pending.asked)
                self.timer.count_wait(DraftWait.of(replies.drafter_s, link_s, is_answered=is_answered))
            if prefill_chunks or pending.reasons:
                tally.target_only.update(pending.reasons.values())
                self._send_after_round(prefill_chunks, pending.reasons)
            self._on_availability(link.up)
            return replies

    def confidences(self, replies: RoundProposals, slot: int) -> list[float]:
        """Return the confidences that vLLM gets for a proposal of the last step."""
        return confidences_for_vllm(replies.confidences[slot], self._requests[slot].seeded)

    def record_host_time(self, seconds: float) -> None:
        """Record vLLM's time from the last drafts to its next call. Async scheduling cannot hide it here."""
        self._metrics.record_stages({"vllm_host": seconds})

    def publish(self) -> None:
        """Update the metrics. `step` only tallies, since the GPUs are idle while it runs."""
        with self._lock, self._catching_failures():
            tally = self._tally
            self._tally = RoundRecord()
            link = self._client.link
            verdicts = Counter(self._verdicts)
            self._verdicts = []
            for (drafts, kept, rejected), times in verdicts.items():
                tally.count_requested(drafts, times)
                tally.count_verified(min(drafts, kept - 1 + rejected), min(drafts, kept - 1), times=times)
            tally.discards.update(link.counts.discards)
            link.counts.discards.clear()
            if tally != RoundRecord():
                self._metrics.record_round(tally)
            self._reporter.publish(link)

    def failed(self) -> None:
        """Count the current exception. Only the 1st, 2nd, 4th, ... is logged, since it may recur in every step."""
        self.failures += 1
        self._metrics.record_round(RoundRecord(target_only=Counter(plugin_error=1)))
        if self.failures.bit_count() == 1:
            logger.exception("drafting failed (%d times so far); answers stay right without it", self.failures)

    @contextmanager
    def heartbeats(self, watch: Callable[[Sequence[WorkerStatus]], None]) -> Iterator[None]:
        """Run a thread that sends PINGs, reconnects, publishes metrics, and passes the workers' status to `watch`."""
        stop = threading.Event()

        def run() -> None:
            while not stop.wait(HEARTBEAT_POLL_S):
                with self._lock, self._catching_failures():
                    self._client.link.pump()
                    self._on_availability(self.up)
                    watch(self._client.link.workers)
                self.publish()

        thread = threading.Thread(target=run, name="dspark-heartbeats", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            self._on_availability(True)  # the next engine of this process begins without an outage

    def _prepare_asks(
        self, step_results: VllmStepResults, depth: int, left_out: Collection[int]
    ) -> tuple[list[Ask], list[tuple[DraftLease, int]]]:
        """Return what to ask the workers for, and each lease that is still in its prompt, with its chunk's length."""
        asks = []
        chunks = []
        slots, starts, sampled, rejected, ids, positions, anchors, skipped, _ = step_results
        first_positions = [positions[start] for start in starts[:-1]]
        # Go in order of position, since a request can hit a prefix that another request computes in this same step.
        for first_position, slot, start, end, sampled_count, rejected_count in sorted(
            zip(first_positions, slots, starts, starts[1:], sampled, rejected, strict=False)
        ):
            if slot in left_out or (request := self._requests.get(slot)) is None:
                continue
            end -= rejected_count
            kept_ids = ids[start:end]
            try:
                accepted = self._record_verdict(request, first_position, kept_ids, rejected_count)
                lease = self._advance(request, slot, first_position, kept_ids, anchors[slot] if sampled_count else None)
                if slot in skipped and self._client.taps is not None:
                    self._client.taps.skip(lease, skipped[slot])
                    start += skipped[slot]
                if start < end:
                    self._client.contexts.extend(lease, *step_results.taps(start, end))
            except Exception:
                self.failed()
                self._remove(slot)
                continue
            tokens_left = request.max_length - len(request.tokens.ids)
            if not sampled_count:
                chunks.append((lease, end - start))
            elif depth and tokens_left > 1:
                asks.append(Ask(lease, depth if depth < tokens_left else tokens_left - 1, accepted))
            elif tokens_left > 0:
                self._tally.target_only["budget" if tokens_left == 1 else self._target_only_cause(len(slots))] += 1
        return asks, chunks

    def _target_only_cause(self, requests: int) -> str:
        if requests > self._pause.max_drafted_batch:
            return "load"
        return "budget" if self.up else "worker_down"

    def _send_after_round(self, chunks: Sequence[tuple[DraftLease, int]], reasons: Mapping[int, str]) -> None:
        """Send pending context. A prefill chunk may go whole, since the worker has time during the next chunk."""
        link = self._client.link
        if self._client.taps is not None:
            link.pace(TAPS_AFTER_ROUND + sum(rows for _, rows in chunks))
        seeding = [self._requests[slot].lease for slot, reason in reasons.items() if reason == "seeding"]
        for lease in (*seeding, *(lease for lease, _ in chunks)):
            if lease is not None and self._client.contexts.is_needed(lease):
                link.feed(lease)

    def _record_verdict(
        self, request: TrackedRequest, first_position: int, kept_ids: list[int], rejected: int
    ) -> int | None:
        """Record how the last proposal fared. Return its accepted drafts, or None if fillers were accepted too."""
        if (drafts := request.drafts) is None:
            return None
        if first_position != len(request.tokens.ids) - 1:
            self._discard_unverified_drafts(request)
            return None
        request.drafts = None
        accepted = len(kept_ids) - 1
        self._verdicts.append((len(drafts), accepted + 1, rejected))
        return accepted if kept_ids[1:] == drafts[:accepted] else None

    def _advance(
        self, request: TrackedRequest, slot: int, first_position: int, kept_ids: list[int], anchor: int | None
    ) -> DraftLease:
        """Add a step's tokens to the request, and return its lease. `anchor` is the newly sampled token, if any."""
        tokens = request.tokens.ids
        lease = request.lease
        if first_position > len(tokens):  # after a pause
            tokens.fromlist(self._history(slot, len(tokens), first_position))
        tokens.fromlist(kept_ids[len(tokens) - first_position :])
        if anchor is not None:
            del tokens[first_position + len(kept_ids) :]
            tokens.append(anchor)
        # vLLM may recompute positions, as after a failed KV transfer. The worker's context is then out of date.
        if lease is None or first_position != request.computed or lease.context_end >= len(tokens):
            self._end_lease(request)
            request.computed = first_position
            lease = self._begin_lease(slot, request)
        request.computed += len(kept_ids)
        return lease

    def _begin_lease(self, slot: int, request: TrackedRequest) -> DraftLease:
        request.lease = self._client.begin(
            slot,
            request.tokens,
            lane=request.lane,
            temperature=request.temperature,
            seed=request.seed,
            computed=request.computed,
            salt=None if self._client.taps is None else request.salt,  # tokens are the same under any adapter
            owner=request.owner,
            text_start=request.text_start,
        )
        return request.lease

    def _find_preempted(self) -> set[int]:
        """Return the slots whose requests vLLM has preempted. vLLM does not tell a speculator about that."""
        return {slot for slot, request in self._requests.items() if self._running.get(request.id) != slot}

    def _cache_last_taps(self, step_results: VllmStepResults, preempted_slots: set[int]) -> None:
        """Store the taps of a deferred step for the requests that have been preempted since.

        vLLM's prefix cache has that step, so a request that resumes without its taps would lose its whole context.
        """
        if self._client.taps is None:
            return
        stored_slots = {
            slot
            for slot, start in zip(step_results.slots, step_results.starts, strict=False)
            # After a pause, the missing tokens would have to come from a slot that may be another request's by now.
            if slot in preempted_slots and step_results.positions[start] <= len(self._requests[slot].tokens.ids)
        }
        self._prepare_asks(step_results, 0, left_out=set(step_results.slots) - stored_slots)

    def _remove_preempted(self) -> None:
        for slot in self._find_preempted():
            self._remove(slot)

    def _remove(self, slot: int) -> None:
        if (request := self._requests.pop(slot, None)) is not None:
            self._end_lease(request)

    def _end_lease(self, request: TrackedRequest) -> None:
        self._discard_unverified_drafts(request)
        lease = request.lease
        request.lease = None
        if lease is not None:
            self._client.end(lease)

    def _discard_unverified_drafts(self, request: TrackedRequest) -> None:
        drafts = request.drafts
        request.drafts = None
        if drafts is not None:
            self._tally.count_requested(len(drafts))
            self._tally.discards["cancelled"] += 1

    @contextmanager
    def _catching_failures(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self.failed()

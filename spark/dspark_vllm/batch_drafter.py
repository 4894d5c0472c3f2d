"""Follows vLLM's requests with a drafting client, on the host of rank 0.

vLLM calls from one thread, and only while it has work; another thread keeps the links alive meanwhile, and a lock makes
them take turns. An exception for one request ends that request's drafting and nothing else.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from dspark_spark.drafting.client import Ask, DraftClient
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.monitoring.metrics import Metrics, RoundRecord
from dspark_spark.monitoring.tally import LinkReporter, Tally
from dspark_vllm.requests import Computed, PrefixOwners, Request, new_request

logger = logging.getLogger(__name__)

PUMP_S = 0.1


class BatchDrafter:
    """running: vLLM's own table of slots by request id. rows: proposals carry their q."""

    def __init__(self, client: DraftClient, metrics: Metrics, running: Mapping[str, int], *, rows: bool) -> None:
        self.failures = 0
        self._client, self._metrics, self._running, self._rows = client, metrics, running, rows
        self._requests: dict[int, Request] = {}
        self._owners = PrefixOwners()
        self._tally, self._reporter = Tally(), LinkReporter(metrics)
        self._lock = threading.Lock()

    def add(self, slot: int, data: Any) -> None:
        """A new or resumed request has the slot. data: vLLM's `NewRequestData`."""
        with self._lock, self._contained():
            self._remove(slot)
            if (request := new_request(data, self._rows, self._client.drafter.draft_temperature)) is None:
                return
            self._requests[slot] = request
            if self._client.taps is None:  # the worker takes the prompt in while the target does
                self._remove_preempted()
                request.salt = self._owners.of(data)
                self._client.link.pump()
                self._client.context(self._lease(slot, request), send=True)

    def finish(self, ids: Collection[str]) -> None:
        """These requests have ended or were aborted."""
        with self._lock, self._contained():
            for slot in [slot for slot, request in self._requests.items() if request.id in ids]:
                self._remove(slot)
            self._record({})

    def step(self, batch: Sequence[Computed], depth: int) -> dict[int, Proposal]:
        """Take in what the target has computed, and wait for the next drafts. Returns proposals by slot."""
        with self._lock:
            started = time.perf_counter()
            self._remove_preempted()
            self._client.link.pump()
            pending = self._client.ask(self._asks(batch, depth))
            sent = time.perf_counter()
            answers, tally = self._client.collect(pending, rows=self._rows), self._tally
            for slot, asked in pending.asked.items():
                if (proposal := answers.proposals.get(slot)) is None:
                    tally.asked(asked.depth)
                    tally.target_only["discarded"] += 1
                elif proposal.tokens:
                    self._requests[slot].drafts = proposal.tokens
                else:  # a draft model that is still taking the prompt in; there will be no verdict to count
                    tally.asked(0)
            tally.target_only.update(pending.reasons.values())
            tally.audits_passed, tally.audits_failed = answers.audits_passed, answers.audits_failed
            link_s = max(0.0, time.perf_counter() - sent - answers.drafter_s)
            stages = {"send": sent - started, "drafter": answers.drafter_s, "link": link_s}
            self._record(stages if pending.asked else {})
            return answers.proposals

    def failed(self) -> None:
        """Count the exception at hand. Only the 1st, 2nd, 4th, ... is logged, since one may come in every step."""
        self.failures += 1
        self._metrics.record_round(RoundRecord(target_only={"plugin_error": 1}))
        if self.failures.bit_count() == 1:
            logger.exception("drafting failed (%d times so far); answers stay right without it", self.failures)

    @contextmanager
    def heartbeats(self) -> Iterator[None]:
        """Meanwhile a thread sends PINGs, reconnects, and publishes the state of the pool."""
        stop = threading.Event()

        def run() -> None:
            while not stop.wait(PUMP_S):
                with self._lock, self._contained():
                    self._client.link.pump()
                    self._reporter.publish(self._client.link)

        thread = threading.Thread(target=run, name="dspark-heartbeats", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def _asks(self, batch: Sequence[Computed], depth: int) -> list[Ask]:
        asks = []
        # By position: a request can hit a prefix that another one has computed in this same step.
        for computed in sorted(batch, key=lambda one: one.first):
            if (request := self._requests.get(computed.slot)) is None:
                continue
            try:
                accepted = self._verdict(request, computed)
                lease = self._advance(request, computed)
            except Exception:
                self.failed()
                self._remove(computed.slot)
                continue
            room = request.longest - len(request.tokens)
            if computed.anchor is None or room <= 0:
                continue
            if depth and room > 1:
                asks.append(Ask(lease, min(depth, room - 1), accepted))
            else:
                self._tally.target_only["budget"] += 1
        return asks

    def _verdict(self, request: Request, computed: Computed) -> int | None:
        """Count the last proposal. Returns how many drafts it had accepted; None if fillers were accepted too."""
        drafts, request.drafts, accepted = request.drafts, [], len(computed.tokens) - 1
        if not drafts:
            return None
        self._tally.asked(len(drafts))
        if computed.first != len(request.tokens) - 1:
            self._tally.discards["cancelled"] += 1
            return None
        self._tally.judged(min(len(drafts), accepted + computed.rejected), min(len(drafts), accepted))
        return accepted if computed.tokens[1:] == drafts[:accepted] else None

    def _advance(self, request: Request, computed: Computed) -> DraftLease:
        tokens, first, lease = request.tokens, computed.first, request.lease
        if first > len(tokens):
            raise ValueError(f"request {request.id} goes on at position {first}, and {len(tokens)} tokens are known")
        tokens += computed.tokens[len(tokens) - first :]
        if computed.anchor is not None:
            tokens[first + len(computed.tokens) :] = [computed.anchor]
        # vLLM goes back, for instance after a failed KV transfer. It may then take back tokens that a worker has.
        if lease is not None and (first != request.computed or lease.known >= len(tokens)):
            self._client.end(lease)
            request.lease = None
        request.computed = first
        lease = self._lease(computed.slot, request)
        self._client.context(lease, *computed.taps, send=computed.anchor is None)
        request.computed += len(computed.tokens)
        return lease

    def _lease(self, slot: int, request: Request) -> DraftLease:
        if request.lease is None:
            request.lease = self._client.begin(
                slot,
                request.tokens,
                lane=request.lane,
                temperature=request.temperature,
                seed=request.seed,
                computed=request.computed,
                salt=request.salt,
            )
        return request.lease

    def _remove_preempted(self) -> None:
        """vLLM does not tell of a preemption."""
        for slot in [slot for slot, request in self._requests.items() if self._running.get(request.id) != slot]:
            self._remove(slot)

    def _remove(self, slot: int) -> None:
        request = self._requests.pop(slot, None)
        if request is None or request.lease is None:
            return
        if request.drafts:
            self._tally.asked(len(request.drafts))
            self._tally.discards["cancelled"] += 1
        self._client.end(request.lease)

    def _record(self, stages: Mapping[str, float]) -> None:
        tally, self._tally = self._tally, Tally()
        tally.discards.update(self._client.link.discards)
        self._client.link.discards.clear()
        self._metrics.record_round(tally.record(stages))

    @contextmanager
    def _contained(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self.failed()

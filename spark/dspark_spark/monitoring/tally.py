"""Counts what happens in one engine step, and turns the totals of the connection to draft workers into metrics.

A *proposal* is the draft tokens of one request in one round. As in vLLM's metrics, the fields `drafts` and
`verified_drafts` count proposals, while `drafted` and `verified` count tokens. `RoundRecord` describes the others.

Invariant: proposals asked for = proposals verified + proposals discarded.
"""

import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from dspark_spark.drafting.decode_time import NO_DECODE_TIME, DecodeTime
from dspark_spark.drafting.leases import WorkerStatus
from dspark_spark.drafting.source import DraftSource
from dspark_spark.monitoring.metrics import NO_LOOKUPS, LookupCounts, RoundRecord, ServerMetrics


@dataclass
class StepTally:
    """What happened in one engine step."""

    drafts: int = 0
    drafted: int = 0
    verified: int = 0
    verified_drafts: int = 0
    per_position: list[int] = field(default_factory=list)
    target_only: Counter[str] = field(default_factory=Counter)
    discards: Counter[str] = field(default_factory=Counter)
    identity_failures: int = 0
    audits_passed: int = 0
    audits_failed: int = 0
    prefix_queries: int = 0
    prefix_hits: int = 0
    preemptions: int = 0
    lookups: LookupCounts = NO_LOOKUPS
    decode_time: DecodeTime = NO_DECODE_TIME

    def count_requested(self, depth: int, times: int = 1) -> None:
        """Count `times` requests for a proposal of `depth` tokens."""
        self.drafts += times
        self.drafted += depth * times

    def count_verified(self, depth: int, accepted: int, *, from_lookup: bool = False, times: int = 1) -> None:
        """Count `times` verified proposals of `depth` tokens, of which the first `accepted` were accepted."""
        if from_lookup:
            earlier = self.lookups
            self.lookups = LookupCounts(
                proposals=earlier.proposals + times,
                tokens=earlier.tokens + depth * times,
                accepted=earlier.accepted + accepted * times,
                first_accepted=earlier.first_accepted + times if accepted else earlier.first_accepted,
            )
        self.verified += depth * times
        if depth > 0:
            self.verified_drafts += times
        self.per_position += [0] * (accepted - len(self.per_position))
        for position in range(accepted):
            self.per_position[position] += times

    def record(self, stage_seconds: Mapping[str, float]) -> RoundRecord:
        """Return the counts and the step's `stage_seconds` as a record for the metrics."""
        return RoundRecord(
            drafts=self.drafts,
            drafted_tokens=self.drafted,
            verified_drafts=self.verified_drafts,
            verified_tokens=self.verified,
            accepted_per_position=tuple(self.per_position),
            discards=self.discards,
            target_only=self.target_only,
            residual_identity_failures=self.identity_failures,
            stage_seconds=stage_seconds,
            audits_passed=self.audits_passed,
            audits_failed=self.audits_failed,
            prefix_queries=self.prefix_queries,
            prefix_hits=self.prefix_hits,
            preemptions=self.preemptions,
            lookups=self.lookups,
            decode_time=self.decode_time,
        )


class LinkReporter:
    """Adds to the metrics what the counters of the workers' link have gained since the last `publish`."""

    def __init__(self, metrics: ServerMetrics) -> None:
        self._metrics = metrics
        self._reconnects = 0
        self._generation_bumps = 0
        self._sent_bytes = 0
        self._drops: dict[str, int] = {}
        self._workers: tuple[WorkerStatus, ...] = ()

    def publish(self, link: DraftSource) -> None:
        self._metrics.set_worker_up(link.up)
        for _ in range(link.reconnects - self._reconnects):
            self._metrics.record_worker_reconnect()
        if link.generation_bumps > self._generation_bumps:
            self._metrics.record_generation_bump(link.generation_bumps - self._generation_bumps)
        self._metrics.record_sent(link.sent_bytes - self._sent_bytes)
        self._reconnects = link.reconnects
        self._generation_bumps = link.generation_bumps
        self._sent_bytes = link.sent_bytes
        if (drops := dict(link.drops)) != self._drops:
            for cause, count in drops.items():
                if new_drops := count - self._drops.get(cause, 0):
                    self._metrics.record_wire_drop(cause, new_drops)
            self._drops = drops
        self._publish_pool(link)

    def _publish_pool(self, link: DraftSource) -> None:
        workers = link.workers
        self._metrics.rules.tick(workers, time.monotonic())
        if workers != self._workers:
            self._workers = workers
            self._metrics.set_pool(workers)
        for cause, count in link.failovers.items():
            self._metrics.record_failover(cause, count)
        for cause, count in link.proxy_restarts.items():
            self._metrics.proxy_restarts.labels(cause).inc(count)
        for seconds in link.respeculations:
            self._metrics.record_respeculation(seconds)
        link.failovers.clear()
        link.proxy_restarts.clear()
        link.respeculations.clear()

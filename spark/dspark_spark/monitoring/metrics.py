"""The server's Prometheus metrics, with the prefix `dspark:`. The engine thread and the HTTP endpoint write to them.

As in vLLM's metrics, "drafts" in a name counts proposals, and not tokens. Lookup drafts come from prompt lookup instead
of a draft worker.

The series of every draft position exists from the start, so that a drafter that does nothing shows as zeros.
"""

import collections
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import NamedTuple, get_args

from msgspec import Struct, field
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    Metric,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from dspark.process.health.alarms import Alarms
from dspark.process.health.process_metrics import ProcessCollector
from dspark_proto.transports.base import ProxyLostError
from dspark_spark.drafting.decode_time import NO_DECODE_TIME, DecodeStep
from dspark_spark.drafting.leases import WorkerState, WorkerStatus
from dspark_spark.monitoring.alarm import AlarmRules
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR, FINISH_LENGTH, FINISH_STOP
from dspark_spark.monitoring.recent_decoding import RecentDecoding
from dspark_spark.monitoring.waiting_requests import WaitingRequests

# A `_created` series beside every counter would double the page and tell when the process started.
disable_created_metrics()  # type: ignore[no-untyped-call]

CONTENT_TYPE = CONTENT_TYPE_LATEST

PREFIX = "dspark:"
# The bucket bounds of the histograms.
_REQUEST_SECONDS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0)
_TOKEN_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.2, 0.5, 1.0, 2.5)
_RECOVERY_SECONDS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0)
_STAGE_SECONDS = (0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0)


class LookupCounts(NamedTuple):
    """The verified lookup drafts of a round. `first_accepted` counts the proposals whose first draft was accepted."""

    proposals: int = 0
    tokens: int = 0
    accepted: int = 0
    first_accepted: int = 0


NO_LOOKUPS = LookupCounts()


class PrefixCounts(NamedTuple):
    """The tokens that the prefix cache has restored and evicted so far, and what it has offloaded (*saved*) to RAM."""

    restored: int = 0
    evicted: int = 0
    saved_texts: int = 0
    saved_bytes: int = 0
    restored_from_disk: int = 0
    """The tokens that came from disk. Unlike the other totals, it restarts at 0 when the target is reloaded."""


class RoundRecord(Struct):
    """The counts of one engine step, summed over its requests. Drafted tokens are verified, discarded, or cut early.

    A *proposal* is the draft tokens of one request in one round. Each one asked for is either verified or discarded.
    """

    drafts: int = 0
    """The proposals that were verified or discarded. `drafted_tokens` counts their tokens."""
    drafted_tokens: int = 0
    verified_tokens: int = 0
    accepted_per_position: list[int] = []
    """The number of requests whose draft token at each position was accepted."""
    discards: collections.Counter[str] = field(default_factory=collections.Counter)
    """The proposals that were discarded entirely, by cause."""
    target_only: collections.Counter[str] = field(default_factory=collections.Counter)
    """The requests that decoded one token without a proposal, by cause."""
    residual_identity_failures: int = 0
    """The rejected drafts that could not be resampled, because the target or draft distribution had a wrong total."""
    stage_seconds: Mapping[str, float] = {}
    """The wall time of each stage, such as validate, verify, sample and commit."""
    audits_passed: int = 0
    """The drafts for which repeating the worker's random draw gave the same token. `audits_failed` has the others."""
    audits_failed: int = 0
    verified_drafts: int = 0
    """The proposals that the target verified. `verified_tokens` counts the draft tokens that it verified."""
    prefix_queries: int = 0
    """The prompt tokens of new requests, of which `prefix_hits` were cached."""
    prefix_hits: int = 0
    preemptions: int = 0
    lookups: LookupCounts = NO_LOOKUPS
    decode_time: DecodeStep | None = None

    def count_requested(self, depth: int, times: int = 1) -> None:
        """Count `times` requests for a proposal of `depth` tokens."""
        self.drafts += times
        self.drafted_tokens += depth * times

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
        self.verified_tokens += depth * times
        if depth > 0:
            self.verified_drafts += times
        self.accepted_per_position += [0] * (accepted - len(self.accepted_per_position))
        for position in range(accepted):
            self.accepted_per_position[position] += times


class WorkerSeries:
    """A collector with a series for each draft worker, built at each scrape. An unknown figure gets no series."""

    # Each has its type, name and help text, the field of `WorkerStatus` that it shows, and a divisor for its unit.
    _FAMILIES = (
        (GaugeMetricFamily, "leases", "Requests that a worker drafts for", "leases", 1),
        (CounterMetricFamily, "draft_tokens", "Draft tokens of a worker", "drafted", 1),
        (CounterMetricFamily, "verified_tokens", "Draft tokens of a worker that were verified", "verified", 1),
        (CounterMetricFamily, "accepted_tokens", "Draft tokens of a worker that were accepted", "accepted", 1),
        (GaugeMetricFamily, "used", "1 while a worker is chosen to draft", "is_used", 1),
        (GaugeMetricFamily, "round_trip_seconds", "Round trip of the link to a worker", "round_trip_ms", 1000),
        (GaugeMetricFamily, "gain_ratio", "Speedup of a worker over the local drafter", "gain", 1),
        (GaugeMetricFamily, "freed_bytes", "Memory freed by stopping the local drafter", "freed_bytes", 1),
    )
    _SUMMED = ("leases", "drafted", "verified", "accepted")
    """The fields that are added up if a leaving worker and its successor share an address. Others show the later."""
    _DRAFTER_COUNTERS = (
        ("verified_tokens", "Draft tokens of a drafter that were verified", "verified"),
        ("accepted_tokens", "Draft tokens of a drafter that were accepted", "accepted"),
        ("decode_seconds", "Time of the rounds for which a drafter was asked", "decode_s"),
        ("decode_without_drafts_seconds", "Estimated time of their tokens without drafts", "decode_without_drafts_s"),
    )

    def __init__(self) -> None:
        self.workers: Sequence[WorkerStatus] = ()

    def collect(self) -> Iterator[Metric]:
        workers = self.workers
        for family_class, name, help_text, status_field, divisor in self._FAMILIES:
            values: dict[str, float] = {}
            for worker in workers:
                if (value := getattr(worker, status_field)) is not None:
                    earlier_value = values.get(worker.address, 0) if status_field in self._SUMMED else 0
                    values[worker.address] = earlier_value + value / divisor
            family = family_class(f"{PREFIX}pool_{name}", help_text, labels=["worker"])
            for address, value in values.items():
                family.add_metric([address], value)
            yield family
        by_labels = {(worker.drafter, worker.address): worker for worker in workers if worker.drafter}
        for name, help_text, status_field in self._DRAFTER_COUNTERS:
            counter = CounterMetricFamily(f"{PREFIX}drafter_{name}", help_text, labels=["drafter", "worker"])
            for labels, worker in by_labels.items():
                counter.add_metric(labels, getattr(worker, status_field))
            yield counter


def _value(series: Counter | Gauge) -> float:
    """Return the value of a series without labels."""
    (family,) = series.collect()
    return family.samples[0].value


class ServerMetrics:
    """All series of one process, in a separate registry."""

    def __init__(self, num_speculative_tokens: int) -> None:
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self.alarms = Alarms(self._registry, AlarmRules.NAMES)
        self.rules = AlarmRules(self.alarms)
        self._prefixes = PrefixCounts()
        self._drafters: set[str] = set()
        self.recent = RecentDecoding()
        """The last seconds of decoding. It starts anew with other drafters, so that their speedup is their own."""
        self._make_request_series()
        self._make_speculation_series(num_speculative_tokens)
        self._make_link_series()

    # The engine thread's side.

    def record_round(self, record: RoundRecord) -> None:
        """Add one round. A position beyond `num_speculative_tokens` gets its series when it first occurs."""
        if record.prefix_queries or record.preemptions:
            self._prefix_queries.inc(record.prefix_queries)
            self._prefix_hits.inc(record.prefix_hits)
            self._preemptions.inc(record.preemptions)
        for counter, count in (
            (self._drafts, record.drafts),
            (self._drafted_tokens, record.drafted_tokens),
            (self._verified_drafts, record.verified_drafts),
            (self._verified_tokens, record.verified_tokens),
            (self._accepted_tokens, sum(record.accepted_per_position)),
            (self._residual_identity_failures, record.residual_identity_failures),
            (self._audits_passed, record.audits_passed),
            (self._audits_failed, record.audits_failed),
        ):
            if count:  # incrementing by 0 would take as long as any increment
                counter.inc(count)
        if record.decode_time is not None:
            self.record_decode_step(record.decode_time)
        for position, count in enumerate(record.accepted_per_position):
            self._accepted_per_position.labels(str(position)).inc(count)
        for reason, count in record.discards.items():
            self._discards.labels(reason).inc(count)
        for reason, count in record.target_only.items():
            self._target_only_steps.labels(reason).inc(count)
        self.record_stages(record.stage_seconds)
        first_accepted = record.accepted_per_position[0] if record.accepted_per_position else 0
        lookups = record.lookups
        if lookups.proposals:
            self._lookup_tokens.inc(lookups.tokens)
            self._accepted_lookup_tokens.inc(lookups.accepted)
        # The alarms are about the drafter: accepted lookup drafts must not hide a broken one.
        proposals = record.verified_drafts - lookups.proposals
        self.rules.record_step(proposals, first_accepted - lookups.first_accepted, record.target_only, time.monotonic())

    def record_decode_step(self, step: DecodeStep) -> None:
        self._decode_s.inc(step.time.spent_s)
        self._decode_without_drafts_s.inc(step.time.without_drafts_s)
        self.recent.record(step, time.monotonic())

    def record_stages(self, stage_seconds: Mapping[str, float]) -> None:
        for stage, seconds in stage_seconds.items():
            if stage not in self._stages:  # `labels` takes longer than `observe`
                self._stages[stage] = self._round_stage.labels(stage)
            self._stages[stage].observe(seconds)

    def set_load(self, running: int, waiting: int, kv_cache_usage: float = 0.0) -> None:
        """Set the requests in the decode batch and in the queue, and the fraction of the KV cache that they hold."""
        self._running.set(running)
        self.waiting.in_engine = waiting
        self._kv_cache_usage.set(kv_cache_usage)

    def set_prefixes(self, counts: PrefixCounts) -> None:
        previous_counts = self._prefixes
        self._prefixes = counts
        if counts != previous_counts:
            self._prefix_restored.inc(counts.restored - previous_counts.restored)
            growth = counts.restored_from_disk - previous_counts.restored_from_disk
            self._prefix_from_disk.inc(growth if growth >= 0 else counts.restored_from_disk)
            self._prefix_evicted.inc(counts.evicted - previous_counts.evicted)
            self._saved_texts.set(counts.saved_texts)
            self._saved_bytes.set(counts.saved_bytes)

    def set_pool(self, workers: Sequence[WorkerStatus]) -> None:
        """Set the workers of the pool. A worker that has left the pool loses its series."""
        states = collections.Counter(worker.state for worker in workers)
        for state in get_args(WorkerState):
            self._pool_workers.labels(state).set(states[state])
        self._by_worker.workers = tuple(workers)
        drafters = {worker.drafter for worker in workers if worker.drafter}
        if drafters and drafters != self._drafters:
            self._drafters = drafters
            self.recent = RecentDecoding()

    # The endpoint's side.

    def record_prompt(self, token_count: int) -> None:
        self._prompt_tokens.inc(token_count)

    def record_delta(self, token_count: int, seconds: float, is_first: bool) -> None:
        """Record a delta that arrived `seconds` after its request (if `is_first`) or after the previous delta."""
        self._generation_tokens.inc(token_count)
        latency = self._time_to_first_token if is_first else self._inter_token_latency
        latency.observe(seconds)
        if is_first:
            self._first_token_sum_s += seconds

    def record_finish(self, finished_reason: str, seconds: float) -> None:
        """Record a request that ended `seconds` after it was handed to the engine, with a FINISH_* reason."""
        self._finished.labels(finished_reason).inc()
        self._e2e_latency.observe(seconds)

    def describe_load(self) -> dict[str, float]:
        """Return the load and the prefix cache's hit rate, for a router and for `dspark status`, rounded."""
        computed_tokens = _value(self._prefix_queries) - _value(self._prefix_hits)
        prefill_s_per_token = self._first_token_sum_s / computed_tokens if computed_tokens > 0 else 0
        return {
            "running": int(_value(self._running)),
            "waiting": self.waiting.in_engine,
            "kv_cache_usage": round(_value(self._kv_cache_usage), 2),
            "prefix_cache_hit_rate": round(_value(self._prefix_hits) / max(1, _value(self._prefix_queries)), 2),
            "prefill_s_per_token": float(f"{prefill_s_per_token:.1g}"),
        }

    def describe_speedup(self, workers: Sequence[WorkerStatus] | None) -> dict[str, object]:
        """Return the fields of /ready on the recent speedup, and `workers` with their parts of it."""
        summary, by_worker = self.recent.summarize()
        facts = summary.as_facts()
        if workers is not None:
            times = [by_worker.get((worker.address, worker.drafter), NO_DECODE_TIME) for worker in workers]
            facts["workers"] = [
                asdict(worker) | {"recent_speedup": recent.speedup, "recent_rounds": recent.rounds}
                for worker, recent in zip(workers, times, strict=True)
            ]
        return facts

    def collect(self) -> Iterable[Metric]:
        """Return all series, for another server's registry."""
        return self._registry.collect()

    def render(self) -> bytes:
        """Return all series in Prometheus's text format, whose content type is `CONTENT_TYPE`."""
        return generate_latest(self._registry)

    # Construction.

    def _make_request_series(self) -> None:
        self._running = self._gauge("num_requests_running", "Requests in the decode batch")
        self.waiting = WaitingRequests()
        self._gauge("num_requests_waiting", "Requests waiting for a slot").set_function(self.waiting.count)
        self._first_token_sum_s = 0.0
        self._kv_cache_usage = self._gauge("kv_cache_usage_perc", "KV cache held by running requests; 1 is all of it")
        self._prompt_tokens = self._counter("prompt_tokens", "Prompt tokens handed to the engine")
        self._prefix_queries = self._counter("prefix_cache_queries", "Prompt tokens of requests that got a slot")
        self._prefix_hits = self._counter("prefix_cache_hits", "Prompt tokens served from the prefix cache")
        self._prefix_restored = self._counter("prefix_cache_restored", "Tokens restored from offloaded prefixes")
        self._prefix_from_disk = self._counter("prefix_cache_restored_from_disk", "Tokens restored from the disk tier")
        self._prefix_evicted = self._counter("prefix_cache_evicted", "Tokens evicted from the prefix cache")
        self._saved_texts = self._gauge("prefix_cache_saved_prefixes", "Prefixes in the prefix cache's RAM tier")
        self._saved_bytes = self._gauge("prefix_cache_saved_bytes", "Size of the prefix cache's RAM tier, with taps")
        self._preemptions = self._counter("num_preemptions", "Preemptions of running requests")
        self._generation_tokens = self._counter("generation_tokens", "Tokens delivered")
        self._finished = self._counter("request_success", "Requests that ended, by reason", "finished_reason")
        for reason in (FINISH_STOP, FINISH_LENGTH, FINISH_ABORT, FINISH_ERROR):
            self._finished.labels(reason)
        self.queue_time = self._histogram("request_queue_time_seconds", "Wait for a slot", _REQUEST_SECONDS)
        self._time_to_first_token = self._histogram(
            "time_to_first_token_seconds", "Time to first token (TTFT)", _REQUEST_SECONDS
        )
        self._inter_token_latency = self._histogram(
            "inter_token_latency_seconds",
            "Inter-token latency (ITL) between deltas, each of which may hold several tokens",
            _TOKEN_SECONDS,
        )
        self._e2e_latency = self._histogram("e2e_request_latency_seconds", "End-to-end latency", _REQUEST_SECONDS)

    def _make_speculation_series(self, num_speculative_tokens: int) -> None:
        self._drafts = self._counter("spec_decode_num_drafts", "Proposals")
        self._verified_drafts = self._counter("spec_decode_num_verified_drafts", "Proposals that were verified")
        self._drafted_tokens = self._counter("spec_decode_num_draft_tokens", "Tokens in proposals")
        self._verified_tokens = self._counter("spec_decode_num_verified_tokens", "Draft tokens that were verified")
        self._accepted_tokens = self._counter("spec_decode_num_accepted_tokens", "Draft tokens accepted")
        self._lookup_tokens = self._counter("spec_decode_num_copied_tokens", "Prompt lookup tokens verified")
        self._accepted_lookup_tokens = self._counter(
            "spec_decode_num_accepted_copied_tokens", "Prompt lookup tokens accepted"
        )
        self._accepted_per_position = self._counter(
            "spec_decode_num_accepted_tokens_per_pos", "Draft tokens accepted, by position", "position"
        )
        for position in range(num_speculative_tokens):
            self._accepted_per_position.labels(str(position))
        self._decode_s = self._counter("decode_seconds", "Time spent decoding, with the waits for drafts")
        self._decode_without_drafts_s = self._counter(
            "decode_without_drafts_seconds", "Estimated time that the same tokens would have taken without drafts"
        )
        self._discards = self._counter("proposal_discards", "Proposals discarded, by cause", "reason")
        self._target_only_steps = self._counter("target_only_steps", "Steps without a proposal, by cause", "reason")
        self._residual_identity_failures = self._counter(
            "residual_identity_failures", "Corrections whose residual identity did not hold"
        )
        audits = self._counter("draft_audits", "Drafted tokens whose draw was repeated, by result", "result")
        self._audits_passed = audits.labels("passed")
        self._audits_failed = audits.labels("failed")
        self._stages: dict[str, Histogram] = {}
        self._round_stage = self._histogram("round_stage_seconds", "Time per round stage", _STAGE_SECONDS, "stage")

    def _make_link_series(self) -> None:
        self.worker_up = self._gauge("worker_up", "1 while the drafter worker answers")
        self.worker_reconnects = self._counter("worker_reconnects", "Reconnections to workers")
        self.proxy_restarts = self._counter("worker_proxy_restarts", "Restarts of UCX proxies, by cause", "cause")
        for cause in ProxyLostError.CAUSES:
            self.proxy_restarts.labels(cause)
        self._pool_workers = self._gauge("pool_workers", "Workers of the pool, by state", "state")
        for state in get_args(WorkerState):
            self._pool_workers.labels(state)
        self._by_worker = WorkerSeries()
        self._registry.register(self._by_worker)
        self.failovers = self._counter("lease_takeovers", "Failovers to another worker, by cause", "cause")
        for cause in ("worker_down", "draining", "quarantined", "late", "refused", "chosen"):
            self.failovers.labels(cause)
        self.respeculations = self._histogram(
            "request_respeculate_seconds", "Failover time, from losing a worker to the next proposal", _RECOVERY_SECONDS
        )
        self.generation_bumps = self._counter("generation_bumps", "Slot generations that went up")
        self.sent_bytes = self._counter("wire_sent_bytes", "Bytes sent to workers")
        self.wire_drops = self._counter("wire_drops", "Messages dropped on arrival, by cause", "cause")

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(PREFIX + name, text, labels, registry=self._registry)

    def _gauge(self, name: str, text: str, *labels: str) -> Gauge:
        return Gauge(PREFIX + name, text, labels, registry=self._registry)

    def _histogram(self, name: str, text: str, buckets: tuple[float, ...], *labels: str) -> Histogram:
        return Histogram(PREFIX + name, text, labels, buckets=buckets, registry=self._registry)

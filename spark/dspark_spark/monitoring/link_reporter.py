"""Turns the totals of the connection to draft workers into metrics."""

import time

from dspark_spark.drafting.leases import WorkerStatus
from dspark_spark.drafting.source import DraftSource
from dspark_spark.monitoring.metrics import ServerMetrics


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
        counts = link.counts
        self._metrics.worker_up.set(int(link.up))
        self._metrics.worker_reconnects.inc(counts.reconnects - self._reconnects)
        self._metrics.generation_bumps.inc(counts.generation_bumps - self._generation_bumps)
        self._metrics.sent_bytes.inc(counts.sent_bytes - self._sent_bytes)
        self._metrics.recent.record_sent(counts.sent_bytes - self._sent_bytes, time.monotonic())
        self._reconnects = counts.reconnects
        self._generation_bumps = counts.generation_bumps
        self._sent_bytes = counts.sent_bytes
        if (drops := dict(link.drops)) != self._drops:
            for cause, count in drops.items():
                if new_drops := count - self._drops.get(cause, 0):
                    self._metrics.wire_drops.labels(cause).inc(new_drops)
            self._drops = drops
        self._publish_pool(link)

    def _publish_pool(self, link: DraftSource) -> None:
        workers = link.workers
        self._metrics.rules.tick(workers, time.monotonic())
        if workers != self._workers:
            self._workers = workers
            self._metrics.set_pool(workers)
        for cause, count in link.counts.failovers.items():
            self._metrics.failovers.labels(cause).inc(count)
        for cause, count in link.counts.proxy_restarts.items():
            self._metrics.proxy_restarts.labels(cause).inc(count)
        for seconds in link.counts.respeculations:
            self._metrics.respeculations.observe(seconds)
        link.counts.failovers.clear()
        link.counts.proxy_restarts.clear()
        link.counts.respeculations.clear()

"""The router's Prometheus metrics, and the values of their labels.

The router *moves* a stream whose replica is lost: another replica continues it from a record of its progress, the
*journal*. A stream is *unmovable* if its replica sends no journal, or if the journal has grown too large.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum, auto

from prometheus_client import CollectorRegistry, Counter, Histogram, disable_created_metrics, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from dspark.app.router.scheduler import RouterScheduler

disable_created_metrics()  # type: ignore[no-untyped-call]

_PREFIX = "dspark:router_"
_QUEUE_TIME_BUCKETS_S = (0.001, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0)


class MoveCause(StrEnum):
    """Why a stream was moved off its replica."""

    GONE = auto()  # the connection has ended
    FAILED = auto()  # the replica has sent an error
    SILENT = auto()
    HANDED_BACK = auto()
    """The replica has given the stream up on purpose, without a crash."""


class LossReason(StrEnum):
    """Why a stream that has lost its replica does not continue."""

    SUSPECTED = auto()
    """The request may itself be what crashes its replicas."""
    NO_REPLICA = auto()
    REFUSED = auto()
    """All other replicas refuse to continue it."""
    UNMOVABLE = auto()


class UnmovableReason(StrEnum):
    """Why a stream could not move if it lost its replica."""

    NO_JOURNAL = auto()
    TOO_LARGE = auto()


def label_model(name: str) -> dict[str, str]:
    """Return the labels of a model's series. The only model of a router has no name, and no label."""
    return {"model": name} if name else {}


class _SchedulerGauges(Collector):
    """The ready replicas and the queue of each model. `list_schedulers` returns its scheduler by its name."""

    def __init__(self, list_schedulers: Callable[[], Mapping[str, RouterScheduler]]) -> None:
        self._list_schedulers = list_schedulers

    def collect(self) -> Iterable[Metric]:
        ready = Metric(f"{_PREFIX}replicas_ready", "Replicas that get requests", "gauge")
        waiting = Metric(f"{_PREFIX}requests_waiting", "Requests in the router's queue", "gauge")
        for name, scheduler in self._list_schedulers().items():
            ready.add_sample(ready.name, label_model(name), scheduler.count_ready_replicas())
            waiting.add_sample(waiting.name, label_model(name), len(scheduler.queue))
        return ready, waiting


class RouterMetrics:
    """The router's metrics. Every series starts at 0, or Prometheus would miss its first increase."""

    def __init__(self, list_schedulers: Callable[[], Mapping[str, RouterScheduler]]) -> None:
        self._registry = CollectorRegistry()
        self._registry.register(_SchedulerGauges(list_schedulers))
        self._responses = self._make_counter(
            "responses", "Answers by their class of status", "code", ("2xx", "4xx", "5xx")
        )
        self.moved = self._make_counter("streams_moved", "Moves of streams to another replica", "cause", MoveCause)
        self.lost = self._make_counter("streams_lost", "Streams that ended for a lost replica", "reason", LossReason)
        self.unmovable = self._make_counter(
            "streams_unmovable", "Streams that could not move", "reason", UnmovableReason
        )
        self.queue_time = Histogram(
            f"{_PREFIX}queue_time_seconds",
            "Wait of requests in the router's queue",
            buckets=_QUEUE_TIME_BUCKETS_S,
            registry=self._registry,
        )

    def count_response(self, status: object) -> None:
        """Count an answer under the class of its HTTP status, such as 2xx."""
        self._responses.labels(f"{str(status)[0]}xx").inc()

    def collect(self) -> list[Metric]:
        return list(self._registry.collect())

    def render(self) -> bytes:
        """Return all series in Prometheus's text format."""
        return generate_latest(self._registry)

    def _make_counter(self, name: str, help_text: str, label: str, label_values: Iterable[str]) -> Counter:
        counter = Counter(_PREFIX + name, help_text, [label], registry=self._registry)
        for value in label_values:
            counter.labels(value)
        return counter

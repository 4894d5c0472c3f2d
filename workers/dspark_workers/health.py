"""Serves a draft worker's /health, /ready, /metrics and /version, from threads beside the drafting loop.

The threads read the worker's counters on request, so they add no work to the drafting loop. A *step* is a verifier's
request for drafts.
"""

import json
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from dspark import __version__
from dspark.errors import HungError, UserError
from dspark.process.health import monitoring_port
from dspark.process.health.alarms import Alarms
from dspark.process.health.process_metrics import ProcessCollector
from dspark.process.health.watchdog import Watchdog
from dspark.process.output import logs
from dspark.startup.settings import WorkerHttp
from dspark_workers.worker import Worker

logger = logging.getLogger(__name__)

_METRIC_PREFIX = "dspark:worker_"
_HELP_BY_COUNTER = {
    "rounds": "Proposals sent",
    "drafted_tokens": "Tokens in proposals",
    "judged_tokens": "Draft tokens whose verification result a verifier has reported",
    "accepted_tokens": "Draft tokens that a verifier accepted",
    "context_rows": "Context tokens received",
    "ahead_hits": "Steps whose text the worker had guessed while the target verified",
    "ahead_misses": "Steps for which the worker had worked ahead on other texts",
    "remembered_answers": "Answers that the worker has learned from, with --remember-answers",
    "failed_steps": "Steps refused: no slot, a context that is too long, or an error",
    "stolen_slots": "Slots taken from a silent verifier",
    "unsent_messages": "Messages that did not reach their verifier",
}
_USUAL_REFUSALS = ("auth_failed", "auth_required", "auth_unsupported", "bad_version", "curve", "incompatible", "tls")
"""The causes of refusal whose counters are exported from the start, at 0."""


class WorkerHealth:
    """A worker's health state and metrics.

    The drafting loop sets `worker` once it listens, reports its progress to `watchdog`, and sets `is_draining`.
    """

    def __init__(self, slots: int, on_hang: Callable[[HungError], None] = lambda error: None) -> None:
        self.worker: Worker | None = None
        self.watchdog = Watchdog("the drafter", on_hang)
        self.is_draining = False
        self._slots = slots
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)
        self.alarms = Alarms(self._registry)

    @property
    def status(self) -> str:
        """The worker's state: loading, ready, draining or stuck."""
        if self.worker is None:
            return "loading"
        if self.watchdog.is_hung:
            return "stuck"
        return "draining" if self.is_draining else "ready"

    def answer(self, path: str) -> monitoring_port.Answer:
        """Return the status code, the content type and the body for a GET of `path`."""
        if path == "/metrics":
            return 200, CONTENT_TYPE_LATEST, generate_latest(self._registry)
        status = self.status
        is_ok_by_path = {"/health": status != "stuck", "/ready": status == "ready", "/version": True}
        if path not in is_ok_by_path:
            return 404, "text/plain", b"a worker serves /health, /ready, /metrics and /version\n"
        body = {"status": status, **(self._version_details() if path == "/version" else {})}
        return 200 if is_ok_by_path[path] else 503, "application/json; charset=utf-8", json.dumps(body).encode()

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics, as a Prometheus collector does."""
        yield GaugeMetricFamily(
            _METRIC_PREFIX + "ready", "1 while the worker accepts verifiers", self.status == "ready"
        )
        yield GaugeMetricFamily(_METRIC_PREFIX + "slots", "Requests that it can draft for at once", self._slots)
        if self.worker is None:
            return
        counters = self.worker.counters
        verifiers = _describe_verifiers(self.worker)
        yield GaugeMetricFamily(_METRIC_PREFIX + "verifiers", "Verifiers that are connected", len(verifiers))
        slots_by_host: Counter[str] = Counter()
        for verifier in verifiers:
            slots_by_host[verifier["host"]] += verifier["slots"]
        slots_used = GaugeMetricFamily(
            _METRIC_PREFIX + "slots_used", "Slots taken, by the verifier's host", labels=["verifier"]
        )
        for host, count in slots_by_host.items():
            slots_used.add_metric([host], count)
        refusals = CounterMetricFamily(_METRIC_PREFIX + "refusals", "Handshakes refused, by cause", labels=["cause"])
        for cause, count in (dict.fromkeys(_USUAL_REFUSALS, 0) | dict(counters.refusals)).items():
            refusals.add_metric([cause], count)
        yield from (slots_used, refusals)
        yield CounterMetricFamily(_METRIC_PREFIX + "draft_seconds", "Time spent drafting", counters.draft_ns / 1e9)
        for name, text in _HELP_BY_COUNTER.items():
            yield CounterMetricFamily(_METRIC_PREFIX + name, text, getattr(counters, name))

    def _version_details(self) -> dict[str, object]:
        details: dict[str, object] = {"version": __version__, "slots": self._slots, "alarms": self.alarms.raised}
        if self.worker is None:
            return details
        names = self.worker.log.names
        parameters = self.worker.parameters
        return details | {
            "target": names.target,
            "drafter": names.drafter,
            "epoch": f"{parameters.epoch:016x}",
            "wire_versions": [version.text for version in parameters.versions],
            "verifiers": _describe_verifiers(self.worker),
        }


def _describe_verifiers(worker: Worker) -> list[dict[str, Any]]:
    # The drafting loop changes these dictionaries concurrently. Copying one is atomic under the GIL.
    return [
        {
            "host": peer.host,
            "epoch": f"{negotiated.peer_epoch:016x}",
            "wire_version": negotiated.version.text,
            "slots": sum(lease.state_slot is not None for lease in peer.leases.copy().values()),
        }
        for peer in worker.peers.copy().values()
        if (negotiated := peer.connection.negotiated) is not None and not peer.is_probe
    ]


@contextmanager
def serve_health(health: WorkerHealth, http: WorkerHttp) -> Iterator[None]:
    """Serve the routes during a `with` block, if there is a port. Raises UserError if it cannot be bound.

    A key file with a flaw does not stop the start, because drafts matter more than metrics. The log names the flaw.
    """
    with ExitStack() as stack:
        if http.http_port is not None:
            access = monitoring_port.PortAccess(
                http.api_key_file, http.no_api_key, http.public_metrics, remedy="give the worker --api-key-file"
            )
            try:
                url = stack.enter_context(monitoring_port.serve(health.answer, http.http_host, http.http_port, access))
            except (OSError, TypeError) as error:
                options = f"--http-host {http.http_host} --http-port {http.http_port}"
                remedy = "give an address of this machine and a free port"
                raise UserError(f"{options}: {error.args[-1]}: {remedy}") from None
            logger.info("health and metrics: %s", url, extra=logs.event("http_listening", url=url))
        yield

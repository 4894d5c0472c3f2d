"""Relays the plugin's Prometheus series from the process that drafts into the `/metrics` of vLLM's front end.

vLLM has no channel for that. So the front end creates a private directory, and passes its path to its children in the
environment. Each engine listens there on a Unix socket, and a scrape reads them all.
"""

import atexit
import logging
import os
import shutil
import socket
import socketserver
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY, CollectorRegistry, Metric, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from dspark.errors import UserError
from dspark.process.health import monitoring_port
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.monitoring import recent_series
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_vllm import PUBLIC_METRICS_VARIABLE, key_guard
from dspark_vllm.options import PluginOptions

logger = logging.getLogger(__name__)

DIRECTORY = "DSPARK_VLLM_METRICS"
"""The environment variable that holds the private directory's path."""
SCRAPE_TIMEOUT_S = 2.0
_DRAFTING_PREFIXES = (
    "spec_decode",
    "decode",
    "proposal",
    "target_only",
    "draft",
    "round_stage",
    "worker",
    "pool",
    "lease",
    "request_respeculate",
    "alarm",
    "generation_bumps",
    "wire",
)
"""The name prefixes of dspark's series on drafting. vLLM counts requests and tokens itself."""


class DraftingSeries(Collector):
    """The series of one engine, with the label `engine` like vLLM's.

    `contexts` is the host's cache of taps, or None if the drafter reads none.
    """

    def __init__(self, metrics: ServerMetrics, contexts: KeptContexts | None, engine: int) -> None:
        self._metrics = metrics
        self._contexts = contexts
        self.engine = engine

    def collect(self) -> Iterator[Metric]:
        drafting_families = [
            metric
            for metric in self._metrics.collect()
            if metric.name.removeprefix("dspark:").startswith(_DRAFTING_PREFIXES)
        ]
        summary, _ = self._metrics.recent.summarize()
        for family in (*drafting_families, *self._collect_tap_series(), *recent_series.to_series(summary)):
            family.samples = [
                sample._replace(labels={**sample.labels, "engine": str(self.engine)}) for sample in family.samples
            ]
            yield family

    def _collect_tap_series(self) -> tuple[Metric, ...]:
        if self._contexts is None:
            return ()
        memory = GaugeMetricFamily("dspark:tap_memory_bytes", "Host memory that holds taps", labels=["use"])
        memory.add_metric(["running"], self._contexts.store.held_bytes)
        memory.add_metric(["cached"], self._contexts.store.cached_bytes)
        positions = CounterMetricFamily("dspark:tap_positions", "What became of stored taps", labels=["result"])
        for result in ("restored", "missed", "dropped"):
            positions.add_metric([result], self._contexts.positions[result])
        return memory, positions


class RelayedSeries(Collector):
    """Collects the series of all engines that have a socket in `directory`, which is named after the engine's index."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def collect(self) -> Iterable[Metric]:
        families: dict[str, Metric] = {}
        for path in sorted(self._directory.glob("[0-9]*")):
            for family in _scrape(path):
                if family.name in families:
                    families[family.name].samples += family.samples
                else:
                    families[family.name] = family
        return families.values()


def _scrape(path: Path) -> list[Metric]:
    try:
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as stream:
            connection.settimeout(SCRAPE_TIMEOUT_S)
            connection.connect(str(path))
            return list(text_string_to_metric_families(stream.read().decode()))
    except OSError, ValueError:  # an engine that is gone must not fail the scrape of vLLM's own series
        return []


def collect_in_this_process() -> None:
    """Create the directory and collect the engines' series in this process, unless a parent process does."""
    if DIRECTORY not in os.environ:
        directory = os.environ[DIRECTORY] = tempfile.mkdtemp(prefix="dspark-")
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
        REGISTRY.register(RelayedSeries(Path(directory)))


@contextmanager
def serve_series(series: DraftingSeries, options: PluginOptions) -> Iterator[None]:
    """Serve the series to the front end, and over HTTP on `metrics_port` plus the engine's index, if that is set.

    Raises UserError if that port cannot be bound.
    """
    registry = CollectorRegistry()
    registry.register(series)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.sendall(generate_latest(registry))

    def answer(path: str) -> monitoring_port.Answer:
        if path in monitoring_port.HEALTH_PATHS:  # they need no key
            return 404, "text/plain", b"this port serves /metrics\n"
        return 200, CONTENT_TYPE_LATEST, generate_latest(registry)

    with ExitStack() as stack:
        if options.metrics_port is not None:
            port = options.metrics_port + series.engine
            access = monitoring_port.PortAccess(
                api_key_file=key_guard.read_key_file_variable(),
                no_api_key=False,
                public_metrics=key_guard.are_metrics_public(),
                remedy=f"set vLLM's VLLM_API_KEY, or {PUBLIC_METRICS_VARIABLE}=1",
            )
            try:
                stack.enter_context(monitoring_port.serve(answer, options.metrics_host, port, access))
            except OSError as error:
                raise UserError(f"speculator_options.metrics_port {port}: {error.strerror}: give another") from None
        try:
            path = Path(os.environ[DIRECTORY], str(series.engine))
            path.unlink(missing_ok=True)
            server = stack.enter_context(socketserver.UnixStreamServer(str(path), Handler))
        except (KeyError, OSError) as error:
            if options.metrics_port is None:
                logger.warning("vLLM's /metrics will lack dspark's (%r): give speculator_options.metrics_port", error)
        else:
            threading.Thread(target=server.serve_forever, name="dspark-metrics", daemon=True).start()
            stack.callback(server.shutdown)
        yield

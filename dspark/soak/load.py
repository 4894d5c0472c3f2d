"""Runs `dspark soak`, a long test for memory leaks and falling draft acceptance in a running server.

Client threads keep the server under a steady load, while the metrics of the server and of its workers are sampled.
Every client repeats the same cycle of prompts, so acceptance has no reason to change. Nothing is kept per request.
"""

import itertools
import json
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any

from dspark.bench.metrics_reading import MetricsReading
from dspark.errors import UserError
from dspark.process import http_client
from dspark.process.files.output_folders import refuse_to_overwrite
from dspark.process.memory import anonymous_memory
from dspark.soak.acceptance import DraftTotals
from dspark.soak.report import SoakSample, evaluate

PROMPTS = (
    "Explain why the sky is blue.",
    "Write a short story about a lighthouse keeper.",
    "Give me a simple recipe for vegetable soup.",
    "How does a bicycle stay upright when it is moving?",
    "Describe the water cycle step by step.",
    "What is the difference between a star and a planet?",
    "List five things to see in an old harbour town.",
    "Repeat after me: one, two, three, one, two, three, one, two, three.",
)
MIN_SAMPLES = 60
MAX_SAMPLE_INTERVAL_S = 60.0
HTTP_TIMEOUT_S = 120.0
RETRY_S = 1.0
_RESIDENT_METRIC = "process_resident_memory_bytes"
_REQUEST_ERRORS = (OSError, HTTPException, ValueError, LookupError)


@dataclass(frozen=True, slots=True)
class SoakOptions:
    """The options of the command."""

    url: str
    worker_urls: Sequence[str]
    seconds: float
    concurrency: int
    max_tokens: int
    api_key: str | None
    report: Path


def _fetch(url: str, path: str, api_key: str | None, body: object = None) -> str:
    headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
    route_url = http_client.to_base_url(url) + path
    try:
        with http_client.request(route_url, body, headers=headers, timeout_s=HTTP_TIMEOUT_S) as response:
            if response.status >= 300:
                raise OSError(f"{response.status} {response.read(200).decode(errors='replace')}")
            return response.read().decode()
    except OSError as error:
        raise OSError(f"{route_url}: {error}") from None


def _read_memory_kib(metrics: MetricsReading) -> int:
    """Return a process's anonymous memory, or its resident size on another system than Linux, which lacks that."""
    return int(metrics.total(anonymous_memory.METRIC) or metrics.total(_RESIDENT_METRIC)) // 1024


def _raised_alarms(metrics: MetricsReading) -> list[str]:
    """Return the label of each nonzero series of the metric `alarm`."""
    return [name.split('"')[1] for name, value in metrics.series.items() if value and name.startswith("alarm{")]


class Soak:
    """The clients and the sampler. Raises one of `_REQUEST_ERRORS` when the endpoint does not answer."""

    def __init__(self, options: SoakOptions) -> None:
        self._options = options
        self._model = json.loads(_fetch(options.url, "/v1/models", options.api_key))["data"][0]["id"]
        self._started = time.monotonic()
        self._lock = threading.Lock()
        self._requests = 0
        self._failures: Counter[str] = Counter()

    @property
    def failures(self) -> dict[str, int]:
        """How often each error occurred."""
        with self._lock:
            return dict(self._failures)

    def ask(self, number: int) -> None:
        """Send the streamed chat request with this number. Passes through `PROMPTS` alternate greedy and sampled."""
        cycle, index = divmod(number, len(PROMPTS))
        body = {
            "model": self._model,
            "messages": [{"role": "user", "content": PROMPTS[index]}],
            "temperature": 0.7 * (cycle % 2),
            "max_tokens": self._options.max_tokens,
            "stream": True,
        }
        stream = _fetch(self._options.url, "/v1/chat/completions", self._options.api_key, body)
        *chunks, last_event = http_client.read_event_data(stream.encode().splitlines())
        if last_event != http_client.END_OF_STREAM or "error" in json.loads(chunks[-1]):
            raise ValueError("a stream was cut off, or ended with an error")
        with self._lock:
            self._requests += 1

    def sample(self) -> SoakSample:
        """Read every process's metrics."""
        options = self._options
        server_metrics = MetricsReading.parse(_fetch(options.url, "/metrics", options.api_key))
        metrics_by_url = {options.url: server_metrics} | {
            url: MetricsReading.parse(_fetch(url, "/metrics", options.api_key)) for url in options.worker_urls
        }
        return SoakSample(
            at_s=round(time.monotonic() - self._started, 1),
            requests=self._requests,
            **DraftTotals.of(server_metrics)._asdict(),
            rss_kib={url: int(metrics.total(_RESIDENT_METRIC)) // 1024 for url, metrics in metrics_by_url.items()},
            memory_kib={url: _read_memory_kib(metrics) for url, metrics in metrics_by_url.items()},
            started={url: metrics.total("process_start_time_seconds") for url, metrics in metrics_by_url.items()},
            alarms=_raised_alarms(server_metrics),
        )

    def samples(self) -> Iterator[SoakSample]:
        """Run the load, and sample until the time is over."""
        stop_event = threading.Event()
        for client in range(self._options.concurrency):
            threading.Thread(target=self._run_client, args=(client, stop_event), daemon=True).start()
        deadline_s = time.monotonic() + self._options.seconds
        try:
            while time.monotonic() < deadline_s:
                time.sleep(min(MAX_SAMPLE_INTERVAL_S, self._options.seconds / MIN_SAMPLES))
                try:
                    yield self.sample()
                except _REQUEST_ERRORS as error:
                    self._record_failure(error)
        finally:
            stop_event.set()

    def _run_client(self, first_number: int, stop_event: threading.Event) -> None:
        for number in itertools.takewhile(lambda _: not stop_event.is_set(), itertools.count(first_number)):
            try:
                self.ask(number)
            except _REQUEST_ERRORS as error:
                self._record_failure(error)
                stop_event.wait(RETRY_S)

    def _record_failure(self, error: Exception) -> None:
        with self._lock:
            self._failures[str(error)] += 1


def run(options: SoakOptions, say: Callable[[str], None]) -> dict[str, Any]:
    """Run the soak test, and return its result, which is also written to the report directory.

    `say` prints a progress line. Raises UserError when the soak cannot begin.
    """
    if not (options.report / "samples.ndjson").exists():
        refuse_to_overwrite("--report", options.report, ["result.json"])
    try:
        soak = Soak(options)
        soak.ask(0)
        samples = [soak.sample()]
    except _REQUEST_ERRORS as error:
        raise UserError(f"{error}: check --url, --worker-url, --api-key-file and --max-tokens") from None
    try:
        options.report.mkdir(parents=True, exist_ok=True)
        file = (options.report / "samples.ndjson").open("w", encoding="utf-8")
    except OSError as error:
        raise UserError(
            f"--report {options.report}: {error.strerror}: give a directory that you may write to"
        ) from None
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    with file, suppress(KeyboardInterrupt):
        for sample in soak.samples():
            samples.append(sample)
            print(json.dumps(asdict(sample)), file=file, flush=True)
            sizes = " + ".join(f"{kib / 1024:.0f}" for kib in sample.memory_kib.values())
            failure_count = sum(soak.failures.values())
            done_share = min(1, sample.at_s / options.seconds)
            say(f"{done_share:4.0%}: {sample.requests} requests, {failure_count} failed, {sizes} MiB")
    signal.signal(signal.SIGTERM, previous_handler)
    result = evaluate(samples, soak.failures) | {"report": str(options.report)}
    (options.report / "result.json").write_text(json.dumps(result, indent=1) + "\n", "utf-8")
    return result

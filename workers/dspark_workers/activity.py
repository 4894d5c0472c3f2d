"""Reports a draft worker's current load, for the status line of its terminal or of its parent process.

A thread reads the worker's counters once a second, so the report adds no work to the drafting loop.
"""

import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, NamedTuple

from dspark.process.children import link
from dspark.process.output import live_line
from dspark_proto.limits import NANOSECONDS_PER_MS, SILENT_HEARTBEATS

if TYPE_CHECKING:
    from dspark_workers.worker import Worker

TO_PARENT = "DSPARK_WORKER_TELLS_PARENT"
"""The environment variable that makes a worker report its activity to its parent."""
SPEED_WINDOW_READINGS = 4
"""The number of readings that the speed is averaged over. A slow target has less than one round per second."""


class WorkerActivity(NamedTuple):
    """A snapshot of a worker's load.

    `tokens_per_s` is the speed of the answers that it drafts for. `accepted` counts draft tokens since the start.
    There is no acceptance rate, because a worker does not learn how many of its drafts the verifier has verified.
    """

    verifiers: list[str]
    requests: int
    tokens_per_s: float
    accepted: int

    def line(self, verifier: str | None = None) -> str:
        """Format the status line. `verifier` names the verifier when the worker sees only the end of a tunnel."""
        if not self.verifiers:
            return f"waiting for {verifier or 'a verifier'}"
        first_name, *other_names = [verifier] if verifier else self.verifiers
        verifier_text = f"{first_name} and {len(other_names)} more" if other_names else first_name
        # During prefill, and while speculation is paused, an answer grows without this worker.
        speed = f"{self.tokens_per_s:.1f} tokens/s" if self.tokens_per_s else "no drafts asked for"
        noun = "requests" if self.requests > 1 else "request"
        load = f"{self.requests} {noun}, {speed}" if self.requests else "idle"
        accepted = f", {self.accepted:,} draft tokens accepted" if self.accepted else ""
        return f"drafting for {verifier_text}: {load}{accepted}"


class ActivityMeter:
    """Computes a worker's `WorkerActivity` from its counters. It runs in another thread than the drafting loop."""

    def __init__(self, worker: Worker, now_ns: Callable[[], int] = time.monotonic_ns) -> None:
        self._worker = worker
        self._now_ns = now_ns
        self._readings = deque([(now_ns(), worker.counters.answer_tokens)], maxlen=SPEED_WINDOW_READINGS)

    def read(self) -> WorkerActivity:
        counters = self._worker.counters
        now_ns = self._now_ns()
        # The protocol has no goodbye message, and a worker keeps a silent verifier for a minute. So only verifiers with
        # a recent heartbeat are shown.
        peers = [
            peer
            for peer in self._worker.peers.copy().values()
            if (negotiated := peer.connection.negotiated) is not None
            and not peer.is_probe
            and now_ns - peer.heard_ns <= SILENT_HEARTBEATS * negotiated.heartbeat_ms * NANOSECONDS_PER_MS
        ]
        requests = sum(len(peer.leases) for peer in peers)
        tokens = counters.answer_tokens
        oldest_ns, oldest_tokens = self._readings[0]
        if not requests:
            self._readings.clear()  # idle time must not lower the next answer's speed
        self._readings.append((now_ns, tokens))
        tokens_per_s = (tokens - oldest_tokens) * 1e9 / max(1, now_ns - oldest_ns)
        hosts = sorted({peer.host for peer in peers})
        return WorkerActivity(hosts, requests, tokens_per_s, counters.accepted_tokens)


def show_activity(worker: Worker) -> AbstractContextManager[None]:
    """Return a context manager that reports the worker's activity, on the terminal or to the parent process."""
    meter = ActivityMeter(worker)

    def tell_parent() -> None:
        link.send(link.ChildEvent.ACTIVITY, values=meter.read())

    if os.environ.get(TO_PARENT):
        return live_line.call_every_second(tell_parent)
    return live_line.show(lambda: meter.read().line())

"""Tracks each request from its submission until it first runs, for the queue time metric and for a router.

A request's `on_queue_state` callback is told whether it waits or runs. With that, a router can move a waiting request
off a server that drains, and can tell whether a request may have caused a crash.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable

from msgspec import Struct

from dspark_spark.engine.api import GenerateRequest, QueueState
from dspark_spark.engine.scheduler import Scheduler
from dspark_spark.monitoring.metrics import ServerMetrics


class _QueuedRequest(Struct):
    submitted_s: float
    loop: asyncio.AbstractEventLoop
    on_state: Callable[[QueueState], None] | None
    state: QueueState | None = None

    def set_state(self, state: QueueState) -> None:
        if self.on_state is not None and state is not self.state:
            with contextlib.suppress(RuntimeError):  # the loop has closed
                self.loop.call_soon_threadsafe(self.on_state, state)
        self.state = state


class QueueWatch:
    """The requests that have not run yet. `update` runs in the engine's thread, and the rest in the event loop."""

    def __init__(self) -> None:
        self._queued_requests: dict[str, _QueuedRequest] = {}
        self._unnotified_ids: set[str] = set()
        """The requests that are yet to be told that they wait. It saves a scan of the whole queue in each step."""
        self._queue_state = QueueState.WAITING

    def add(self, request: GenerateRequest) -> None:
        """Start to track a request that is about to be submitted. Call this in the request's event loop."""
        loop = asyncio.get_running_loop()
        self._queued_requests[request.request_id] = _QueuedRequest(time.monotonic(), loop, request.on_queue_state)
        if request.on_queue_state is not None:
            self._unnotified_ids.add(request.request_id)

    def remove(self, request_id: str) -> None:
        self._queued_requests.pop(request_id, None)
        self._unnotified_ids.discard(request_id)

    def update(self, scheduler: Scheduler, metrics: ServerMetrics, is_draining: bool) -> None:
        """Report which requests run or wait. Call this before each forward pass, since a pass may crash the process."""
        if not self._queued_requests:
            return
        for request_id in scheduler.running:
            if (started := self._queued_requests.pop(request_id, None)) is not None:
                metrics.queue_time.observe(time.monotonic() - started.submitted_s)
                started.set_state(QueueState.RUNNING)
        state = QueueState.DRAINING if is_draining else QueueState.WAITING
        if state is not self._queue_state:
            self._queue_state = state
            self._unnotified_ids.update(self._queued_requests.copy())
        for request_id in self._unnotified_ids.copy():  # the event loop changes the set meanwhile
            waiting = self._queued_requests.get(request_id)
            if waiting is None:
                self._unnotified_ids.discard(request_id)
            elif scheduler.is_queued(request_id):
                self._unnotified_ids.discard(request_id)
                waiting.set_state(state)

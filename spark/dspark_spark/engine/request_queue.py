"""The thread-safe queue that carries new requests and cancellations to the engine.

One queue carries both, so that a cancellation is never seen before the request that it names. It has no limit:
the endpoint admits a request once, with all its choices, against `--max-requests`.
"""

import queue
import threading
from contextlib import suppress

from dspark_spark.engine.api import EngineUnavailableError, GenerateRequest
from dspark_spark.engine.events import CancelRequest, Sink, SubmitRequest


class RequestQueue:
    """The engine's inbox. Internally, a None in the queue only wakes the receiver."""

    def __init__(self) -> None:
        self._items: queue.SimpleQueue[SubmitRequest | CancelRequest | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._closed = False

    def submit(self, request: GenerateRequest, sink: Sink) -> None:
        """Queue a request. Raises EngineUnavailableError once the queue is closed."""
        with self._lock:
            if self._closed:
                raise EngineUnavailableError("the engine has stopped")
            self._items.put(SubmitRequest(request, sink))

    def cancel(self, request_id: str) -> None:
        """Queue the cancellation of a request, unless the queue is closed."""
        with self._lock:
            if not self._closed:
                self._items.put(CancelRequest(request_id))

    def wake(self) -> None:
        """End the wait of the current or the next `receive`."""
        self._items.put(None)

    def receive(self, wait_s: float) -> list[SubmitRequest | CancelRequest]:
        """Return all queued requests and cancellations, waiting up to `wait_s` for the first."""
        items: list[SubmitRequest | CancelRequest | None] = []
        if wait_s:
            with suppress(queue.Empty):
                items.append(self._items.get(timeout=wait_s))
        while not self._items.empty():
            items.append(self._items.get_nowait())
        return [item for item in items if item is not None] if items else []

    def close(self) -> None:
        """Refuse all further requests."""
        with self._lock:
            self._closed = True

    def __len__(self) -> int:
        return self._items.qsize()

"""Ends the requests that still run after the shutdown's grace period (the *drain*) with an error.

Otherwise their connections would just close, and many clients mistake a broken stream for a complete answer.
"""

from typing import Protocol
from weakref import WeakSet

from starlette.types import Scope

from dspark_spark.requests.errors import ApiError, unavailable

SCOPE_KEY = "dspark.open_generations"
SHUTDOWN_CODE = "server_shutdown"


class Interruptible(Protocol):
    """A `Generation`, or the pool that runs the generations of a server of several models."""

    def interrupt(self) -> None: ...


class OpenGenerations:
    """The generations of one HTTP server. The server puts this object into each request's scope."""

    def __init__(self) -> None:
        self._generations: WeakSet[Interruptible] = WeakSet()
        self._is_interrupted = False

    def add(self, generation: Interruptible) -> None:
        """Include a generation for as long as it exists."""
        self._generations.add(generation)
        if self._is_interrupted:
            generation.interrupt()

    def interrupt(self) -> None:
        """End all generations with an error, and also those of requests that are still being prepared."""
        self._is_interrupted = True
        for generation in list(self._generations):
            generation.interrupt()


def interrupt_at_shutdown(scope: Scope, generation: Interruptible) -> None:
    """Have the request's server interrupt this generation when its drain ends. The Python API has no such server."""
    if SCOPE_KEY in scope:
        scope[SCOPE_KEY].add(generation)


def explain_shutdown(retry_after_s: int) -> ApiError:
    message = "the server shut down before the answer was complete; send the request again"
    return unavailable(message, SHUTDOWN_CODE, retry_after_s)

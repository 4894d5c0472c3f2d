"""Keeps a multi-model server within its limit on open files.

It forwards each request to the child process of its model. That takes two file descriptors: the client's connection,
which `ConnectionLimits` bounds, and the connection to that child, which this module bounds.

Invariant: a request waits only while its own model is answering others, so busy models cannot block an idle one.
"""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from dspark import system
from dspark_spark.http.connection import choose_max_connections

_RESERVED_FILES = 96
"""The descriptors that are left for logs, pipes, scans of the disk, probes, and each model's guaranteed requests."""
_MIN_FORWARDED_REQUESTS = 8
"""Each model is guaranteed this many concurrent requests, however many descriptors other models hold."""


class ForwardingLimit:
    """Makes a request wait while the limit on open files leaves no descriptor for its connection to a model server."""

    def __init__(self, max_requests: int) -> None:
        max_connections = choose_max_connections(max_requests)
        self._spare_files = (system.max_open_files() or math.inf) - max_connections - _RESERVED_FILES
        self._forwarded_counts: Counter[str] = Counter()
        """The number of descriptors that each model holds, by its name."""
        self._waiting: dict[asyncio.Event, str] = {}
        """The model's name for each waiting request, in the order of arrival."""

    @asynccontextmanager
    async def reserve(self, model_name: str) -> AsyncIterator[None]:
        """Hold one descriptor during the block. The wait has no timeout, as it has none in the model's own queue."""
        granted = asyncio.Event()
        self._waiting[granted] = model_name
        self._grant_descriptors()
        try:
            await granted.wait()
            yield
        finally:
            if granted.is_set():
                self._forwarded_counts[model_name] -= 1
                self._grant_descriptors()
            else:
                del self._waiting[granted]

    def _grant_descriptors(self) -> None:
        for granted, model_name in list(self._waiting.items()):
            is_guaranteed = self._forwarded_counts[model_name] < _MIN_FORWARDED_REQUESTS
            if is_guaranteed or self._forwarded_counts.total() < self._spare_files:
                del self._waiting[granted]
                self._forwarded_counts[model_name] += 1
                granted.set()

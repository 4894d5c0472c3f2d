"""Decides which models are loaded, and holds each request until its model is.

Invariants:

- Models load one at a time, in the order of their oldest waiting requests. So each plan sees the memory of all others.
- A model evicts another only after it has read its files and made a plan, and only while a request waits for it.
- A model with running requests is never unloaded. If all are busy, one is *drained*: its new requests wait.
- A model that has loaded admits all its waiting requests before it can be drained. So no request waits for ever.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import os
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import StrEnum

from dspark.app.multi_model.discovery import OfferedModel
from dspark.app.multi_model.model_server import ModelServer, StartError
from dspark.app.multi_model.options import NEVER, SeveralModels
from dspark_spark.requests.errors import ApiError, unavailable

logger = logging.getLogger(__name__)

RETRY_DELAYS_S = (0, 30, 120, 600, 3600)
"""How long a model is refused after its first, second and further crashes or failed loads, since a load may evict."""
REFUSAL_DELAY_S = 5
"""The same after a failure before the first plan, which has evicted nothing."""
STABLE_AFTER_S = 600
"""The time after its load from which a model's crash counts as its first again."""
_FOLDERS_OF_PATH = re.compile(r"""(?<![^\s'"(=])(?:[A-Za-z]:)?[\\/](?:[^\s\\/]+[\\/])+""")

Admission = asyncio.Future[ModelServer | ApiError]
"""One request's claim on a model. Its result is the server that will answer, or the reason why none will."""


class State(StrEnum):
    """The state of a model, as /v1/models reports it."""

    UNLOADED = "unloaded"
    LOADING = "loading"
    LOADED = "loaded"
    UNLOADING = "unloading"


@dataclass(slots=True, eq=False)
class PooledModel:
    """A model that has been requested. It has a `server` unless it is unloaded."""

    offered: OfferedModel
    state: State = State.UNLOADED
    server: ModelServer | None = None
    waiting: dict[Admission, int] = field(default_factory=dict)
    """The waiting requests, each with its number in the order of arrival."""
    running: set[Admission] = field(default_factory=set)
    last_used_s: float = -math.inf
    loaded_at_s: float = 0
    idle_timer: asyncio.TimerHandle | None = None
    error: str | None = None
    retry_at_s: float = -math.inf
    consecutive_failures: int = 0
    load_count: int = 0
    failure_count: int = 0

    @property
    def ready_server(self) -> ModelServer | None:
        return self.server if self.state is State.LOADED else None


class ModelPool:
    """The models that have been requested, by their names. Only the event loop may use it."""

    def __init__(
        self,
        options: SeveralModels,
        start_server: Callable[[OfferedModel], ModelServer],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.models: dict[str, PooledModel] = {}
        self._options = options
        self._start_server = start_server
        self._clock = clock
        self._arrival_numbers = itertools.count()
        self._changed = asyncio.Event()
        self._loader: asyncio.Task[None] | None = None
        self._draining: PooledModel | None = None
        self._is_interrupted = False

    @asynccontextmanager
    async def use(self, offered: OfferedModel) -> AsyncIterator[ModelServer]:
        """Wait until the model is loaded, and keep it loaded during the block. Raises ApiError."""
        if self._is_interrupted:
            raise _shutdown_error()
        model = self.models.setdefault(offered.name, PooledModel(offered))
        if model.offered != offered:  # its files have changed
            model.offered = offered
            model.consecutive_failures = 0
            model.retry_at_s = -math.inf
        if self._clock() < model.retry_at_s:
            raise self._explain_failure(model)

        admission: Admission = asyncio.get_running_loop().create_future()
        model.waiting[admission] = next(self._arrival_numbers)
        self._admit_if_possible(model)
        if model.waiting and (self._loader is None or self._loader.done()):
            self._loader = asyncio.create_task(self._load_requested_models())
        try:
            outcome = await asyncio.shield(admission)  # a cancelled future could not be given its result
            if isinstance(outcome, ApiError):
                raise outcome
            yield outcome
        finally:
            model.waiting.pop(admission, None)
            if admission in model.running:
                model.running.remove(admission)
                self._mark_used(model)
            self._changed.set()

    def interrupt(self) -> None:
        """End all requests with the error of a server that shuts down. The model servers tell their running ones."""
        self._is_interrupted = True
        if self._loader:
            self._loader.cancel()
        for model in self.models.values():
            self._refuse_waiting(model, _shutdown_error())
            self._unload(model, "the server stops")

    def _admit_if_possible(self, model: PooledModel) -> None:
        server = model.ready_server
        if server and server.model == model.offered and model is not self._draining:
            self._admit_waiting(model, server)

    def _admit_waiting(self, model: PooledModel, server: ModelServer) -> None:
        for admission in model.waiting:
            admission.set_result(server)
            model.running.add(admission)
        model.waiting.clear()

    def _refuse_waiting(self, model: PooledModel, error: ApiError) -> None:
        for admission in model.waiting:
            admission.set_result(error)
        model.waiting.clear()

    def _mark_used(self, model: PooledModel) -> None:
        def unload_if_idle() -> None:
            if model.state is State.LOADED and not model.running:
                self._unload(model, "it is idle")

        model.last_used_s = self._clock()
        if model.idle_timer:
            model.idle_timer.cancel()
        if self._options.sleep_idle_seconds != NEVER:
            model.idle_timer = asyncio.get_running_loop().call_later(self._options.sleep_idle_seconds, unload_if_idle)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _load_requested_models(self) -> None:
        while requested := [model for model in self.models.values() if model.waiting]:
            model = min(requested, key=lambda model: min(model.waiting.values()))
            if model.server is None:
                await self._load(model)
                continue
            if not model.running:  # its server is outdated, or is already ending
                self._unload(model, "its files have changed")
            await self._wait_for_change()

    async def _load(self, model: PooledModel) -> None:
        """Start a model's server. Once its weights load, it goes on without clients, who may have timed out."""
        logger.info("loading %s", model.offered.name)
        has_plan = False
        try:
            server = self._start_server(model.offered)
            model.server = server
            model.state = State.LOADING
            server.ended.add_done_callback(lambda ended: self._forget_server(model, ended.result()))
            while True:
                others = [other.server for other in self._list_others(model) if other.server]
                has_memory = await server.fits_beside(others)
                has_plan = True
                is_below_limit = len(others) < (self._options.models_max or math.inf)
                if not others or (has_memory and is_below_limit):
                    break
                await self._evict_for(model, len(others))
                if not model.waiting:
                    self._unload(model, "no request waits for it any more")
                    return
            await server.load()
            if server.ended.done():
                raise StartError(server.ended.result())
        except Exception as error:  # whatever it is, the requests that wait for other models need this task
            self._record_failure(model, str(error) or repr(error), may_have_evicted=has_plan)
            self._refuse_waiting(model, self._explain_failure(model))
            self._unload(model, "it has failed")
            return
        logger.info("%s is loaded", model.offered.name)
        model.state = State.LOADED
        model.error = None
        model.load_count += 1
        model.loaded_at_s = self._clock()
        self._mark_used(model)
        self._admit_waiting(model, server)

    def _list_others(self, newcomer: PooledModel) -> list[PooledModel]:
        return [model for model in self.models.values() if model.server and model is not newcomer]

    async def _evict_for(self, newcomer: PooledModel, other_count: int) -> None:
        """Return when fewer than `other_count` other models have a process, or the newcomer no longer needs that."""
        while newcomer.waiting and newcomer.server and len(others := self._list_others(newcomer)) >= other_count:
            idle = [model for model in others if not model.running]
            if not idle:
                self._drain(min(others, key=lambda model: model.loaded_at_s))  # so that busy models take turns
            else:
                if all(model.state is State.LOADED for model in others):  # otherwise one is leaving already
                    least_recently_used = min(idle, key=lambda model: model.last_used_s)
                    self._unload(least_recently_used, f"{newcomer.offered.name} needs its place")
                self._drain(None)
            await self._wait_for_change()
        self._drain(None)

    def _drain(self, model: PooledModel | None) -> None:
        """Hold back the new requests of this model, and admit those of the model that was drained before."""
        previous = self._draining
        self._draining = model
        if previous:
            self._admit_if_possible(previous)

    def _unload(self, model: PooledModel, reason: str) -> None:
        if model.server and model.state is not State.UNLOADING:
            logger.info("unloading %s, because %s", model.offered.name, reason)
            if model.state is State.LOADED:
                model.consecutive_failures = 0
            model.state = State.UNLOADING
            model.server.stop()

    def _forget_server(self, model: PooledModel, reason: str) -> None:
        """Note that a model's process has ended. If it was still loading, `_load` reports that."""
        if model.state is State.LOADED:
            if self._clock() - model.loaded_at_s > STABLE_AFTER_S:
                model.consecutive_failures = 0
            self._record_failure(model, reason, may_have_evicted=True)
        model.server = None
        model.state = State.UNLOADED
        self._changed.set()

    def _record_failure(self, model: PooledModel, reason: str, *, may_have_evicted: bool) -> None:
        logger.error("%s has failed: %s", model.offered.name, reason)
        delay_s = REFUSAL_DELAY_S
        if may_have_evicted:
            delay_s = RETRY_DELAYS_S[min(model.consecutive_failures, len(RETRY_DELAYS_S) - 1)]
            model.consecutive_failures += 1
        model.retry_at_s = self._clock() + delay_s
        model.failure_count += 1
        # Clients are not told where files lie. The pattern alone would miss a folder with a space in its name.
        model.error = _FOLDERS_OF_PATH.sub("", reason.replace(f"{model.offered.path.absolute().parent}{os.sep}", ""))

    def _explain_failure(self, model: PooledModel) -> ApiError:
        message = f"the model {model.offered.name!r} has failed: {model.error}"
        wait_s = math.ceil(model.retry_at_s - self._clock())
        if wait_s > REFUSAL_DELAY_S:
            message += f"; it can be tried again in {wait_s} s"
        return ApiError(500, message, type="server_error", param="model", code="model_failed")


def _shutdown_error() -> ApiError:
    return unavailable("the server shut down before the model was loaded; send the request again", "server_shutdown", 1)

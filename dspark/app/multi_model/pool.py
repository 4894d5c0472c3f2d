"""Decides which models a multi-model server has loaded, and holds each request until its model is loaded.

Each loaded model is a child process, its `ModelServer`. A model starts in three steps:

1. The child checks its files and makes a memory plan, which tells whether it fits beside the other models.
2. It waits for a reservation of memory, which also counts against --models-max. Meanwhile it is a *pending* model.
3. It loads its weights. A start that hangs blocks no other model, and loses its reservation if another model needs it.
"""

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
from dspark.app.multi_model.model_server import ModelServer, ModelServerStartError
from dspark.app.multi_model.options import NEVER, MultiModelOptions
from dspark.process.children.restart import FailureHistory, RestartPolicy
from dspark_spark.requests.errors import ApiError, unavailable

logger = logging.getLogger(__name__)

RESTART_POLICY = RestartPolicy(delays_s=(0, 30, 120, 600, 3600), stable_after_s=600)
"""How long requests are refused after crashes and failed loads. The delays are long, as a load may evict a model."""
EARLY_FAILURE_BACKOFF_S = 5
"""How long requests are refused if a model fails before its first plan. It is short, as nothing was evicted yet."""
MAX_STARTING_MODELS = 4
"""The most models that start at once. Even before it loads its weights, each has a process with a tokenizer."""
_FOLDERS_OF_PATH = re.compile(r"""(?<![^\s'"(=])(?:[A-Za-z]:)?[\\/](?:[^\s\\/]+[\\/])+""")
"""The folders of any absolute path in an error's text, which clients must not see."""

Admission = asyncio.Future[ModelServer | ApiError]
"""One request's claim on a model. Its result is the server that will answer, or the reason why none will."""


class PooledModelState(StrEnum):
    """The state of a model, as /v1/models reports it."""

    UNLOADED = "unloaded"
    LOADING = "loading"
    LOADED = "loaded"
    UNLOADING = "unloading"


@dataclass(slots=True)
class _Plan:
    """The result of a starting model's latest plan. It is outdated once `ModelPool._pool_version` has changed."""

    pool_version: int
    has_memory: bool


@dataclass(slots=True, eq=False)
class PooledModel:
    """A model that has been requested. It has a `server` unless it is unloaded."""

    offered: OfferedModel  # the model's name and files
    state: PooledModelState = PooledModelState.UNLOADED
    server: ModelServer | None = None
    waiting: dict[Admission, int] = field(default_factory=dict)
    """The waiting requests, each with its number in the order of arrival."""
    running: set[Admission] = field(default_factory=set)
    last_used_s: float = -math.inf
    loaded_at_s: float = 0
    idle_timer: asyncio.TimerHandle | None = None
    error: str | None = None
    retry_at_s: float = -math.inf
    failures: FailureHistory = field(default_factory=FailureHistory)
    load_count: int = 0
    failure_count: int = 0
    starter: asyncio.Task[None] | None = None
    """The task that starts the model for its waiting requests."""
    plan: _Plan | None = None
    has_reservation: bool = False
    was_load_terminated: bool = False
    """Whether SIGTERM has ended its last load. Such a load is tried again once."""
    admitted_ahead: set[str] = field(default_factory=set)
    """The names of the models that came later, yet got a reservation while this model was pending."""
    unload_request_count: int = 0

    @property
    def ready_server(self) -> ModelServer | None:
        return self.server if self.state is PooledModelState.LOADED else None

    @property
    def is_starting(self) -> bool:
        """Whether it has a process that is not loaded yet, and has not stalled."""
        return self.state is PooledModelState.LOADING and self.server is not None and not self.server.is_stalled

    @property
    def is_leaving(self) -> bool:
        """Whether its process is about to end, because the pool unloads it or because it stops by itself."""
        return self.server is not None and (self.state is PooledModelState.UNLOADING or not self.server.is_serving)

    @property
    def oldest_arrival(self) -> float:
        return min(self.waiting.values(), default=math.inf)

    def admit_waiting(self, server: ModelServer) -> None:
        """Let `server` answer all the waiting requests."""
        for admission in self.waiting:
            admission.set_result(server)
            self.running.add(admission)
        self.waiting.clear()


class ModelPool:
    """The models that have been requested, by their names. Only the event loop may use it."""

    def __init__(
        self,
        options: MultiModelOptions,
        start_server: Callable[[OfferedModel], ModelServer],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.models: dict[str, PooledModel] = {}
        self.on_loaded: Callable[[ModelServer], None] = lambda server: None
        self._options = options
        self._start_server = start_server
        self._clock = clock
        self._arrival_numbers = itertools.count()
        self._changed = asyncio.Event()
        self._pool_version = 0
        """The number of times that a model has got a reservation, finished loading, or given up its reservation."""
        self._draining: PooledModel | None = None  # a busy model whose new requests wait, so that it can be evicted
        self._eviction_requester: PooledModel | None = None  # the pending model for which others are evicted
        self._is_shutting_down = False

    @asynccontextmanager
    async def use(self, offered: OfferedModel) -> AsyncIterator[ModelServer]:
        """Wait until the model is loaded, and keep it loaded during the block. Raises ApiError."""
        if self._is_shutting_down:
            raise _shutdown_error()
        model = self.models.setdefault(offered.name, PooledModel(offered))
        if model.offered != offered:  # its files have changed
            model.offered = offered
            model.failures.clear()
            model.retry_at_s = -math.inf
        if self._clock() < model.retry_at_s:
            raise self._explain_failure(model)

        admission: Admission = asyncio.get_running_loop().create_future()
        model.waiting[admission] = next(self._arrival_numbers)
        self._admit_if_possible(model)
        if model.waiting and (model.starter is None or model.starter.done()):
            model.starter = asyncio.create_task(self._start_for_waiting(model))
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

    def admits_at_once(self, offered: OfferedModel) -> bool:
        """Return whether `use` would now neither wait nor cause a load."""
        model = self.models.get(offered.name)
        server = model.ready_server if model else None
        if model is None or server is None:
            return False
        is_held_back = model is self._draining or model.unload_request_count > 0
        return server.is_serving and server.model == offered and not is_held_back

    async def unload(self, name: str) -> None:
        """Unload a model once its running requests have finished, and return when its process has ended.

        New requests wait meanwhile, and load it again. A model that is still loading is stopped at once.
        """
        model = self.models.get(name)
        if model is None or model.server is None:
            return
        server = model.server
        if model.state is PooledModelState.LOADING:
            message = f"the model {name!r} was unloaded while it was loading; send the request again"
            self._cancel_start(model, unavailable(message, "model_unloaded", retry_after_s=1))
        model.unload_request_count += 1
        try:
            while model.server is server:
                if not model.running:
                    self._unload(model, "a client has asked for that")
                await self._wait_for_change()
        finally:
            model.unload_request_count -= 1
            self._admit_if_possible(model)

    def interrupt(self) -> None:
        """Shut down: refuse waiting and new requests, and stop the model servers, which end the running requests."""
        self._is_shutting_down = True
        for model in self.models.values():
            self._cancel_start(model, _shutdown_error())
            self._unload(model, "the server stops")

    def _cancel_start(self, model: PooledModel, error: ApiError) -> None:
        if model.starter:
            model.starter.cancel()
            model.starter = None
        self._refuse_waiting(model, error)

    def _admit_if_possible(self, model: PooledModel) -> None:
        if model.server and self.admits_at_once(model.offered):
            model.admit_waiting(model.server)

    def _refuse_waiting(self, model: PooledModel, error: ApiError) -> None:
        for admission in model.waiting:
            admission.set_result(error)
        model.waiting.clear()

    def _mark_used(self, model: PooledModel) -> None:
        def unload_if_idle() -> None:
            if model.state is PooledModelState.LOADED and not model.running:
                self._unload(model, "it is idle")

        model.last_used_s = self._clock()
        if model.idle_timer:
            model.idle_timer.cancel()
        if self._options.sleep_idle_seconds != NEVER:
            model.idle_timer = asyncio.get_running_loop().call_later(self._options.sleep_idle_seconds, unload_if_idle)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _start_for_waiting(self, model: PooledModel) -> None:
        """Load a model whenever that is possible, until no request waits for it."""
        while model.waiting:
            if model.server is None and self._clock() < model.retry_at_s:  # it has crashed while the requests waited
                self._refuse_waiting(model, self._explain_failure(model))
            elif model.server is None and len(self._list_starting()) < MAX_STARTING_MODELS:
                await self._load(model)
            else:
                if model.server and model.server.model != model.offered and not model.running:
                    self._unload(model, "its files have changed")
                await self._wait_for_change()

    async def _load(self, model: PooledModel) -> None:
        """Start a model's server and wait for a reservation. Then load the model, even if its clients have left."""
        logger.info("loading %s", model.offered.name)
        model.plan = None
        model.admitted_ahead.clear()
        may_start_again = not model.was_load_terminated
        model.was_load_terminated = False
        server = None
        try:
            server = self._start_server(model.offered)
            model.server = server
            model.state = PooledModelState.LOADING
            server.on_stall = self._changed.set
            server.ended.add_done_callback(lambda ended: self._forget_server(model, ended.result()))
            if not await self._wait_for_reservation(model, server):
                self._unload(model, "no request waits for it any more")
                return
            await server.load()
            _raise_if_ended(server)
        except Exception as error:  # whatever it is, the waiting requests need an answer
            if server and server.was_terminated and may_start_again:
                # systemd stops a unit by signalling all its processes. Retry, since waiting requests may still finish.
                model.was_load_terminated = True
                return
            self._record_failure(model, str(error) or repr(error), may_have_evicted=model.plan is not None)
            self._refuse_waiting(model, self._explain_failure(model))
            self._unload(model, "it has failed")
            return
        logger.info("%s is loaded", model.offered.name)
        model.state = PooledModelState.LOADED
        model.error = None
        model.load_count += 1
        model.loaded_at_s = self._clock()
        self.on_loaded(server)
        self._mark_used(model)
        model.admit_waiting(server)  # before the model can be drained, so that no request waits for ever
        self._bump_pool_version()

    async def _wait_for_reservation(self, pending: PooledModel, server: ModelServer) -> bool:
        """Wait until the model has a reservation, and return True. Return False if all its requests leave first."""
        try:
            while True:
                _raise_if_ended(server)
                if pending.plan is None or pending.plan.pool_version != self._pool_version:
                    pool_version = self._pool_version
                    reserved_servers = [model.server for model in self._list_reserved() if model.server]
                    has_memory = await server.fits_beside(reserved_servers)  # including those that are still loading
                    pending.plan = _Plan(pool_version, has_memory)
                    self._changed.set()
                    continue
                older_pending = self._list_older_pending(pending)
                if self._may_reserve(pending, older_pending):
                    for overtaken in older_pending:
                        overtaken.admitted_ahead.add(pending.offered.name)
                    pending.has_reservation = True
                    self._bump_pool_version()
                    return True
                if not pending.waiting:
                    return False
                if not older_pending and not self._awaits_vram(pending):  # only the oldest evicts
                    self._evict_for(pending)
                await self._wait_for_change()
        finally:
            if self._eviction_requester is pending:
                self._drain(None)
            self._changed.set()

    def _list_starting(self) -> list[PooledModel]:
        return [model for model in self.models.values() if model.is_starting]

    def _list_reserved(self) -> list[PooledModel]:
        return [model for model in self.models.values() if model.has_reservation]

    def _list_older_pending(self, pending: PooledModel) -> list[PooledModel]:
        """Return the pending models that have made a plan, and whose oldest request is older than `pending`'s."""
        pending_models = [model for model in self._list_starting() if model.plan and not model.has_reservation]
        return [model for model in pending_models if model.oldest_arrival < pending.oldest_arrival]

    def _awaits_vram(self, pending: PooledModel) -> bool:
        """Return whether the model must wait for another load on a GPU, since a plan counts only VRAM in use."""
        starting_on_gpu = [model for model in self._list_starting() if model.server and model.server.uses_vram]
        return pending in starting_on_gpu and any(model.has_reservation for model in starting_on_gpu)

    def _may_reserve(self, pending: PooledModel, older_pending: list[PooledModel]) -> bool:
        """Return whether the pending model may reserve memory now, without an eviction.

        It may overtake each older pending model only once, and only if --models-max leaves room for that model too.
        """
        for model in older_pending:
            is_planning = model.plan is None or model.plan.pool_version != self._pool_version
            if is_planning or pending.offered.name in model.admitted_ahead:
                return False
        claimants = [*self._list_reserved(), *older_pending]
        if not claimants:  # no eviction could free any memory
            return True
        has_memory = pending.plan is not None and pending.plan.has_memory and not self._awaits_vram(pending)
        return has_memory and not _is_at_limit(claimants, pending, self._options.models_max)

    def _evict_for(self, pending: PooledModel) -> None:
        """Take the next step to free a reservation: end a stalled load, unload an idle model, or drain a busy model.

        A model with running requests is never unloaded, so a busy model is drained first.
        """
        reason = f"{pending.offered.name} needs its place"
        reserved_models = self._list_reserved()
        if _is_at_limit(reserved_models, pending, self._options.models_max):
            # A model of the pending model's kind must go anyway, which may also free enough memory.
            reserved_models = _select_same_kind(reserved_models, pending)
        stalled_servers = [model.server for model in reserved_models if model.server and model.server.is_stalled]
        loaded_models = [model for model in reserved_models if model.state is PooledModelState.LOADED]
        idle_models = [model for model in loaded_models if not model.running]
        model_to_drain = None
        if any(model.is_leaving for model in reserved_models):
            pass  # the reservation that the leaving model frees may be enough
        elif stalled_servers:
            stalled_servers[0].abandon(f"its load has stopped making progress, and {reason}")
        elif idle_models:
            self._unload(min(idle_models, key=lambda model: model.last_used_s), reason)
        elif loaded_models:
            model_to_drain = min(loaded_models, key=lambda model: model.loaded_at_s)  # so that busy models take turns
        self._eviction_requester = pending
        self._drain(model_to_drain)

    def _bump_pool_version(self) -> None:
        self._pool_version += 1
        self._changed.set()

    def _drain(self, model: PooledModel | None) -> None:
        """Hold back the new requests of `model`, if any, and admit those of the model that was drained before."""
        previous = self._draining
        self._draining = model
        if previous:
            self._admit_if_possible(previous)

    def _unload(self, model: PooledModel, reason: str) -> None:
        if model.server and model.state is not PooledModelState.UNLOADING:
            logger.info("unloading %s, because %s", model.offered.name, reason)
            if model.state is PooledModelState.LOADED:
                model.failures.clear()
            model.state = PooledModelState.UNLOADING
            model.server.stop()

    def _forget_server(self, model: PooledModel, failure: str | None) -> None:
        """Note that a model's process has ended. If it was still loading, `_load` reports its `failure`."""
        if model.state is PooledModelState.LOADED and failure is not None:
            self._record_failure(model, failure, may_have_evicted=True)
        model.server = None
        model.state = PooledModelState.UNLOADED
        if model.has_reservation:
            model.has_reservation = False
            self._bump_pool_version()
        self._changed.set()

    def _record_failure(self, model: PooledModel, reason: str, *, may_have_evicted: bool) -> None:
        """Log a failure, keep its reason for clients, and set the time until which requests are refused."""
        logger.error("%s has failed: %s", model.offered.name, reason)
        delay_s: float = EARLY_FAILURE_BACKOFF_S
        if may_have_evicted:
            uptime_s = self._clock() - model.loaded_at_s if model.state is PooledModelState.LOADED else 0
            delay_s = model.failures.record(RESTART_POLICY, self._clock(), uptime_s) or 0
        model.retry_at_s = self._clock() + delay_s
        model.failure_count += 1
        # Clients are not told where files are. The pattern alone would miss a folder with a space in its name.
        model.error = _FOLDERS_OF_PATH.sub("", reason.replace(f"{model.offered.path.absolute().parent}{os.sep}", ""))

    def _explain_failure(self, model: PooledModel) -> ApiError:
        message = f"the model {model.offered.name!r} has failed: {model.error}"
        wait_s = math.ceil(model.retry_at_s - self._clock())
        if wait_s > EARLY_FAILURE_BACKOFF_S:
            message += f"; it can be tried again in {wait_s} s"
        return ApiError(500, message, type="server_error", param="model", code="model_failed")


def _select_same_kind(models: list[PooledModel], other: PooledModel) -> list[PooledModel]:
    """Return the models of `other`'s kind: language models, or embedding models.

    Each kind has --models-max reservations, so that neither kind evicts the other unless memory is short.
    """
    is_embedding_model = other.offered.summary.is_embedding_model
    return [model for model in models if model.offered.summary.is_embedding_model == is_embedding_model]


def _is_at_limit(models: list[PooledModel], pending: PooledModel, models_max: int | None) -> bool:
    """Return whether these models take all the reservations that --models-max gives to the pending model's kind."""
    return len(_select_same_kind(models, pending)) >= (models_max or math.inf)


def _raise_if_ended(server: ModelServer) -> None:
    if server.ended.done():
        raise ModelServerStartError(server.ended.result() or "it was stopped")


def _shutdown_error() -> ApiError:
    message = "the server shut down before the model was loaded; send the request again"
    return unavailable(message, "server_shutdown", retry_after_s=1)

"""Serves a model that has parts in other processes, and loads it again whenever one of them is lost.

The *parts* are ranks, pipeline stages, RPC servers or paired machines, and a *loss* is the failure of a part. A
`PartSource` waits for the parts and forms their group. `SplitServer` handles the drain, the 503s and the limit on
losses. `spark` is the loaded server, and `spark.engine` is its scheduler with the requests. There are two recoveries:

- Where it can, the server keeps its engine and replaces only the target. Requests wait meanwhile, and then continue
  from their committed tokens. While a part is missing, new ones get 503.
- Otherwise it discards the engine, which fails the running requests. A placeholder answers 503 on the endpoint's port
  until a new engine has loaded. This also happens if the first recovery exceeds the load deadline or the `LossLimit`.
"""

import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import TYPE_CHECKING

from msgspec import Struct

from dspark import system
from dspark.app.serving import ports
from dspark.app.serving.endpoints import BoundEndpoint
from dspark.app.serving.loss_limit import LossLimit
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.errors import GroupBrokenError, HungError, UserError
from dspark.process.memory import garbage
from dspark.startup.cache_limits import CacheLimits
from dspark_spark.http.placeholder import PlaceholderServer

if TYPE_CHECKING:
    from dspark.models.segments import Target
    from dspark.parallel.group import RankGroup
    from dspark_spark.build import LoadedVerifier
    from dspark_spark.engine.cache.hand_over import HandOverLimits
    from dspark_spark.stages.pipeline import Pipeline

RETRY_INTERVAL_S = 15.0
"""The pause after a load that has failed on another machine, which is expensive for both."""
LAST_ANSWERS_S = 1.0
"""The time for which a server still answers 503 before it exits and leaves the restart to a supervisor."""


class TargetPlacement(Struct, frozen=True):
    """Where a target is loaded. `group` is None if this process loads it alone, or through llama.cpp's RPC."""

    group: RankGroup | Pipeline | None = None
    stage_layers: Sequence[range] = ()
    """The layers of each pipeline stage, if they have been divided already."""
    limits: CacheLimits | None = None
    """The cache sizes that fit the memory of all parts, if they are known."""
    on_loaded: Callable[[], None] = lambda: None


class PartSource(ABC):
    """One way to get the parts of a model, such as from local ranks or from RPC servers."""

    what = "the model"
    """The subject of the 503 message, as in "the model is down"."""
    restarts = True
    """Whether this process can get new parts. If not, a loss ends it, and /health fails so that a supervisor acts."""
    keeps_engine = True
    """Whether a lost target can be replaced within its engine."""
    survives_loss_limit = True
    """Whether the server keeps running after it exceeds the `LossLimit`. Only the running requests then fail."""
    can_serve_alone = False
    """Whether this machine can load the whole target instead, so that losses never have to fail a request."""
    max_wait_s = math.inf
    """The longest time for which running requests wait for a missing part."""

    @abstractmethod
    def form_group(self, server: SplitServer) -> AbstractContextManager[TargetPlacement]:
        """Wait for the parts, calling `server.report_wait` meanwhile. Their group ends with the returned context."""

    @abstractmethod
    def explain_failure(self, error: Exception) -> str | None:
        """Return the reason of the loss that has ended the engine with this error, or None if there was no loss."""

    @abstractmethod
    def report_retry(self, reason: str) -> None:
        """Log why the model is being loaded again."""

    def watch(self, server: SplitServer, spark: LoadedVerifier) -> AbstractContextManager[object]:
        """Return the context in which an engine serves. Unless it `keeps_engine`, report losses to `server.fail`."""
        return nullcontext()

    def find_retry_pause_s(self, error: Exception) -> float | None:
        """Return the pause before a new engine is loaded after this error, or None if that cannot help."""
        return 0.0 if isinstance(error, GroupBrokenError) else RETRY_INTERVAL_S

    def drain(self) -> None:  # noqa: B027 (most need nothing here)
        """Keep the parts until the last request has ended, even if they were signalled too."""

    def release(self) -> None:  # noqa: B027 (most need nothing here)
        """Close what a discarded model has left open, now that its memory is freed."""


class SplitServer:
    """Loads and serves a split model. It calls `on_taking_port` before its engine or placeholder takes the port."""

    def __init__(
        self,
        source: PartSource,
        verifier: VerifierRunner,
        endpoint: BoundEndpoint,
        on_taking_port: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_draining = False
        self._source = source
        self._verifier = verifier
        self._endpoint = endpoint
        self._on_taking_port = on_taking_port
        self._placeholder = open_placeholder(endpoint, what=source.what, restarts=source.restarts)
        self._placeholder_lock = threading.Lock()
        self._spark: LoadedVerifier | None = None
        self._group = ExitStack()
        self._loss_limit = LossLimit()
        self._has_given_up = False
        self._waiting_since_s: float | None = None

    def run(self) -> None:
        """Serve until a signal. A failure is retried only if the placeholder is serving, so rarely in a first load."""
        try:
            self._serve_with_retries()
        finally:
            self._placeholder.stop()  # an event loop that outlives the interpreter can crash the process as it exits

    def _serve_with_retries(self) -> None:
        while True:
            try:
                with self._group:
                    self._serve(self._load(self._load_engine))
                return
            except (GroupBrokenError, UserError, OSError) as error:
                pause_s = self._plan_retry(error)
                if pause_s is None:
                    raise
            finally:
                self._spark = None
                if self._verifier.weight_updates is not None:
                    self._verifier.weight_updates.detach()
            garbage.collect_all()
            self._source.release()
            system.trim_heap()  # a model that loads again would not fit into the holes of glibc's heap
            time.sleep(pause_s)

    # The methods that a `PartSource` calls.

    def report_wait(self, reason: str, *, refuses_requests: bool = True) -> None:
        """Publish why the model cannot be loaded yet. Raises GroupBrokenError if the engine must stop waiting.

        With `refuses_requests`, a running engine answers new requests with 503. Otherwise it queues them.
        """
        spark = self._spark
        if spark is None:
            self._start_placeholder(reason)
            return
        spark.load_target.forget_group()
        spark.engine.outage = f"{self._source.what} is down: {reason}" if refuses_requests else None
        now_s = time.monotonic()
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s
        # An idle engine waits without a limit, to keep its prefix cache.
        is_overdue = refuses_requests and now_s - self._waiting_since_s > self._source.max_wait_s
        if self.is_draining or (is_overdue and spark.engine.is_busy):
            self._has_given_up = True
            raise GroupBrokenError(reason)

    def report_loading(self, note: str) -> None:
        """Say that the wait is over, and what is being loaded."""
        if self._spark is None:
            self._start_placeholder(note)

    def replace_target(self, hand_over: HandOverLimits | None) -> Future[None] | None:
        """Have the engine end its group between two steps, and load the next one. Return None if there is no engine."""
        spark = self._spark
        return spark.engine.replace_target(lambda: self._load_target(spark), hand_over) if spark else None

    def fail(self, reason: str) -> None:
        """End the engine and its requests because a part is lost. Any thread may call this."""
        if (spark := self._spark) is not None:
            if not self.is_draining:
                self._start_placeholder(reason)
            spark.engine.fail(GroupBrokenError(reason))

    def end_stuck_requests(self, reason: str) -> None:
        """Give the clients of an engine that hangs their errors, since the process is about to exit."""
        if (spark := self._spark) is not None and spark.engine.alive:
            for notify in spark.engine.on_hang:
                notify(HungError(reason))
            time.sleep(LAST_ANSWERS_S)

    @property
    def is_engine_alive(self) -> bool:
        return self._spark is not None and self._spark.engine.alive

    # Loading.

    def _load[Loaded](self, load: Callable[[TargetPlacement], Loaded]) -> Loaded:
        """End any group, and `load` on the next one."""
        self._group.close()
        with ExitStack() as on_failure:
            placement = on_failure.enter_context(self._source.form_group(self))
            self._waiting_since_s = None
            loaded = load(placement)
            self._group.push(on_failure.pop_all())
        placement.on_loaded()
        return loaded

    def _load_engine(self, placement: TargetPlacement) -> LoadedVerifier:
        self._spark = self._verifier.load(placement.group, placement.stage_layers, placement.limits)
        self._has_given_up = False
        return self._spark

    def _load_target(self, spark: LoadedVerifier) -> Target:
        """Load the next target of a running engine, in its thread."""

        def load(placement: TargetPlacement) -> Target:
            core = spark.engine.core
            spark.engine.outage = None
            core.cache_limits = placement.limits or core.cache_limits
            if core.rounds.choice:
                core.rounds.choice.change_target()  # another drafter may be the best one for passes of another length
            target = spark.load_target(placement.group, layers=placement.stage_layers)
            if self._verifier.weight_updates is not None:
                self._verifier.weight_updates.restore(target)
            return target

        return self._load(load)

    def _replace_lost_target(self, spark: LoadedVerifier) -> Target:
        """Load a target in place of one that was lost. A loss during the load counts as one more."""
        requests = spark.engine.core.scheduler.list_requests()
        tokens_by_request = {sequence.request.request_id: len(sequence.tokens) for sequence in requests}
        self._loss_limit.note_progress(spark.engine.decode_pass_count, tokens_by_request)
        while self._source.can_serve_alone or self._loss_limit.record_loss_and_may_reload(time.monotonic()):
            try:
                return self._load_target(spark)
            except (GroupBrokenError, OSError) as error:
                has_unsplit_load_failed = self._source.can_serve_alone and isinstance(error, OSError)
                if self._has_given_up or has_unsplit_load_failed:
                    raise
                self._source.report_retry(str(error))
            garbage.collect_all()
        self._has_given_up = True
        raise GroupBrokenError("its parts have failed too often")

    # Serving.

    def _serve(self, spark: LoadedVerifier) -> None:
        """Serve until a signal. If a loss ends the engine, start the placeholder and raise GroupBrokenError."""
        if self._source.keeps_engine:
            spark.engine.fallback = lambda: self._replace_lost_target(spark)
        self._on_taking_port()
        self._placeholder.stop()
        try:
            with self._source.watch(self, spark):
                self._verifier.serve(spark, self._endpoint.duplicate(self._drain))
        except SystemExit as exit_request:
            failure = spark.engine.failure
            reason = self._source.explain_failure(failure) if failure else None
            if reason is None:
                raise
            if not self.is_draining:
                self._start_placeholder(reason)
                raise GroupBrokenError(reason) from exit_request
        finally:
            spark.engine.fallback = None  # it would keep the weights through a cycle

    def _drain(self) -> None:
        self.is_draining = True
        self._source.drain()
        self._endpoint.release_port()

    def _start_placeholder(self, reason: str) -> None:
        with self._placeholder_lock:
            self._on_taking_port()
            self._placeholder.start(reason)

    def _plan_retry(self, error: Exception) -> float | None:
        """Report a failure, and return the pause until a new engine is loaded, or None to give up."""
        source = self._source
        pause_s = source.find_retry_pause_s(error) if self._placeholder.is_serving else None
        if pause_s is None:
            return None
        if source.survives_loss_limit:
            self._loss_limit = LossLimit()
        elif (
            not source.restarts
            or self._has_given_up
            or not self._loss_limit.record_loss_and_may_reload(time.monotonic())
        ):
            time.sleep(LAST_ANSWERS_S)
            return None
        self._start_placeholder(str(error))
        source.report_retry(str(error))  # a log record of the error would keep its traceback, and with it the weights
        return pause_s


def open_placeholder(endpoint: BoundEndpoint, *, what: str, restarts: bool) -> PlaceholderServer:
    """Return a placeholder for the endpoint's port, which listens only once it has a reason to show."""
    return PlaceholderServer(
        endpoint.sockets,
        endpoint.http,
        restarts=restarts,
        what=what,
        before_listening=lambda: ports.allow_restart(endpoint.sockets),
    )

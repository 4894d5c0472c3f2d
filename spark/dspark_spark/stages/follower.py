"""The main loop of every pipeline stage but rank 0: it loads the layers that it is assigned, and computes them.

Rank 0, the *host*, runs the engine and the last stage. A *request* here is a message from the host, and not a client's
request, of which a stage knows nothing. The host may be somebody else's machine, so every message is checked first.
"""

import math
import time
from collections import deque
from collections.abc import Iterator
from itertools import pairwise

import numpy as np
from msgspec import Struct
from msgspec.msgpack import Decoder

from dspark import system
from dspark.models.engines.packed.engine import PackedEngine
from dspark.models.engines.packed.speed_probe import measure_products_per_s
from dspark.native import step_library
from dspark.parallel.group import RankGroup
from dspark.parallel.message_link import MessageLink
from dspark.process.memory import garbage, host_memory
from dspark.targets.checkpoints import Commit
from dspark_spark.ranks import plans, reloading
from dspark_spark.ranks.named_caches import NamedCaches
from dspark_spark.ranks.plan_checks import PlanChecker, PlanError
from dspark_spark.ranks.rank import end_group_on_invalid_data
from dspark_spark.stages import messages

_MAX_WAITING_REQUESTS = 8
"""The most requests that are queued. It bounds the memory that a host can fill by sending faster than they run."""
_POLL_S = 1.0


def measure_capacity(engine: PackedEngine, local_size: int) -> messages.Capacity:
    """Measure this pipeline stage's speed, and its share of the memory of a machine with `local_size` of them."""
    products_per_s = measure_products_per_s(engine.options.threads or step_library.threads())
    return messages.Capacity(products_per_s, host_memory.free_bytes() // local_size)


def follow(
    group: RankGroup,
    engine: PackedEngine,
    *,
    local_size: int = 1,
    max_bytes: float = math.inf,
    fetched_layers: range | None = None,
    reloads_weights: bool = False,
) -> None:
    """Run a pipeline stage until the host stops. Raises GroupBrokenError.

    `local_size` counts the ranks on this machine. `max_bytes` limits the memory that the host may take here besides
    the weights. If this machine has downloaded only some layers, `fetched_layers` names them. Only with
    `reloads_weights` may the host name a checkpoint on this machine for new weights.
    """
    with group.following(), end_group_on_invalid_data(group):
        inbox = _Inbox(group)
        follower = StageFollower(group, engine, local_size, max_bytes, fetched_layers, reloads_weights)
        for request in inbox.read():
            reply = follower.handle(request)
            # A recurrent state that the host restores from disk comes in one message, and may have most of a GiB.
            inbox.link.max_message_bytes = group.max_plan_bytes + follower.saved_state_bytes
            if reply is not None:
                inbox.link.send(reply)


class _Inbox:
    """The queue of the host's requests, which a thread receives while the previous request is computed."""

    def __init__(self, group: RankGroup) -> None:
        self._group = group
        self._requests: deque[messages.Request] = deque()
        self._changed = group.system.condition()
        (connection,) = group.connections
        self.link = MessageLink(group, connection, Decoder(messages.Request), self._put, group.max_plan_bytes)
        group.heartbeats.on_end(self._wake)

    def read(self) -> Iterator[messages.Request]:
        """Yield the requests until the group ends, or until this rank is idle and may leave it (`group.leaving`)."""
        group = self._group
        while True:
            request = self._take()
            group.check()
            if request is not None:
                yield request
            elif group.leaving and not group.heartbeats.draining:
                return

    def _take(self) -> messages.Request | None:
        """Return the next request, or None if none comes within `_POLL_S` or before the group ends."""
        with self._changed:
            if not self._requests and self._group.heartbeats.reason is None:
                self._changed.wait(_POLL_S)
            if not self._requests:
                return None
            self._changed.notify_all()  # the link may be waiting in `_put`
            return self._requests.popleft()

    def _put(self, request: messages.Request) -> None:
        with self._changed:
            while len(self._requests) >= _MAX_WAITING_REQUESTS:
                self._group.check()
                self._changed.wait()
            self._requests.append(request)
            self._changed.notify_all()

    def _wake(self, _reason: str) -> None:
        with self._changed:
            self._changed.notify_all()


class StageFollower(Struct):
    """Executes the host's requests on the layers that are loaded, if any. `follow` explains the arguments."""

    group: RankGroup
    engine: PackedEngine
    local_size: int
    max_bytes: float
    fetched_layers: range | None = None
    reloads_weights: bool = False
    _loaded: _LoadedStage | None = None
    _commit_staged_weights: Commit | None = None
    _has_started: bool = False

    @property
    def saved_state_bytes(self) -> int:
        """The size of the loaded layers' part of a recurrent state or of a sliding window."""
        return self._loaded.model.description.saved_state_bytes if self._loaded else 0

    def handle(self, request: messages.Request) -> messages.Reply | None:
        """Run a request, and return its reply if it has one. Raises PlanError."""
        if isinstance(request, messages.Measure):
            self._unload()
            return measure_capacity(self.engine, self.local_size)
        if isinstance(request, messages.LoadLayers):
            return self._load(request)
        if self._loaded is None:
            raise PlanError("rank 0 has sent work before any layers")
        if isinstance(request, messages.Start):
            self._start()
            return None
        if isinstance(request, plans.ReloadWeights):
            self.group.heartbeats.expect_within(self.group.load_silence_s)
            engine = self.engine if self.reloads_weights else None
            self._commit_staged_weights, refusal = reloading.try_staging(
                request, engine, self._loaded.model, self._loaded.load_layers
            )
            return messages.Staged(refusal)
        if isinstance(request, messages.EndReload):
            if request.commits and self._commit_staged_weights is not None:
                self._commit_staged_weights()
            self._commit_staged_weights = None
            self._start()
            return None
        try:
            return self._loaded.run(request)
        except PlanError:
            raise
        except ValueError as error:  # only the model knows some rules, such as how far a state can roll back
            raise PlanError(f"rank 0 has sent a plan that the model refuses: {error}") from error

    def _unload(self) -> None:
        """Free the layers before the next load, so that memory never has to hold both the old and the new layers."""
        self.group.heartbeats.expect_within(self.group.load_silence_s)
        if self._loaded is not None:
            self._loaded = None
            garbage.collect_all()
            system.trim_heap()

    def _load(self, request: messages.LoadLayers) -> messages.Loaded:
        layers = range(request.first_layer, request.end_layer)
        includes_last_layer = layers.stop >= self.engine.description.layers  # that layer belongs to the host
        if not layers or includes_last_layer or self.fetched_layers not in (None, layers):
            raise PlanError(f"rank 0 has sent a plan with the layers from {layers.start} to {layers.stop}")
        self._unload()
        self._loaded = _LoadedStage(self.engine, request.max_positions, layers, self.max_bytes)
        return messages.Loaded(self._loaded.model.description.layout, self.engine.kernels)

    def _start(self) -> None:
        self.group.heartbeats.expect_within(self.group.step_deadline_s)
        if not self._has_started:
            self._has_started = True
            self.group.on_start()


class _LoadedStage(NamedCaches):
    """Some loaded layers with their caches."""

    def __init__(self, engine: PackedEngine, positions: int, layers: range, max_bytes: float) -> None:
        self._stage = engine.load_stage(positions, layers)
        super().__init__(self._stage)
        self.load_layers = reloading.make_stage_loader(positions, layers)
        self._checker = PlanChecker(self._stage.description, engine.description.vocab_size, max_bytes)

    def run(
        self, request: messages.MicroBatch | messages.RestoreStored | plans.Collect | plans.CachePlan
    ) -> messages.Reply | None:
        if isinstance(request, messages.MicroBatch):
            return self._forward(request)
        if isinstance(request, messages.RestoreStored):
            self._checker.admit(plans.Distribute(request.restore, [list(map(len, request.arrays))]))
            arrays = [np.frombuffer(array, np.uint8) for array in request.arrays]
            return messages.Restored(self.try_restore(request.restore, arrays))
        self._checker.admit(request)
        if isinstance(request, plans.Collect):
            return messages.Collected([array.tobytes() for array in self.saved[request.name]])
        self.change_cache(request)
        return None

    def _forward(self, batch: messages.MicroBatch) -> messages.Rows:
        self._checker.admit(batch.plan)
        if any(earlier > later for earlier, later in pairwise(batch.tap_layers)):
            raise PlanError("rank 0 has sent a plan with taps that do not ascend")
        started_s = time.perf_counter()
        result = self._stage.forward(
            self.caches[batch.plan.cache],
            batch.plan.segments,
            tap_layers=batch.tap_layers,
            residual=np.frombuffer(batch.residual, np.float32).reshape(-1, self._stage.input_width),
        )
        return messages.Rows(result.residual.tobytes(), result.taps.tobytes(), time.perf_counter() - started_s)

"""Schedules the inputs of embedding requests into forward passes, which one thread computes.

Invariants:

- Requests are served by round robin, one input at a time, so a small request does not wait for a whole large one.
- No pass begins an input whose request has been cancelled. A pass that has begun runs to its end.
- Only the event loop changes the queue. The thread sees nothing but the inputs of its current pass.
"""

import asyncio
import logging
import math
import queue
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Protocol

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark.errors import HungError
from dspark.models.text.pairs import PairFormat, TokenSequence
from dspark.models.text.readout import SIGMOID
from dspark.process.health import progress
from dspark.process.health.watchdog import Watchdog
from dspark_spark.engine.expected_times import ExpectedTimes, estimate_chunk_work
from dspark_spark.engine.turns import find_size_class
from dspark_spark.monitoring.metrics import ServerMetrics

logger = logging.getLogger(__name__)

MAX_ACTIVE_INPUTS = 4096
"""The most inputs of the active requests of one size class (see `turns`). It bounds the memory of their vectors.

Further requests of that class wait."""

type TokenIds = NDArray[np.int32]
type Vectors = NDArray[np.float32]


class EmbeddingError(RuntimeError):
    """The engine has failed on a request. The text is meant for the client."""


class Embedder(Struct, frozen=True, kw_only=True):
    """A loaded embedding model, or a cross-encoder, whose vectors have its logit as their only value."""

    embed: Callable[[Sequence[TokenSequence]], Vectors]
    """A function that runs one pass, and returns a vector for each of its inputs."""
    dimensions: int
    max_context: int
    pass_tokens: int
    """The token budget of a pass. A longer input is computed alone."""
    max_pass_inputs: int
    weight_bytes: int
    is_normalized: bool = True
    """Whether the answers scale the vectors to length 1."""
    pair_format: PairFormat | None = None
    """How a cross-encoder reads a query and a document. It is None for an embedding model."""
    score_activation: str = SIGMOID
    """The activation that a cross-encoder's files name for its logit."""


class Inputs(Protocol):
    """The inputs of one request. Each is asked for only when its pass is built."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> TokenSequence: ...


class _Job(Struct, eq=False):
    """The inputs of one request, and their vectors so far."""

    inputs: Inputs
    size_class: int
    result: asyncio.Future[Vectors]
    vectors: list[Vectors] = []
    scheduled_count: int = 0


class EmbeddingEngine:
    """The engine of an embedding server. `facts` describe it in /ready and /version."""

    def __init__(
        self, embedder: Embedder, model_name: str, facts: Mapping[str, object], metrics: ServerMetrics
    ) -> None:
        self.model_name = model_name
        self.max_context = embedder.max_context
        self.dimensions = embedder.dimensions
        self.is_normalized = embedder.is_normalized
        self.pair_format = embedder.pair_format
        self.score_activation = embedder.score_activation
        self.failure: Exception | None = None
        """Why the engine can compute no further pass."""
        self.on_hang: Callable[[HungError], None] = lambda error: None
        self._embedder = embedder
        self._facts = facts
        self._metrics = metrics
        self._jobs: set[_Job] = set()
        self._job_rotation: deque[_Job] = deque()
        """The active jobs that have unscheduled inputs, in round-robin order."""
        self._held_jobs: defaultdict[int, deque[_Job]] = defaultdict(deque)
        """The jobs that wait for room below `MAX_ACTIVE_INPUTS`, by size class."""
        self._active_inputs: Counter[int] = Counter()
        """The inputs of all other jobs, by size class."""
        self._scheduler: asyncio.Task[None] | None = None
        self._passes: queue.SimpleQueue[tuple[list[TokenSequence], Future[Vectors]] | None] = queue.SimpleQueue()
        """The inputs and the future of each pass, for the thread. None ends the thread."""
        self._watchdog = Watchdog("the engine", self._report_hang)
        self._thread = threading.Thread(target=self._compute_passes, name="dspark-engine", daemon=True)
        self._expected_times = ExpectedTimes(embedder.weight_bytes)

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> bool:
        """End the thread, and return whether its last pass has ended in time."""
        self._passes.put(None)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def is_alive(self) -> bool:
        return self.failure is None

    def describe(self) -> dict[str, object]:
        return {**self._facts, "load": self._metrics.describe_load()}

    async def embed(self, inputs: Sequence[TokenIds]) -> Vectors:
        """Return a pooled vector for each input. Raises EmbeddingError.

        Cancelling the call drops the inputs that no pass has begun.
        """
        return await self._run_job([TokenSequence(ids) for ids in inputs])

    async def score(self, pairs: Inputs) -> NDArray[np.float32]:
        """Return a cross-encoder's logit for each pair that `pair_format` has joined. It fails as `embed` does."""
        return (await self._run_job(pairs))[:, 0]

    async def _run_job(self, inputs: Inputs) -> Vectors:
        job = _Job(inputs, find_size_class(len(inputs)), asyncio.get_running_loop().create_future())
        held_jobs = self._held_jobs[job.size_class]
        self._jobs.add(job)
        held_jobs.append(job)
        self._activate_held_jobs(job.size_class)
        try:
            return await job.result
        finally:
            self._jobs.remove(job)
            if job in held_jobs:
                held_jobs.remove(job)
            else:
                self._active_inputs[job.size_class] -= len(inputs)
            self._activate_held_jobs(job.size_class)

    def _activate_held_jobs(self, size_class: int) -> None:
        """Activate a class's held jobs in their order of arrival, as far as there is room, and start the scheduler."""
        held_jobs = self._held_jobs[size_class]
        while held_jobs:
            active_inputs = self._active_inputs[size_class]
            job_inputs = len(held_jobs[0].inputs)
            if active_inputs and active_inputs + job_inputs > MAX_ACTIVE_INPUTS:
                break
            self._active_inputs[size_class] += job_inputs
            self._job_rotation.append(held_jobs.popleft())
        self._report_load()
        if self._job_rotation and (self._scheduler is None or self._scheduler.done()):
            self._scheduler = asyncio.create_task(self._schedule_passes())

    async def _schedule_passes(self) -> None:
        while pass_inputs := self._choose_pass_inputs():
            self._report_load()
            try:
                vectors = await self._run_pass([ids for _, ids in pass_inputs])
            except Exception as error:  # whatever it is, the requests need an answer
                self._fail_pass([job for job, _ in pass_inputs], error)
                continue
            self._metrics.record_prompt(sum(len(ids) for _, ids in pass_inputs))
            for (job, _), vector in zip(pass_inputs, vectors, strict=True):
                job.vectors.append(vector)
                if len(job.vectors) == len(job.inputs) and not job.result.done():
                    job.result.set_result(np.stack(job.vectors))

    def _choose_pass_inputs(self) -> list[tuple[_Job, TokenSequence]]:
        """Choose the inputs of the next pass, each with its job."""
        pass_inputs: list[tuple[_Job, TokenSequence]] = []
        token_count = 0
        while self._job_rotation and len(pass_inputs) < self._embedder.max_pass_inputs:
            job = self._job_rotation[0]
            if job.result.done():  # it has been cancelled, or has failed
                self._job_rotation.popleft()
                continue
            ids = job.inputs[job.scheduled_count]
            token_count += len(ids)
            if pass_inputs and token_count > self._embedder.pass_tokens:
                break
            pass_inputs.append((job, ids))
            job.scheduled_count += 1
            self._job_rotation.popleft()
            if job.scheduled_count < len(job.inputs):
                self._job_rotation.append(job)
        return pass_inputs

    async def _run_pass(self, inputs: list[TokenSequence]) -> Vectors:
        pass_future: Future[Vectors] = Future()
        self._passes.put((inputs, pass_future))
        loop_future = asyncio.wrap_future(pass_future)
        try:
            while self.failure is None:  # a thread that hangs gives no result
                await asyncio.wait([loop_future], timeout=progress.TICK_S)
                if loop_future.done():
                    return loop_future.result()
            raise self.failure
        finally:
            loop_future.cancel()  # a late result must not be sent to an event loop that has closed

    def _fail_pass(self, jobs: Sequence[_Job], error: Exception) -> None:
        """End the requests of a pass that has run out of memory. After any other error, end the engine too."""
        if isinstance(error, MemoryError):
            logger.error("a pass has failed: %s", error)
            message = "the engine is out of memory; send shorter inputs, or try again later"
        else:
            self.failure = error
            jobs = list(self._jobs)
            message = "the engine has failed; see the server's log"
        for job in jobs:
            if not job.result.done():
                job.result.set_exception(EmbeddingError(message))

    def _report_load(self) -> None:
        waiting_count = sum(1 for job in self._jobs if job.scheduled_count == 0)
        self._metrics.set_load(running=len(self._jobs) - waiting_count, waiting=waiting_count)

    def _report_hang(self, error: HungError) -> None:
        self.failure = error
        self.on_hang(error)

    def _compute_passes(self) -> None:
        with self._watchdog.watching(progress.read_deadline_s()):
            while True:
                with self._watchdog.expecting(math.inf):  # an idle engine is not hung
                    queued_pass = self._passes.get()
                if queued_pass is None:
                    return
                inputs, pass_future = queued_pass
                if not pass_future.set_running_or_notify_cancel():
                    continue
                try:
                    pass_future.set_result(self._compute(inputs))
                except Exception as error:  # the scheduler decides what follows from it
                    pass_future.set_exception(error)

    def _compute(self, inputs: list[TokenSequence]) -> Vectors:
        work = sum(estimate_chunk_work(len(ids)) for ids in inputs)
        started_s = time.monotonic()
        with self._watchdog.expecting(self._expected_times.predict_pass_s(work)):
            vectors = self._embedder.embed(inputs)
            duration_s = min(time.monotonic() - started_s, self._watchdog.max_counted_s)
        self._expected_times.record_pass(work, duration_s)
        return vectors

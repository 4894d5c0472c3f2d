"""Runs the engine in a separate thread. The engine is a state machine, and the runner does its I/O and its waiting.

The runner reads the clock, waits for the draft workers, and writes the metrics. It delivers each *delta*, the next part
of an answer, to its request's *sink*, which is a callback.

While the engine is busy, a step's deltas, and at times the metrics, are published after the next step has asked for its
drafts. So this work, and the endpoint's work on the deltas, is done while the worker drafts. If a GPU computes the
step, they are published after its launch instead.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager

from dspark.errors import DeviceFailedError, GroupBrokenError, HungError, WeightsChangedError
from dspark.models.segments import Target
from dspark.process.children import link as parent_link
from dspark.process.health.watchdog import Watchdog
from dspark_spark.drafting.source import DraftSource
from dspark_spark.engine.api import Delta, GenerateRequest, OutageError
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.cache.hand_over import HandOverLimits
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.events import Event, Sink, StageOutput, StepStage, SubmitRequest
from dspark_spark.engine.expected_times import ExpectedTimes, estimate_work
from dspark_spark.engine.request_queue import RequestQueue
from dspark_spark.engine.target_tasks import (
    DistributedTarget,
    TargetLoader,
    TargetTasks,
    count_waits_as_progress,
    fall_back,
    outlast_idle_silence,
    swap_target,
)
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR
from dspark_spark.monitoring.link_reporter import LinkReporter
from dspark_spark.monitoring.metrics import RoundRecord, ServerMetrics
from dspark_spark.monitoring.prefill_progress import PrefillProgress
from dspark_spark.monitoring.round_trace import RoundTrace

IDLE_WAIT_S = 0.05
"""The longest wait for a request while idle. The workers' connections are polled between two waits."""
DISK_WAIT_S = 0.001
"""The wait between two steps while all work depends on the prefix cache's disk threads."""
HANDSHAKE_POLL_S = 0.001
HANDSHAKE_POLLS = 50
"""The number of quick polls at the start, in which a worker that listens already can finish its handshake."""
METRICS_EVERY_S = 0.1
"""The interval at which metrics are written while requests run. Writing several steps at once costs little more than
writing one, because each pass evicts that code from the CPU's caches. A local worker also needs the same core."""
EXPECTED_SHUTDOWN_S = 3.0
"""The expected time of a shutdown, which stores the last prefixes. The watchdog ends a process whose disk hangs."""


def describe_failure(error: Exception) -> Delta:
    """Return the delta that ends each request of an engine that has failed."""
    return Delta(finish_reason=FINISH_ERROR, error=f"the engine failed: {error}")


class EngineRunner:
    """Drives the `Engine` in `core`. Every public method but `step` is safe from any thread.

    The callbacks in `on_delivered` run in the engine's thread, once the sinks have got all deltas of a step.
    The callbacks in `on_hang` run in another thread, and must end the requests, since the engine cannot.
    `expected_times` tells the watchdog, which detects a hung engine, how long a step may take.
    """

    def __init__(self, core: Engine, metrics: ServerMetrics, expected_times: ExpectedTimes | None = None) -> None:
        self.core = core
        self.metrics = metrics
        self.settings = core.settings
        self.link = core.link
        self.groups = core.groups
        self.stopwatch = core.stopwatch
        self.on_delivered: list[Callable[[], None]] = []
        self.on_hang: list[Callable[[HungError], None]] = []
        self.on_idle: Callable[[], None] = lambda: None  # it runs in the engine's thread, and an error ends the loop
        self.on_pass: Callable[[ForwardBatch, float], None] | None = None
        """A callback in the engine's thread for each forward pass that has just ended, and its seconds."""
        self.decode_pass_count = 0
        self.outage: str | None = None
        """The reason for which new requests are refused, while `fallback` waits for another machine."""
        self.failure: Exception | None = None  # the error that has ended the loop, if any
        self.fallback: TargetLoader | None = None
        """The function that loads a new target when a rank or stage is lost. Without it, such a loss ends the loop."""
        self.profiles_while_idle = True
        """Whether idle time is used to time forward passes. A request or `stop` may then wait for one such pass."""
        self._tasks = TargetTasks(core)
        self.trace = RoundTrace()
        self._inbox = RequestQueue()
        core.embeddings.on_encoded = self._inbox.wake
        core.has_arrivals = lambda: not self._is_idle()
        outlast_idle_silence(core)
        self._reporter = LinkReporter(metrics)
        self._unpublished_outputs: deque[StageOutput] = deque()
        self._deltas: deque[tuple[Sink, Delta]] = deque()
        self._records: deque[RoundRecord] = deque()
        self._published_request_counts = (0, 0)
        """The numbers of running and of waiting requests, as last written to the metrics."""
        self._metrics_due_s = 0.0
        self._busy_wait_s = 0.0
        """How long the next step waits for new events although the engine has work, because that work is blocked."""
        self._expected_times = expected_times or ExpectedTimes()
        self._hang_error: HungError | None = None
        self._watchdog = Watchdog(
            "the engine", self._handle_hang, lambda: _find_peer_wait_s(core, self._expected_times)
        )
        self.expecting = self._watchdog.expecting
        """A context manager by which a callback of `on_delivered` tells the watchdog how long it should take."""
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, progress_deadline_s: float = math.inf) -> None:
        """Start the loop in its own thread. A stage that takes longer than `progress_deadline_s` may count as hung."""
        self._thread = threading.Thread(
            target=self._run, args=(progress_deadline_s,), name="dspark-engine", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Abort all requests, close the link, and end the thread. It may be called twice, or without `start`."""
        self._stop.set()
        self._inbox.wake()
        if self._thread is None:
            self.start()
        if self._thread is not None and self.alive:
            self._thread.join(timeout=30)

    def fail(self, error: Exception) -> None:
        """End the loop as if a step had raised `error`, also while it is idle."""
        self.failure = self._hang_error or error

    @property
    def alive(self) -> bool:
        """Whether the loop has been started, and has neither ended nor hung."""
        return self._thread is not None and self._thread.is_alive() and not self.has_hung

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` has been called."""
        return self._stop.is_set()

    @property
    def has_hung(self) -> bool:
        return self._hang_error is not None

    @property
    def is_busy(self) -> bool:
        """Whether any request is running or waiting."""
        return self.core.busy or len(self._inbox) > 0

    @property
    def slow_prefills(self) -> list[PrefillProgress]:
        """The progress of each prefill that has been running for a noticeable time."""
        return self.core.prefills.list_slow(time.perf_counter_ns() / 1e9)

    def replace_target(self, load: TargetLoader, hand_over: HandOverLimits | None = None) -> Future[None]:
        """Replace the target between two steps. Requests wait meanwhile, and continue from their committed tokens.

        If `load` raises, the future gets its error, and the target counts as lost.

        The old weights and caches are freed first. The round that was not yet committed is discarded, and requests
        resume as after a preemption. With `hand_over`, the cached prefixes are carried to the new target as far as
        those limits allow.
        """

        def swap() -> None:
            with _loading(self._watchdog):
                swap_target(self.core, load, hand_over)

        return self._tasks.submit(swap)

    def call_with_target[Result](self, function: Callable[[Target], Result], expected_s: float = 0.0) -> Future[Result]:
        """Call `function` with the target between two steps, in the engine's thread. It must not keep the target.

        `expected_s` tells the watchdog how long it should take, besides a few small forward passes.
        """

        def call() -> Result:
            self._watchdog.expected_s += expected_s
            return function(self.core.model)

        future = self._tasks.submit(call)
        self._inbox.wake()
        return future

    def submit(self, request: GenerateRequest, sink: Sink) -> None:
        """Queue a request; `sink` is called from the engine thread. Raises EngineUnavailableError."""
        if (outage := self.outage) is not None and not request.is_admitted:
            raise OutageError(outage)
        self._inbox.submit(request, sink)

    def cancel(self, request_id: str) -> None:
        """Abort a request within one round. Unknown or finished ids are ignored."""
        self._inbox.cancel(request_id)

    def step(self) -> bool:
        """Run one engine step. Return False if there was nothing to do, after waiting a moment for a request."""
        core = self.core
        output = self._run_stage(self._inbox.receive(self._busy_wait_s if core.has_work else IDLE_WAIT_S))
        has_pass = output.stage is not StepStage.ADMIT
        if output.awaits_encoder:
            self._busy_wait_s = IDLE_WAIT_S  # the encoder ends this wait when it has finished an image
        else:
            self._busy_wait_s = DISK_WAIT_S if output.awaits_disk else 0.0
        while output.stage is not StepStage.ADMIT:
            output = self._run_pass() if output.stage in (StepStage.VERIFY, StepStage.COLLECT) else self._run_stage(())
            if output.stage is StepStage.READ and (output.awaited or not core.model_runner.is_asynchronous):
                self._publish(in_round=True)
                for round_ in output.awaited:
                    assert self.link is not None
                    self.link.collect(round_)
        if self._thread is None or not (has_pass and core.busy):
            self._publish()  # no STEP message, which asks a worker for drafts, is about to follow
        return has_pass or core.has_work

    def _run(self, progress_deadline_s: float) -> None:
        final_delta = Delta(finish_reason=FINISH_ABORT)
        with self._watchdog.watching(progress_deadline_s):
            try:
                self._serve()
            except Exception as error:
                self.fail(error)
                final_delta = describe_failure(error)
                is_explained = isinstance(error, GroupBrokenError | DeviceFailedError | HungError | WeightsChangedError)
                if not is_explained:
                    raise
            finally:
                with self._watchdog.expecting(EXPECTED_SHUTDOWN_S):
                    self._shut_down(final_delta)

    def _handle_hang(self, error: HungError) -> None:
        """Refuse all further work, in the watchdog's thread. If the engine's thread ever returns, its loop ends."""
        self._hang_error = error
        self.failure = error
        self._inbox.close()
        self._tasks.close()
        for notify in self.on_hang:
            notify(error)

    def _serve(self) -> None:
        """Run steps until `stop`, and replace the target whenever it is lost."""
        while (reason := self._serve_until_lost()) is not None:
            fallback = self.fallback
            if fallback is None:
                raise GroupBrokenError(reason)
            if self._stop.is_set():
                break
            self._publish()
            with _loading(self._watchdog):
                fall_back(self.core, fallback, reason)

    def _serve_until_lost(self) -> str | None:
        """Run steps until `stop`, or return why the target is lost. The error itself would keep the weights alive."""
        planner = self.core.planner
        try:
            count_waits_as_progress(self.core.model, self._watchdog)
            if planner is not None:
                with self._watchdog.expecting(self._expected_times.profile_s):
                    planner.profile()
            if self.link is not None:
                _connect_to_workers(self.link, self._is_idle)
                self._publish()
            while not self._stop.is_set():
                if self.failure is not None:
                    raise self.failure
                self._take_turn()
        except GroupBrokenError as error:
            if self.fallback is None or self.failure is not None:
                raise
            return str(error)
        return None

    def _take_turn(self) -> None:
        """Run a task or a step. While a step is launched ahead, nothing else may use the target."""
        core = self.core
        if self._tasks and core.ahead.step is None:
            self._publish()
            with self._watchdog.expecting(self._expected_times.profile_s):  # no task runs more passes
                self._tasks.run_next()
            count_waits_as_progress(core.model, self._watchdog)
        elif not self.step():
            self._use_idle_time()
        elif core.planner is not None and core.planner.is_profile_check_due and core.ahead.step is None:
            self._publish()
            self._refine_profile()

    def _use_idle_time(self) -> None:
        self._watchdog.expected_s = 0.0
        if self.fallback is not None and isinstance(self.core.model, DistributedTarget):
            self.core.model.check()
        if self.profiles_while_idle:
            self._profile_while_idle()
        for probe in self.link.round_trip_probes if self.link else ():
            if probe.measure_if_due(self._is_idle):
                break  # one worker's round trip is enough for an idle moment
        self.on_idle()

    def _is_idle(self) -> bool:
        return not (len(self._inbox) or self._tasks or self._stop.is_set())

    def _profile_while_idle(self) -> None:
        """Complete the planner's profile. A request that arrives meanwhile waits for one pass at most."""
        while self._is_idle() and self._refine_profile():
            if self.link is not None:
                self.link.pump()
            self._publish()

    def _refine_profile(self) -> bool:
        """Time one more pass for the planner's profile, and return False if it needs none."""
        if self.core.planner is None:
            return False
        with self._watchdog.expecting(self._expected_times.trial_pass_s):
            return self.core.planner.refine()

    def _shut_down(self, final_delta: Delta) -> None:
        """Leave no client waiting, whatever ended the loop."""
        self._inbox.close()
        self._tasks.close()
        self._queue_output(self.core.shut_down(final_delta))
        self._deltas += [
            (event.sink, final_delta) for event in self._inbox.receive(0) if isinstance(event, SubmitRequest)
        ]
        self._publish()
        if self.link is not None:
            self.link.close()
        if self.core.disk_tier is not None:
            self.core.disk_tier.close(flush=self.failure is None)
        elif self.core.files is not None:
            self.core.files.close()

    def _run_pass(self) -> StageOutput:
        """Run VERIFY and COLLECT. The expected time also covers the stages after them, which grow with the batch."""
        work = estimate_work(self.core.current_step.batch)
        self._watchdog.expected_s = self._expected_times.predict_pass_s(work)
        started_ns = time.perf_counter_ns()
        is_launched = self.core.stage is StepStage.COLLECT
        if is_launched or (output := self._run_stage(())).stage is StepStage.COLLECT:
            self._publish(in_round=True)
            output = self._run_stage(())
        duration_s = (time.perf_counter_ns() - started_ns) / 1e9
        if self.core.current_step.batch.prefilling:  # a pipeline may have ended the pass early
            work = estimate_work(self.core.current_step.batch)
        self._expected_times.record_pass(work, min(duration_s, self._watchdog.max_counted_s))
        if self.core.current_step.batch.decoding:
            self.decode_pass_count += 1
        if self.on_pass is not None:
            self.on_pass(self.core.current_step.batch, duration_s)
        return output

    def _run_stage(self, events: Iterable[Event]) -> StageOutput:
        self._watchdog.progress_count += 1
        return self._queue_output(self.core.run_stage(events, time.perf_counter_ns()))

    def _queue_output(self, output: StageOutput) -> StageOutput:
        """Queue the deltas and the round record of a stage for `_publish`, and return `output` unchanged."""
        if output.outbox:
            self._unpublished_outputs.append(output)
        if output.record is not None:
            self._records.append(output.record)
            self.trace.add(output.record, self.stopwatch.now_s())
        return output

    def _publish(self, *, in_round: bool = False) -> None:
        """Write the metrics, and then deliver the deltas, so that a finished client finds its request counted."""
        while self._unpublished_outputs:
            self._deltas += self._unpublished_outputs.popleft().deltas
        scheduler = self.core.scheduler
        now_s = self.stopwatch.now_s()
        request_counts = (len(scheduler.running), len(scheduler.waiting) + len(scheduler.parked) + len(self._inbox))
        can_wait = in_round and request_counts == self._published_request_counts and now_s < self._metrics_due_s
        try:
            if not can_wait or any(delta.finish_reason for _, delta in self._deltas):
                self._published_request_counts = request_counts
                self._metrics_due_s = now_s + METRICS_EVERY_S
                self._write_metrics()
        finally:
            self._deliver()

    def _write_metrics(self) -> None:
        while self._records:
            self.metrics.record_round(self._records.popleft())
        self.metrics.set_load(*self._published_request_counts, self.core.kv_cache_usage)
        self.metrics.set_prefixes(self.core.prefix_counts)
        if self.link is not None:
            self._reporter.publish(self.link)

    def _deliver(self) -> None:
        while self._deltas:
            sink, delta = self._deltas.popleft()
            sink(delta)
        for notify in self.on_delivered:
            notify()


def _connect_to_workers(link: DraftSource, is_idle: Callable[[], bool]) -> None:
    """Shake hands with a worker that listens already. Idle steps would take `IDLE_WAIT_S` for each message."""
    for _ in range(HANDSHAKE_POLLS):
        if link.up or not is_idle():
            return
        link.pump()
        time.sleep(HANDSHAKE_POLL_S)


def _find_peer_wait_s(core: Engine, expected_times: ExpectedTimes) -> float:
    """Return the longest time for which a step may wait for another process. The target may have been replaced."""
    target = getattr(core, "model", None)
    step_deadline_s = target.step_deadline_s if isinstance(target, DistributedTarget) else 0.0
    return max(expected_times.peer_wait_s, step_deadline_s)


@contextmanager
def _loading(watchdog: Watchdog) -> Iterator[None]:
    """Let the block load a model, which may take any time."""
    with watchdog.expecting(math.inf), parent_link.loading():
        yield

"""A server that is put together as by `dspark serve`, but runs in the test's thread and records its logits.

Worker, disk, image encoder and clock advance only with the engine's steps. So a seed gives the same run on a busy
machine too.
"""

import itertools
import json
import math
import tempfile
from collections import deque
from concurrent.futures import Executor, Future
from contextlib import ExitStack, contextmanager
from copy import replace
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import numpy as np

from dspark.app.serving import model_setup, verifier_setup, worker_setup
from dspark.models.engines import register
from dspark.startup.settings import (
    AnswerMemoryOptions,
    DecodingOptions,
    DraftingOptions,
    LinkOptions,
    ModelOptions,
    RequestGroups,
    WorkerHttp,
)
from dspark.startup.settings.verifier import VerifierOptions
from dspark.targets.source import open_target
from dspark_spark.engine.api import GenerateRequest
from dspark_spark.engine.host_runner import HostRunner
from dspark_spark.engine.image_embeddings import EMBEDDING_BUDGET_BYTES
from dspark_spark.ranks import group_target
from dspark_workers.in_process import IndependentWorker
from tests.dspark.parallel.threads import leading, own_library
from tests.lab.steady_depth import SteadyPlanner, steady_depth
from tests.support.rig import Reader
from tests.support.scripted_images import ScriptedEncoder

MAX_STEPS_UNTIL_IDLE = 5000
STEPS_PER_IMAGE = 3
_pass_numbers = itertools.count()  # they go on after a restart


@dataclass(frozen=True, kw_only=True)
class Configuration:
    """The options of one server."""

    options: ModelOptions
    speculative: dict = field(default_factory=dict)
    request_groups: str = "1"
    adaptive_depth: bool = False
    remember_answers: bool = False
    ranks: int = 1
    embedding_budget_bytes: int = EMBEDDING_BUDGET_BYTES


@dataclass(kw_only=True, repr=False)
class Answer(Reader):
    """A request, with its deltas and with the logits that were computed for it."""

    request: GenerateRequest
    logits: list[tuple[list[int], np.ndarray]] = field(default_factory=list)
    """Each row of logits, after the generated tokens and drafts that it follows."""
    first_pass: float = math.inf
    """The number of the first forward pass that has computed anything for the request."""

    @property
    def all_ids(self):
        return [*self.request.prompt_ids, *self.ids]


class VirtualTime:
    """A replacement for the module `time`. Each reading advances it, so that every wait reaches its deadline."""

    def __init__(self):
        self.now_ns = 10**12

    def monotonic_ns(self):
        self.now_ns += 200_000
        return self.now_ns

    perf_counter_ns = monotonic_ns


class SteppedDisk(Executor):
    """A replacement for the disk tier's threads, whose jobs stay pending until `run_next`."""

    def __init__(self):
        self.jobs = deque()

    def submit(self, function, *arguments):
        future = Future()
        self.jobs.append((future, function, arguments))
        return future

    def run_next(self):
        future, function, arguments = self.jobs.popleft()
        if future.set_running_or_notify_cancel():
            future.set_result(function(*arguments))

    def sleep(self, _seconds=0):
        """Finish all jobs, as the threads would while the engine sleeps."""
        while self.jobs:
            self.run_next()

    def shutdown(self, *_arguments, **_options):
        self.sleep()


class PausingPlanner(SteadyPlanner):
    """A planner that pauses speculation for 12 of every 30 steps, after which the drafter must catch up."""

    step_count = 0

    def begin_step(self, *load):
        self.step_count += 1
        return super().begin_step(*load) and self.step_count % 30 < 18


class Server:
    """A loaded verifier, and the answers to all requests that it has got."""

    def __init__(self, spark, disk):
        self.runner = spark.engine
        self.engine = spark.engine.core
        self.tokenizer = spark.tokenizer
        self.encoder = ScriptedEncoder(self.engine.model.description.hidden_size, is_slow=True)
        self.answers = {}
        self._disk = disk

    @property
    def has_work(self):
        return self.engine.has_work or self._disk.jobs or not all(answer.finish for answer in self.answers.values())

    def submit(self, request):
        answer = Answer(request=request)
        self.answers[request.request_id] = answer
        self.runner.submit(request, answer.deltas.append)
        return answer

    def run(self, max_steps):
        for step in range(max_steps):
            if not self.has_work:
                return
            if self._disk.jobs:
                self._disk.run_next()
            if self.encoder.pending and step % STEPS_PER_IMAGE == STEPS_PER_IMAGE - 1:
                self.encoder.finish_next()
            self.runner.step()

    def run_until_idle(self):
        self.run(MAX_STEPS_UNTIL_IDLE)
        assert not self.has_work, "the engine makes no progress"

    def drop_link(self):
        """Lose the worker with all its leases, and connect to it again at the next step."""
        link = self.engine.link
        link._events.down("silent")
        link._handshake.next_hello_ns = 0

    def record_pass(self, step):
        pass_number = next(_pass_numbers)
        for sequence, _ in [*step.batch.prefilling, *step.batch.decoding]:
            answer = self.answers[sequence.request.request_id]
            answer.first_pass = min(answer.first_pass, pass_number)
        rows = itertools.count()
        for sequence, proposal in step.batch.sampling():
            answer = self.answers[sequence.request.request_id]
            generated = sequence.tokens[sequence.prompt_length :]
            drafts = proposal.tokens if proposal else ()
            for depth in range(len(drafts) + 1):
                answer.logits.append(([*generated, *drafts[:depth]], np.array(step.result.logits[next(rows)])))


@contextmanager
def serve(configuration):
    """Yield a `Server`, and shut it down afterwards."""
    clock = VirtualTime()
    disk = SteppedDisk()
    decide = HostRunner.decide

    def record_and_decide(runner, step):
        server.record_pass(step)
        decide(runner, step)

    with (
        patch("dspark_workers.server.time", clock),
        patch.multiple("dspark_spark.engine.runner", time=clock, IDLE_WAIT_S=0, DISK_WAIT_S=0),
        patch("dspark_spark.engine.cache.prefix_files.ThreadPoolExecutor", return_value=disk),
        patch.object(HostRunner, "decide", record_and_decide),
        steady_depth(PausingPlanner),
        ExitStack() as stack,
    ):
        server = Server(_load_spark(configuration, stack), disk)
        link = server.engine.link
        if link:
            stack.callback(link.close)
            link._channel.now_ns = clock.monotonic_ns
        try:
            yield server
        finally:
            if server.engine.disk_tier:
                with patch("time.sleep", disk.sleep):
                    server.engine.disk_tier.close(flush=not server.engine.busy)


def _load_spark(configuration, stack):
    options = configuration.options
    target = model_setup.describe(options)
    with patch("dspark.models.engines.llama_cpp.probe.check_drafter"):  # it would start a process for every run
        model = model_setup.resolve(options, target, json.dumps(configuration.speculative), workers=1)
    if configuration.ranks > 1:
        _spread_over_ranks(model.pair.engine, configuration.ranks, stack)
    verifier = VerifierOptions(
        decoding=DecodingOptions(
            adaptive_depth=configuration.adaptive_depth, request_groups=RequestGroups(configuration.request_groups)
        ),
        drafting=DraftingOptions(stop_below=0.0),
        remembering=AnswerMemoryOptions(remember_answers=configuration.remember_answers),
    )
    settings = verifier_setup.spark_settings(model, verifier)
    # With one piece of a KV transfer in each step, cancellations and preemptions meet unfinished transfers.
    engine_settings = replace(
        settings.engine, transfer_time_share=0, embedding_budget_bytes=configuration.embedding_budget_bytes
    )
    settings = replace(settings, engine=engine_settings, local_drafter=_make_worker(model, verifier))
    return verifier_setup.load_spark(model.pair, settings)


def _make_worker(model, verifier):
    pair = model.pair
    if pair.drafter is None:
        return None
    if pair.in_process:
        return worker_setup.in_process_worker(model, verifier.drafting, verifier.remembering)
    settings = worker_setup.worker_settings(
        model.child_options,
        worker_setup.drafting_for(pair, verifier.drafting),
        LinkOptions(),
        WorkerHttp(),
        pair.drafter.directory,
        listen="ipc://unused",
        parent_pid=1,  # a worker with a parent takes the verifier's sizes
        remembering=verifier.remembering,
    )
    worker = IndependentWorker()
    worker.build(settings)
    return worker


def _spread_over_ranks(engine, rank_count, stack):
    """Make the engine load its target on several ranks, which are threads with a copy of the library each."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    libraries = [own_library(folder / str(rank)).kwargs["return_value"] for rank in range(rank_count)]

    def load_share(positions, share):
        part = register.choose(open_target(str(engine.source.path)), engine.options).load(positions, share)
        part._network.panels.native = libraries[share.ranks.rank]
        return part

    arguments = (engine.source.config, "vocabulary", load_share)
    group = stack.enter_context(leading(rank_count, lambda group: group_target.follow(group, *arguments)))
    engine.load = lambda positions: group_target.lead(group, *arguments, positions)

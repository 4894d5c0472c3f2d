"""Runs the serving benchmarks, in which several configurations, called *arms*, answer the same workload, or *case*.

In each repetition the arms answer one after the other, in a shuffled order. Ratios are taken within a repetition,
so that drift of the machine cancels. Arms may share a server, and then differ only in their requests. An idle server
must not take CPU time from the working server, so its CPU use is recorded, as is other programs' CPU use.
"""

import os
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from dspark.bench.cases import BenchCase, BenchPrompts, BenchRequest
from dspark.bench.peer_servers import ChildServer, RunningBenchServer
from dspark.bench.record import BenchRecord, CpuTimeUsage, Repetition
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from dspark.process.children.signals import exit_on_signals

RateOf = Callable[[Repetition], float]
"""A function that gives one of a repetition's speeds, in tokens per second."""


def _overall_rate(repetition: Repetition) -> float:
    return repetition.rate


@dataclass(frozen=True, slots=True)
class BenchArm:
    """One configuration in a comparison.

    `fields` are added to its requests. With `predicts`, it sends OpenAI's `prediction`, and skips the cases that have
    none. `prepare` is called before each of its repetitions. `versus` names a second baseline besides the first arm.
    """

    name: str
    server: RunningBenchServer
    fields: Mapping[str, object] = field(default_factory=dict)
    predicts: bool = False
    prepare: Callable[[], None] = lambda: None
    versus: str | None = None


class BenchRunner(ExitStack):
    """Starts servers and measures their arms into `record`. Leaving its `with` block always stops the servers."""

    def __init__(self, log: Callable[[str], None]) -> None:
        super().__init__()
        self.record = BenchRecord()
        self._log = log
        self._servers: list[ChildServer] = []
        self._finished_warm_ups: set[tuple[RunningBenchServer, int, bool]] = set()  # (server, streams, is_sampled)

    def __enter__(self) -> Self:
        self.enter_context(exit_on_signals())
        return self

    def start(self, *servers: RunningBenchServer) -> None:
        """Start the `servers` that are not running yet. Raises UserError."""
        for server in servers:
            if isinstance(server, ChildServer) and server not in self._servers:
                self._log(f"starting {server.name}")
                self.callback(server.stop)
                server.start()
                self._servers.append(server)

    def stop(self, server: ChildServer) -> None:
        """Stop a server. It is warmed up again after its next start."""
        self._finished_warm_ups = {key for key in self._finished_warm_ups if key[0] is not server}
        if server in self._servers:  # or else it was never started, or failed to start
            self._servers.remove(server)
        server.stop()

    def measure(
        self,
        case: BenchCase,
        arms: Sequence[BenchArm],
        prompts: BenchPrompts,
        repetitions: int,
        logged_rate: RateOf = _overall_rate,
    ) -> dict[str, list[Repetition]]:
        """Return each arm's repetitions. Raises UserError if a server fails, or if answers cannot be compared."""
        arms = [arm for arm in arms if not arm.predicts or prompts.have_predictions(case)]
        self._warm_up(case, arms, prompts)
        repetitions_by_arm: dict[str, list[Repetition]] = {arm.name: [] for arm in arms}
        self.record.repetitions[case.name] = repetitions_by_arm
        for repetition in range(repetitions):
            requests = prompts.requests(case, repetition)
            for arm in order_arms(arms, repetition):
                repetitions_by_arm[arm.name].append(self._measure_once(case, arm, requests))
            rates = ", ".join(
                f"{name} {logged_rate(arm_repetitions[-1]):.1f}" for name, arm_repetitions in repetitions_by_arm.items()
            )
            self._log(f"{case.name}, repetition {repetition + 1}/{repetitions}, tokens/s: {rates}")
            if not case.is_sampled:
                self.record.compare_texts(case.name, repetition)
        return repetitions_by_arm

    def _warm_up(self, case: BenchCase, arms: Sequence[BenchArm], prompts: BenchPrompts) -> None:
        """Warm each server up once for each concurrency and sampling mode, since it tunes its drafting for each."""
        for server in dict.fromkeys(arm.server for arm in arms):
            warm_up_key = (server, case.streams, case.is_sampled)
            if warm_up_key not in self._finished_warm_ups:
                self._finished_warm_ups.add(warm_up_key)
                self._ask(BenchArm("warm-up", server), prompts.warm_up(case), case.streams)
                server.wait_until_idle()
            if schema_requests := prompts.schema_warm_up(case):
                self._ask(BenchArm("schemas", server), schema_requests, 1)
            if history_requests := prompts.earlier_turn(case):
                self._ask(BenchArm("history", server), history_requests, 1)

    def _measure_once(self, case: BenchCase, arm: BenchArm, requests: Sequence[BenchRequest]) -> Repetition:
        arm.prepare()
        earlier_counters = arm.server.counters()
        with self.record_other_cpu_use(arm.server):
            ask_result = self._ask(arm, requests, case.streams)
        counts = {name: value - earlier_counters.get(name, 0.0) for name, value in arm.server.counters().items()}
        return Repetition.of(*ask_result, counts, prefill=bool(case.prefill))

    def _ask(
        self, arm: BenchArm, requests: Sequence[BenchRequest], streams: int
    ) -> tuple[float, list[TimedCompletion]]:
        bodies = [{**request.body(arm.predicts), **arm.fields} for request in requests]
        seconds, answers, failures = arm.server.ask(bodies, streams)
        if failures:
            raise arm.server.failed(failures[0])
        _check_comparable(arm, requests, answers)
        return seconds, answers

    @contextmanager
    def record_other_cpu_use(self, working: RunningBenchServer) -> Iterator[None]:
        """Record the CPU time that anything but the `working` server uses during the block."""
        started_s = time.perf_counter()
        machine_cpu_s = _machine_cpu_seconds()
        earlier_cpu_s = [server.cpu_seconds() for server in self._servers]
        yield
        used_cpu_s = [
            server.cpu_seconds() - server_earlier_s
            for server, server_earlier_s in zip(self._servers, earlier_cpu_s, strict=True)
        ]
        machine_cpu_s = _machine_cpu_seconds() - machine_cpu_s
        seconds = time.perf_counter() - started_s
        self.record.others.add(machine_cpu_s - sum(used_cpu_s), seconds)
        for server, cpu_s in zip(self._servers, used_cpu_s, strict=True):
            if server is not working:
                self.record.idle.setdefault(server.name, CpuTimeUsage()).add(cpu_s, seconds)


def order_arms[Arm](arms: Sequence[Arm], repetition: int) -> list[Arm]:
    """Return the arms in the order of one repetition, which is the same in every run.

    The orders are the rows of shuffled Latin squares. So each arm takes each place equally often, but does not always
    follow the same arm, whose after-effects it would inherit.
    """
    square, row = divmod(repetition, len(arms))
    generator = random.Random(square)
    shuffled = generator.sample(arms, len(arms))
    columns = generator.sample(range(len(arms)), len(arms))
    return [shuffled[(row + column) % len(arms)] for column in columns]


def _check_comparable(arm: BenchArm, requests: Sequence[BenchRequest], answers: Sequence[TimedCompletion]) -> None:
    """Check that the answers have the requested lengths and no unwanted prefix cache hit. Raises UserError."""
    for request, answer in zip(requests, answers, strict=True):
        too_short = request.ignore_eos and answer.completion_tokens != request.max_tokens
        if too_short or answer.prompt_tokens != len(request.tokens):
            raise UserError(
                f"{arm.server.name} read {answer.prompt_tokens} tokens and wrote {answer.completion_tokens}, where "
                f"{len(request.tokens)} and {request.max_tokens} were asked for: nothing can be compared"
            )
        if answer.cached_tokens and not request.cached:
            raise UserError(f"{arm.server.name} took {answer.cached_tokens} prompt tokens from a cache: switch it off")


def _machine_cpu_seconds() -> float:
    """Return the CPU time used on the whole machine, without this process, or 0 without Linux's /proc/stat."""
    try:
        first_line = Path("/proc/stat").read_text("utf-8").partition("\n")[0]
    except OSError:
        return 0.0
    user, nice, system, _idle, _waiting, irq, softirq = map(int, first_line.split()[1:8])
    process = os.times()
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK") - process.user - process.system

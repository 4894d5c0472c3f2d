"""Runs the serving benchmarks, in which several configurations, called *arms*, answer the same workload, or *case*.

In each repetition the arms answer one after the other, in a shuffled order. Ratios are taken within a repetition,
so that drift of the machine cancels. Arms may share a server, and then differ only in their requests. An idle server
must not take CPU time from the one that works, so its CPU use is recorded, and so is that of other programs.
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
    """One side of a comparison.

    `fields` are added to its requests. With `predicts`, it sends the prompts' predictions, and is left out where they
    have none. `prepare` is called before each of its repetitions. `versus` names the arm that differs from it in one
    thing, if that is not the first arm.
    """

    name: str
    server: RunningBenchServer
    fields: Mapping[str, object] = field(default_factory=dict)
    predicts: bool = False
    prepare: Callable[[], None] = lambda: None
    versus: str | None = None


class BenchRunner(ExitStack):
    """Starts servers and measures their arms into `record`. Leaving its `with` block always stops the servers.

    With `counts_failures`, a failed request is recorded instead of raised, as long as another request of its repetition
    is answered.
    """

    def __init__(self, log: Callable[[str], None], *, counts_failures: bool = False) -> None:
        super().__init__()
        self.record = BenchRecord()
        self._log = log
        self._counts_failures = counts_failures
        self._servers: list[ChildServer] = []
        self._warm: set[tuple[RunningBenchServer, int, bool]] = set()

    def __enter__(self) -> Self:
        self.enter_context(exit_on_signals())
        return self

    def start(self, *servers: RunningBenchServer) -> None:
        """Start those of `servers` that are not running yet. Raises UserError."""
        for server in servers:
            if isinstance(server, ChildServer) and server not in self._servers:
                self._log(f"starting {server.name}")
                self.callback(server.stop)
                server.start()
                self._servers.append(server)

    def stop(self, server: ChildServer) -> None:
        """Stop a server, and record its memory as the maximum over all its starts."""
        if server not in self._servers:  # it was never started, or failed to start
            server.stop()
            return
        record = self.record
        name = server.name
        record.memory[name] = max(server.resident_mib(), record.memory.get(name, []), key=sum)
        record.peaks[name] = max(server.peak_mib(), record.peaks.get(name, 0.0))
        self._warm = {kind for kind in self._warm if kind[0] is not server}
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
        found = self.record.repetitions[case.name] = {}
        self._measure_interleaved(case, arms, prompts, range(repetitions), logged_rate)
        self._compare(case, repetitions)
        return found

    def measure_one_at_a_time(
        self, plan: Mapping[BenchCase, Sequence[BenchArm]], prompts: BenchPrompts, repetitions: int, starts: int
    ) -> None:
        """Measure every case of `plan` with only one server running at a time.

        Each server is started `starts` times, in an order that rotates, and does an equal share of the repetitions each
        time.
        """
        for case, arms in plan.items():
            self.record.repetitions[case.name] = {arm.name: [] for arm in _taking_part(case, arms, prompts)}
        everyone = dict.fromkeys(arm.server for arms in plan.values() for arm in arms)
        servers = [server for server in everyone if isinstance(server, ChildServer)]
        for start in range(starts):
            first = start % len(servers)
            numbers = range(start * repetitions // starts, (start + 1) * repetitions // starts)
            for server in (*servers[first:], *servers[:first]):
                self.start(server)
                for case, arms in plan.items():
                    if server_arms := [arm for arm in arms if arm.server is server]:
                        self._measure_interleaved(case, server_arms, prompts, numbers)
                self.stop(server)
        for case in plan:
            self._compare(case, repetitions)

    def _measure_interleaved(
        self,
        case: BenchCase,
        arms: Sequence[BenchArm],
        prompts: BenchPrompts,
        repetitions: range,
        logged_rate: RateOf = _overall_rate,
    ) -> None:
        arms = _taking_part(case, arms, prompts)
        self._warm_up(case, arms, prompts)
        found = {arm.name: self.record.repetitions[case.name].setdefault(arm.name, []) for arm in arms}
        for repetition in repetitions:
            requests = prompts.requests(case, repetition)
            for arm in order_arms(arms, repetition):
                found[arm.name].append(self._measure_once(case, arm, requests))
            rates = ", ".join(f"{name} {logged_rate(of_arm[-1]):.1f}" for name, of_arm in found.items())
            self._log(f"{case.name}, repetition {repetition + 1}/{repetitions.stop}, tokens/s: {rates}")

    def _compare(self, case: BenchCase, repetitions: int) -> None:
        for repetition in range(0 if case.is_sampled else repetitions):
            self.record.compare_texts(case.name, repetition)

    def _warm_up(self, case: BenchCase, arms: Sequence[BenchArm], prompts: BenchPrompts) -> None:
        """Warm each server up once for each concurrency and sampling mode, since it tunes its drafting for each."""
        for server in dict.fromkeys(arm.server for arm in arms):
            kind = (server, case.streams, case.is_sampled)
            if kind not in self._warm:
                self._warm.add(kind)
                self._ask(BenchArm("warm-up", server), prompts.warm_up(case), case.streams)
                server.wait_until_idle()
            if compiling := prompts.schema_warm_up(case):
                self._ask(BenchArm("schemas", server), compiling, 1)
            if earlier := prompts.earlier_turn(case):
                self._ask(BenchArm("history", server), earlier, 1)

    def _measure_once(self, case: BenchCase, arm: BenchArm, requests: Sequence[BenchRequest]) -> Repetition:
        arm.prepare()
        before = arm.server.counters()
        with self.cores_watched(arm.server):
            asked = self._ask(arm, requests, case.streams)
        counts = {name: value - before.get(name, 0.0) for name, value in arm.server.counters().items()}
        return Repetition.of(*asked, counts, prefill=bool(case.prefill))

    def _ask(
        self, arm: BenchArm, requests: Sequence[BenchRequest], streams: int
    ) -> tuple[float, list[TimedCompletion], list[str]]:
        bodies = [{**one.body(arm.predicts), **arm.fields} for one in requests]
        seconds, answers, failures = arm.server.ask(bodies, streams)
        if not failures:
            _check_comparable(arm, requests, answers)
        elif not self._counts_failures:
            raise arm.server.failed(failures[0])
        return seconds, answers, failures

    @contextmanager
    def cores_watched(self, working: RunningBenchServer) -> Iterator[None]:
        """Account the processor time that is used by anything but the server that works."""
        began = time.perf_counter()
        machine = _machine_cpu_seconds()
        before = [server.cpu_seconds() for server in self._servers]
        yield
        used = [server.cpu_seconds() - earlier for server, earlier in zip(self._servers, before, strict=True)]
        machine = _machine_cpu_seconds() - machine
        seconds = time.perf_counter() - began
        self.record.others.add(machine - sum(used), seconds)
        for server, cpu_s in zip(self._servers, used, strict=True):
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


def _taking_part(case: BenchCase, arms: Sequence[BenchArm], prompts: BenchPrompts) -> list[BenchArm]:
    return [arm for arm in arms if not arm.predicts or prompts.have_predictions(case)]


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
    """Processor time used on the whole machine, without this process; 0 where Linux does not tell."""
    try:
        first = Path("/proc/stat").read_text("utf-8").partition("\n")[0]
    except OSError:
        return 0.0
    user, nice, system, _idle, _waiting, hard, soft = map(int, first.split()[1:8])
    process = os.times()
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK") - process.user - process.system

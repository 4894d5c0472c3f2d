"""A run from its first process to its verdict.

Order: the distribution of the ratio mode, the processes, the undisturbed text of every case (one request at a time,
without speculation), then load, faults and samples together; at the end faults are healed, requests waited for, and
what is still held is looked for. An interrupt ends the load early and keeps the summary.

Invariants: what was started is ended, whatever happens; the history is whole at every moment.

The verifier runs with the defaults of `dspark serve`, except that it plans depths on fixed step times
(`tests/lab/steady_depth.py`), because on a busy machine it would stop drafting, and faults of the link would then hit
nothing. `tests/lab/chaos/catalogue.py` has the requests. `--scenario takeover` uses neither prompt lookup nor
predictions, because it times the workers' drafts.

The reference texts are made without cache hits. The run fills every cache slot once before the load begins, so that
warming up does not look like a leak. `--pause` has no effect while a fault needs requests to hit.

Clients never cancel the requests of the chi-square test. Whether they cancel in time would depend on acceptance, and
bias the sample.

A run also fails if an exception has ended one of its own threads, since requests, faults or samples are then missing.
"""

import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from copy import replace
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, cast

from dspark.errors import UserError
from dspark.process.files.output_folders import refuse_to_overwrite
from dspark.process.output import plots
from dspark.soak.memory import MIN_MEASURED_S, WARM_UP_S
from dspark.system import termination_signals
from tests.lab.chaos import report as reports
from tests.lab.chaos.catalogue import LETTERS, Case, Lane, fixed_cases, image_cases, predicting
from tests.lab.chaos.client import Answer, Client
from tests.lab.chaos.cluster import Cluster, Link, running
from tests.lab.chaos.compute_cluster import (
    COMPUTE_FAULTS,
    ComputeCluster,
    GreedyReference,
    greedy_cases,
    running_compute,
)
from tests.lab.chaos.distribution import Distribution, check_distribution, exact_distribution
from tests.lab.chaos.faults import FAULTS, Fault
from tests.lab.chaos.folder import HISTORY, PLOT, RESULT, plot, with_endurance
from tests.lab.chaos.history import History
from tests.lab.chaos.joined_cluster import JoinedCluster, running_joined
from tests.lab.chaos.joined_faults import JOINED_FAULTS
from tests.lab.chaos.judge import GUESSES, Findings, Reference, count_images, exercised, judge
from tests.lab.chaos.load import Load
from tests.lab.chaos.nemesis import Injected, Nemesis
from tests.lab.chaos.pairs import DRAFT_MODEL, DSPARK, PAIRS, PROMPT_LOOKUP, VISION, Pair
from tests.lab.chaos.programs import COMPUTE, ENDURANCE, JOINED, JOINED_ENDURANCE, LEAD_S, PROGRAMS, STAGES, Program
from tests.lab.chaos.quiesce import leaks
from tests.lab.chaos.sampler import Sampler
from tests.lab.chaos.schedule import Planned

MAX_SLOTS = 16
Say = Callable[[str], None]
StartCluster = Callable[["Options", Pair, Say], AbstractContextManager[Cluster]]


@dataclass(frozen=True)
class Options:
    """The options of a run. `seconds` and `fault_every_s` apply to all scenarios but takeover and swap.

    `report` is the directory for the history, the result and all logs. `method` is the source of drafts. `deadline_s`
    limits each request, and `pause_s` is a client's mean pause between requests.

    Raises UserError if the scenario needs workers and the method has none.
    """

    seconds: float
    seed: int
    concurrency: int
    fault_every_s: float
    pair: str
    workers: int
    report: Path
    deadline_s: float
    program: str = "mixed"
    method: str = DSPARK
    pause_s: float = 0.0

    def __post_init__(self) -> None:
        if self.method == PROMPT_LOOKUP and self.program != "mixed":
            raise UserError(
                f"--scenario {self.program} needs workers, and --method {PROMPT_LOOKUP} has none: use another one"
            )
        if self.program in (COMPUTE, STAGES) and self.pair == "llama.cpp":
            raise UserError(f"--scenario {self.program} needs the packed engine: use another --pair")
        if self.program == COMPUTE and self.pair == VISION:
            raise UserError(f"--scenario {COMPUTE} splits the target, which then takes no images: use another --pair")


class Interrupt:
    """Set by SIGINT, SIGTERM or SIGHUP while the load runs; before and after that they raise KeyboardInterrupt."""

    def __init__(self) -> None:
        self.asked = threading.Event()
        self.gentle = False

    def ask(self, *_: object) -> None:
        """Signal handler; the second one does not wait."""
        if not self.gentle or self.asked.is_set():
            raise KeyboardInterrupt
        self.asked.set()


@contextmanager
def interruptible() -> Iterator[Interrupt]:
    """Signals go to the `Interrupt` for the block's duration."""
    interrupt = Interrupt()
    before = {number: signal.signal(number, interrupt.ask) for number in (signal.SIGINT, *termination_signals())}
    try:
        yield interrupt
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def record_thread_failures() -> Iterator[list[str]]:
    """Yield a list that describes each exception that ends a thread during the block. It is still printed."""
    failures: list[str] = []
    print_failure = threading.excepthook

    def record_failure(failure: threading.ExceptHookArgs) -> None:
        name = failure.thread.name if failure.thread else "of the run"
        failures.append(f"the thread {name} failed with {failure.exc_value!r}")
        print_failure(failure)

    threading.excepthook = record_failure
    try:
        yield failures
    finally:
        threading.excepthook = print_failure


def run(options: Options, interrupt: Interrupt, say: Say) -> dict[str, Any]:
    """The result object; it is also in the report directory. Raises UserError when the processes do not come up."""
    if options.method == PROMPT_LOOKUP:
        options = replace(options, workers=0)
    elif options.program in (JOINED, COMPUTE, STAGES):
        options = replace(options, workers=1)
    elif options.program == JOINED_ENDURANCE:
        options = replace(options, workers=1, pair=VISION)
    program = PROGRAMS[options.program](options.workers, options.seconds, options.fault_every_s, options.seed)
    return run_program(options, program, start_cluster, interrupt, say)


def run_program(
    options: Options, program: Program, start: StartCluster, interrupt: Interrupt, say: Say
) -> dict[str, Any]:
    """Run any program on the processes that `start` brings up, and return the result as `run` does."""
    if not (options.report / HISTORY).exists():
        refuse_to_overwrite("--report", options.report, [RESULT, PLOT])
    options.report.mkdir(parents=True, exist_ok=True)
    for stale in (RESULT, PLOT):  # of an earlier run, they would pass for this one's
        (options.report / stale).unlink(missing_ok=True)
    history = History(options.report / HISTORY)
    with tempfile.TemporaryDirectory(prefix="dspark-chaos-") as directory, closing(history):
        say(f"preparing the {options.pair} pair")
        pair = replace(PAIRS[options.pair](Path(directory), options.method), copy=program.copies)
        distribution = exact_distribution(pair.target)
        with start(options, pair, say) as cluster, record_thread_failures() as thread_failures:
            values = _Run(options, program, cluster, history, distribution, say).go(interrupt, thread_failures)
    is_endurance = options.program in (ENDURANCE, JOINED_ENDURANCE) or bool(program.survivors)
    if is_endurance:
        values = with_endurance(values, options.report)
    (options.report / RESULT).write_text(reports.as_json(values) + "\n", "utf-8")
    if is_endurance and plots.available():
        plot(options.report, options.report / PLOT)
    return values


def start_cluster(options: Options, pair: Pair, say: Say) -> AbstractContextManager[Cluster]:
    """Return the context in which the scenario's processes run."""
    slots = min(options.concurrency, MAX_SLOTS)
    if options.program in (JOINED, JOINED_ENDURANCE):
        return running_joined(pair, slots, options.report, say, stores_prefixes=options.program == JOINED_ENDURANCE)
    if options.program in (COMPUTE, STAGES):
        return running_compute(pair, slots, options.report, say, has_stages=options.program == STAGES)
    return running(pair, options.workers, slots, options.seed, options.report, say)


class _Run:
    """The part of a run that has all processes up."""

    def __init__(
        self,
        options: Options,
        program: Program,
        cluster: Cluster,
        history: History,
        distribution: Distribution,
        say: Say,
    ) -> None:
        self._options = options
        self._program = program
        self._cluster = cluster
        self._history = history
        self._distribution = distribution
        self._say = say
        list_cases = greedy_cases if options.program == COMPUTE else fixed_cases
        self._cases = list_cases(cluster.pair.max_tokens)
        if cluster.pair.mmproj:
            self._cases += image_cases(cluster.pair.max_tokens)
        self._model = cluster.view.model()

    def go(self, interrupt: Interrupt, thread_failures: Sequence[str]) -> dict[str, Any]:
        """Record the undisturbed texts, run the load with its faults, and return the result."""
        self._say(f"recording {len(self._cases)} undisturbed texts")
        references = record(self._client(), self._cases)
        for key, reference in references.items():
            self._history.write("reference", case=key, ids=reference.ids, prompt_tokens=reference.prompt_tokens)
        if self._options.seconds >= WARM_UP_S + MIN_MEASURED_S:  # in a shorter run memory is not judged
            fill_caches(self._client(), references, min(self._options.concurrency, MAX_SLOTS))
        chats = [case for case in self._cases if case.chat and case.image is None and self._program.copies]
        load = Load(
            self._client,
            [*self._cases, *(predicting(case, references[case.key].text) for case in chats)],
            self._options.concurrency,
            self._options.seed,
            self._history.answer,
            self._program.mix,
            self._options.pause_s,
        )
        make = partial(self._fault, load)
        announce = partial(self._announce, load)
        ended = partial(self._ended, load)
        nemesis = Nemesis(self._program.faults, make, announce, ended)
        sampler = Sampler(self._cluster, self._history)
        before = self._cluster.view.metrics()
        started = time.monotonic()
        interrupt.gentle = True
        self._history.write("load", seconds=self._options.seconds, survivors=self._program.survivors, **self._facts())
        sampler.start()
        load.start()
        nemesis.start()
        self._wait(interrupt, nemesis)
        self._say("healing what is left, then waiting for the last requests")
        nemesis.finish()
        self._history.write("end")
        load.finish(self._options.deadline_s)
        minutes = (time.monotonic() - started) / 60
        held = leaks(self._cluster)
        sampler.finish()
        after = self._cluster.view.metrics()
        counts = exercised(before, after, workers=bool(self._options.workers), copies=self._program.copies)
        if self._cluster.pair.mmproj:
            counts |= count_images(load.answers)
        if self._cluster.prefix_folder:
            counts |= self._cluster.prefix_folder.exercised(before, after)
        findings = self._findings(load, nemesis, sampler, references, held, counts)
        findings = replace(findings, thread_failures=thread_failures)
        name = "request_respeculate_seconds"
        count, total = (after.total(f"{name}_{part}") - before.total(f"{name}_{part}") for part in ("count", "sum"))
        server = {"n": count, "mean_ms": round(1000 * total / count, 1) if count else 0.0}
        skipped = len(self._program.faults) - len(nemesis.injected)
        facts = {
            **self._facts(),
            "faults_skipped": skipped,
            "minutes": round(minutes, 2),
            "interrupted": interrupt.asked.is_set(),
        }
        return reports.result(findings, judge(findings), facts, server)

    def _client(self) -> Client:
        return Client(self._cluster.view.url, self._model, self._options.deadline_s)

    def _fault(self, load: Load, planned: Planned) -> Fault:
        links = self._cluster.links
        link = links[planned.link] if links else cast(Link, None)  # the faults of a run without links read none
        kinds = {**FAULTS, **JOINED_FAULTS, **COMPUTE_FAULTS, **self._program.extra_fault_kinds}
        return kinds[planned.kind](self._cluster, link, load, Random(planned.draw))

    def _announce(self, load: Load, fault: Injected) -> None:
        if self._program.hurries:
            load.hurry(True)
        planned = fault.planned
        self._history.write("inject", kind=planned.kind, link=planned.link, number=planned.number)

    def _ended(self, load: Load, fault: Injected) -> None:
        if self._program.hurries:
            load.hurry(False)
        self._history.fault(fault)
        planned = fault.planned
        state = "verified" if fault.ok else f"NOT verified: {fault.problem}"
        self._say(f"fault {planned.number}: {planned.kind} on link {planned.link}: {state}")

    def _wait(self, interrupt: Interrupt, nemesis: Nemesis) -> None:
        """Wait until the time is over, the plan is done, or an interrupt arrives."""
        if self._program.seconds is not None:
            interrupt.asked.wait(self._program.seconds)
            return
        while not nemesis.done and not interrupt.asked.wait(0.2):
            pass
        interrupt.asked.wait(LEAD_S)

    def _findings(
        self,
        load: Load,
        nemesis: Nemesis,
        sampler: Sampler,
        references: dict[str, Reference],
        held: Sequence[str],
        counts: dict[str, int],
    ) -> Findings:
        count_wrong = None
        if isinstance(self._cluster, ComputeCluster):
            counts |= self._cluster.changes
            if self._options.program == COMPUTE:
                count_wrong = GreedyReference(self._cluster.pair.target, self._cluster.pair.context).count_wrong
        elif isinstance(self._cluster, JoinedCluster):  # whose workers have no page of metrics
            counts |= self._cluster.exercised(counts["accepted_from_workers"])
        elif self._options.method == DRAFT_MODEL:
            counts |= {key: sum(one[key] for one in sampler.guesses.values()) for key in GUESSES}
        whole = [a for a in load.answers if a.case.lane is Lane.DISTRIBUTION and len(a.ids) == a.case.max_tokens]
        return Findings(
            answers=load.answers,
            references=references,
            deadline_s=self._options.deadline_s,
            faults=nemesis.injected,
            leaks=held,
            memory=sampler.memory.rows(),
            distribution=check_distribution(whole, self._distribution),
            alarm=sampler.alarm,
            exercised=counts,
            count_wrong=count_wrong,
        )

    def _facts(self) -> dict[str, object]:
        options = self._options
        return {
            "program": options.program,
            "pair": options.pair,
            "method": options.method,
            "dtype": self._cluster.view.dtype(),
            "seed": options.seed,
            "workers": options.workers,
            "concurrency": options.concurrency,
            "report": str(options.report),
        }


def record(client: Client, cases: Sequence[Case], *, speculate: bool = False) -> dict[str, Reference]:
    """What each case answers alone, with no drafts and nothing cached. Raises UserError when a request fails."""
    references = {}
    for case in cases:
        answer = Answer(case, False, time.monotonic())
        client.ask(replace(case, cache_salt=case.key, speculate=speculate), answer)
        if answer.error is not None or answer.usage is None or not answer.ids:
            raise UserError(f"the undisturbed request {case.key} failed: {answer.error or 'it was empty'}")
        references[case.key] = Reference(tuple(answer.ids), answer.text, answer.usage[0])
    return references


def fill_caches(client: Client, references: dict[str, Reference], slots: int) -> None:
    """Give every slot a text as long as the longest case's, and so the memory that it will take sooner or later.

    Else the caches would grow for as long as the load takes to bring that case to each slot: minutes on a busy machine.
    """
    length = max(reference.prompt_tokens + len(reference.ids) for reference in references.values())
    cases = [Case(f"filling-{slot}", Lane.GREEDY, (LETTERS[0],) * (length - 1), 1) for slot in range(slots)]
    record(client, cases, speculate=True)  # so that the taps are cached too

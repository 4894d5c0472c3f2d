"""What a job is, and the programs and servers that do it."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, Protocol

from dspark.bench.peer_servers import ChildServer, ComparedCapacity, DsparkServer
from dspark.bench.runner import BenchRunner
from dspark.bench.streamed_completions import Body
from dspark.process.hardware.topology import default_threads
from tests.benchmarks import server_memory
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, Peer, PeerEngine
from tests.lab.two_hosts import TwoHosts

OWN = "dspark"
OTHER_BUILD = "the other build"
WITHOUT_DRAFTS = "without drafts"
OWN_ARMS = (OWN, OTHER_BUILD, WITHOUT_DRAFTS)
"""The arms that are no baseline."""
_TRIAL_DIVISOR = 8
_MIN_TRIAL_SIZE = 2


@dataclass(frozen=True, slots=True)
class Model:
    """A model's name in the table, and the name of its GGUF or checkpoint in the folder of models."""

    title: str
    file_name: str


@dataclass(frozen=True, slots=True)
class PeerSettings:
    """One way to run a peer. `llama_servers` says what a tuned one does."""

    name: str
    engine: PeerEngine
    arguments: Sequence[str] = ()
    is_tuned: bool = True


TUNED_LLAMA = PeerSettings(LLAMA.name, LLAMA)


@dataclass(frozen=True, slots=True)
class Sample:
    """What one arm took for one run of a workload.

    `counted_tokens` make the job's speed in tokens per second. A job that counts none is reported in seconds.
    """

    seconds: float
    peak_mib: float
    prompt_tokens: int = 0
    counted_tokens: int = 0


def time_requests(server: ChildServer, bodies: Sequence[Body]) -> Sample:
    """Send all bodies at once. Count the written tokens, unless the job is to write the first token. Raises UserError.

    Engines may end a JSON answer after different numbers of tokens, so such jobs compare tokens per second too.
    """
    seconds, answers, failures = server.ask(bodies, streams=len(bodies))
    if failures:
        raise server.failed(failures[0])
    prompt_tokens = sum(answer.prompt_tokens for answer in answers)
    written_tokens = sum(answer.completion_tokens for answer in answers)
    max_tokens = sum(body["max_tokens"] for body in bodies)
    if written_tokens != max_tokens and all(body.get("ignore_eos") for body in bodies):
        raise server.failed(f"it wrote {written_tokens} tokens instead of {max_tokens}")
    return Sample(
        seconds, server_memory.peak_mib(server), prompt_tokens, written_tokens if max_tokens > len(bodies) else 0
    )


@dataclass(frozen=True, slots=True)
class Arm:
    """One program's part in a job. `measure` takes the number of the run. Both functions raise UserError."""

    name: str
    warm_up: Callable[[], object]
    measure: Callable[[int], Sample]


class Workload(Protocol):
    """The work of a job."""

    def create_arms(self, job: Job, testbed: Testbed) -> list[Arm]:
        """Return an arm for each program, with this build's first."""


class Layout(Protocol):
    """A way to use a second machine. `title` is its name in the tables."""

    @property
    def title(self) -> str: ...

    def create_servers(self, job: Job, testbed: Testbed) -> dict[str, ChildServer]:
        """Return the server that uses both machines, and then the baseline."""


@dataclass(frozen=True, slots=True)
class Job:
    """A timed row of the manual. Its *baseline* is the fastest of its `peers`, or with a `layout` one machine.

    A repetition has `runs` of the workload, each with other prompts, so that a short one is not lost in noise.
    `headline` names the README's range of speedups that includes the job.
    `note` is a sentence without which a reader would misjudge the row.
    """

    name: str
    title: str
    model: Model
    workload: Workload
    peers: tuple[PeerSettings, ...] = ()
    runs: int = 1
    headline: Literal["chat", "served", "start"] | None = "served"
    layout: Layout | None = None
    capacity: ComparedCapacity = field(default=ComparedCapacity(slots=1, context=1024))
    caches_prefixes: bool = False
    note: str = ""


@dataclass(frozen=True, slots=True)
class Programs:
    """The programs and models that the user has named.

    `peers` has the program of each engine, by its name. `python` has sentence-transformers and ONNX Runtime.
    The `challengers` race with each job's own peers.
    """

    model_folder: Path
    peers: Mapping[str, str]
    other_build: Path | None = None
    python: Path | None = None
    challengers: Sequence[PeerSettings] = ()

    @property
    def builds(self) -> dict[str, Path]:
        """Return the `dspark` command of each build."""
        own = {OWN: Path(sys.executable).with_name("dspark")}
        return own | ({OTHER_BUILD: self.other_build} if self.other_build else {})


class Testbed:
    """Makes the servers of each job, and keeps those running that the next job needs too."""

    __test__ = False

    def __init__(self, programs: Programs, runner: BenchRunner, scratch_folder: Path, *, is_trial: bool) -> None:
        self.programs = programs
        self.runner = runner
        self.scratch_folder = scratch_folder
        self.is_trial = is_trial
        self._shared_by_command: dict[tuple[str, ...], ChildServer] = {}
        self._hosts: TwoHosts | None = None

    def enter_first_host(self) -> TwoHosts:
        """Return two emulated machines, and stay on the first for the rest of the run. Raises UserError."""
        if self._hosts is None:
            self.share({})  # the running servers would be out of reach
            self._hosts = TwoHosts(self.runner)
            self.runner.enter_context(self._hosts.first.enter())
        return self._hosts

    def scale(self, size: int) -> int:
        """Return a number of tokens or requests, which a trial shrinks."""
        return min(size, max(_MIN_TRIAL_SIZE, size // _TRIAL_DIVISOR)) if self.is_trial else size

    def model_file(self, job: Job) -> Path:
        return self.programs.model_folder / job.model.file_name

    def create_builds(self, job: Job) -> dict[str, ChildServer]:
        """Return a server of each build, with dspark's default drafter for the model."""
        arguments = ["--enable-prefix-caching"] if job.caches_prefixes else []
        return {
            name: DsparkServer(name, str(self.model_file(job)), "{}", job.capacity, arguments, program)
            for name, program in self.programs.builds.items()
        }

    def create_peers(self, job: Job) -> dict[str, ChildServer]:
        """Return a server for each of the job's peers whose program was named, or without any for llama.cpp."""
        programs = self.programs.peers
        candidates = [settings for settings in job.peers if settings.engine.name in programs] or [TUNED_LLAMA]
        return {
            settings.name: LlamaServer(
                Peer(settings.engine, programs[settings.engine.name], ["--jinja", *settings.arguments]),
                self.model_file(job),
                default_threads(),
                job.capacity,
                is_tuned=settings.is_tuned,
            )
            for settings in (*candidates, *self.programs.challengers)
            if settings.engine.name in programs
        }

    def share(self, wanted: Mapping[str, ChildServer]) -> dict[str, ChildServer]:
        """Return the servers, but the last job's instead where it has the same command. Stop the last job's others."""
        commands = {name: tuple(server.child.command) for name, server in wanted.items()}
        for command in self._shared_by_command.keys() - set(commands.values()):
            self.runner.stop(self._shared_by_command.pop(command))
        return {name: self._shared_by_command.setdefault(commands[name], server) for name, server in wanted.items()}

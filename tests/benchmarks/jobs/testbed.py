"""What a job is, and the programs and servers that do it."""

import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from dspark.bench.peer_servers import ChildServer, ComparedCapacity, DsparkServer
from dspark.bench.runner import BenchRunner
from dspark.bench.streamed_completions import Body
from dspark.process.hardware.topology import default_threads
from tests.benchmarks import server_memory
from tests.benchmarks.llama_servers import LLAMA, Kind, LlamaServer, Peer

OWN = "dspark"
OTHER_BUILD = "the other build"
_TRIAL_DIVISOR = 8
_MIN_TRIAL_SIZE = 2


@dataclass(frozen=True, slots=True)
class Model:
    """A model's name in the table, and its GGUF's name in the folder of models."""

    title: str
    file_name: str


@dataclass(frozen=True, slots=True)
class PeerSettings:
    """One way to run a peer. A `tuned` peer holds its weights in huge pages, and repacks them if it can."""

    name: str
    kind: Kind
    arguments: str = ""
    tuned: bool = True


TUNED_LLAMA = PeerSettings(LLAMA.engine, LLAMA)


@dataclass(frozen=True, slots=True)
class Sample:
    """What one arm took for one repetition.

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
    """One program's part in a job. `measure` takes the number of the repetition. Both functions raise UserError."""

    name: str
    warm_up: Callable[[], object]
    measure: Callable[[int], Sample]


class Workload(Protocol):
    """The work of a job."""

    def create_arms(self, job: Job, testbed: Testbed) -> list[Arm]:
        """Return an arm for each program, with this build's first."""


@dataclass(frozen=True, slots=True)
class Job:
    """One row of the table. Its share of the time budget is proportional to `weight`.

    `note` is a sentence without which a reader would misjudge the row.
    """

    name: str
    title: str
    model: Model
    workload: Workload
    peers: tuple[PeerSettings, ...]
    weight: float
    capacity: ComparedCapacity = field(default=ComparedCapacity(slots=1, context=1024))
    caches_prefixes: bool = False
    note: str = ""


@dataclass(frozen=True, slots=True)
class Programs:
    """The programs and models that the user has named.

    `peers` has the program of each engine, by its name. `python` has sentence-transformers and ONNX Runtime.
    """

    model_folder: Path
    peers: Mapping[str, str]
    other_build: Path | None = None
    python: Path | None = None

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
        servers: dict[str, ChildServer] = {}
        for settings in [one for one in job.peers if one.kind.engine in self.programs.peers] or [TUNED_LLAMA]:
            if program := self.programs.peers.get(settings.kind.engine):
                arguments = shlex.split(settings.arguments.format(models=self.programs.model_folder))
                servers[settings.name] = LlamaServer(
                    Peer(settings.kind, program, ["--jinja", *arguments]),
                    self.model_file(job),
                    default_threads(),
                    job.capacity,
                    settings.kind.usually_fastest if settings.tuned else "",
                    in_huge_pages=settings.tuned,
                    label=settings.name,
                )
        return servers

    def share(self, wanted: Mapping[str, ChildServer]) -> dict[str, ChildServer]:
        """Return the servers, but the last job's instead where it has the same command. Stop the last job's others."""
        commands = {name: tuple(server.child.command) for name, server in wanted.items()}
        for command in self._shared_by_command.keys() - set(commands.values()):
            self.runner.stop(self._shared_by_command.pop(command))
        return {name: self._shared_by_command.setdefault(commands[name], server) for name, server in wanted.items()}

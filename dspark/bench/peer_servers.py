"""Starts and queries the servers that benchmarks compare. `DsparkServer` runs `dspark serve` as a child process.

Each child listens on a loopback port of its own, is waited for with a deadline, and is ended by its process id. If it
does not start, or ends while it answers, the error shows its last lines. An *arm* is one configuration in a comparison.
"""

import os
import sys
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE as PAIRINGS
from dspark.bench.processes import RestartableProcess, cpu_seconds, process_tree
from dspark.bench.streamed_completions import (
    Body,
    TimedCompletion,
    ask,
    ask_at_once,
    ask_together,
    call,
    read_metrics,
)
from dspark.errors import UserError
from dspark.training.held_out import chat

if TYPE_CHECKING:
    from dspark.startup.pair import ModelPair

START_TIMEOUT_S = 900.0
IDLE_WINDOW_S = 0.1
IDLE_TIMEOUT_S = 60.0
IDLE_CORES = 0.25
"""A server counts as idle once it uses fewer cores than this during `IDLE_WINDOW_S`."""
NO_DRAFTS = '{"method": "dspark", "num_speculative_tokens": 0}'


@dataclass(frozen=True, slots=True)
class ComparedCapacity:
    """The size that all compared servers get: the concurrent requests, and the context of each in tokens."""

    slots: int
    context: int

    def arguments(self, target: str) -> list[str]:
        """Return the options that give any dspark role this capacity and `target`, which is empty for the default."""
        target_arguments = ["--target", target] if target else []
        return [*target_arguments, "--slots", str(self.slots), "--max-context", str(self.context)]


class RunningBenchServer:
    """A dspark server that is already running. It is also the base class of the servers that a benchmark starts."""

    def __init__(self, name: str, url: str = "") -> None:
        self.name = name
        self.url = url

    def ask(self, bodies: Sequence[Body], streams: int = 1) -> tuple[float, list[TimedCompletion], list[str]]:
        """Send the requests, `streams` at a time. Return the seconds that all took, the answers and the failures.

        Raises UserError if no request is answered.
        """
        seconds, answers, failures = ask_together(self._answer, [self._adapted(body) for body in bodies], streams)
        if not answers:
            raise self.failed(failures[0])
        return seconds, answers, failures

    def ask_at_once(self, bodies: Sequence[Body]) -> list[TimedCompletion]:
        """Send all requests at once, with a client that keeps up with hundreds. Raises UserError if one fails."""
        return ask_at_once(self.url, [self._adapted(body) for body in bodies])

    def _answer(self, body: Body) -> TimedCompletion:
        return ask(self.url, body)

    def _adapted(self, body: Body) -> Body:
        """Add a unique salt, so that neither target nor drafter reuses anything from an earlier request."""
        return {"cache_salt": uuid.uuid4().hex, **body}

    def failed(self, failure: str) -> UserError:
        """Return the error that reports a failed request to this server."""
        return UserError(f"{self.name} failed: {failure}")

    def tokenize(self, question: str) -> list[int]:
        """Tokenize `question` as a chat, with the model's template."""
        return list(call(self.url, "/tokenize", chat(question))["tokens"])

    def tokenize_chat(self, messages: Sequence[Mapping[str, str]]) -> list[int]:
        return list(call(self.url, "/tokenize", {**chat(""), "messages": messages})["tokens"])

    def chat_sampling(self) -> dict[str, float]:
        """Return the temperature and the truncations with which dspark's own chats sample from this server's model."""
        properties = call(self.url, "/props")
        defaults = properties["default_generation_settings"]["params"]
        sampling = defaults | (properties.get("dspark_chat", {}).get("sampling") or {})
        return {name: sampling[name] for name in ("temperature", "top_k", "top_p", "min_p")}

    def wait_until_idle(self) -> None:
        """Wait for the end of any work that a start leaves behind."""

    def counters(self) -> dict[str, float]:
        """Return the series of its `/metrics`, or nothing if no report needs them. Raises UserError."""
        return {}


class ChildServer(RunningBenchServer):
    """One server process with its descendants."""

    def __init__(self, name: str, child: RestartableProcess) -> None:
        super().__init__(name)
        self.child = child

    def start(self) -> None:
        """Start, and wait until it answers. Raises UserError."""
        try:
            self._spawn()
        except OSError as error:
            raise UserError(f"{self.name} cannot be started: {error}") from None
        self._wait()

    def _spawn(self) -> None:
        self.child.start()

    def _wait(self) -> None:
        """Wait until the process has printed its address."""
        self.url = self.child.wait_ready(START_TIMEOUT_S).split()[0]

    def failed(self, failure: str) -> UserError:
        status = self.child.ended(1.0)
        problem = f"failed: {failure}" if status is None else f"ended with {status} while it answered"
        return UserError(self.child.with_last_lines(problem))

    def cpu_seconds(self) -> float:
        """Return the CPU time used so far, including the descendants."""
        return sum(cpu_seconds(pid) for pid in process_tree(self.child.pid))

    def stop(self) -> None:
        self.child.stop()


class DsparkServer(ChildServer):
    """`dspark serve` with the given capacity and without a prefix cache. `arguments` override those options."""

    ROLE = "serve"

    def __init__(
        self,
        name: str,
        target: str,
        speculative: str,
        capacity: ComparedCapacity,
        arguments: Sequence[str] = (),
        program: Path | None = None,
    ) -> None:
        """Prepare the command. `program` is the executable of another build, to run instead of this one."""
        words = [self.ROLE, "--port", "0", "--speculative-config", speculative, "--no-enable-prefix-caching"]
        super().__init__(
            name, dspark_child(name, [*words, *capacity.arguments(target), *arguments], "ready: ", program)
        )

    def wait_until_idle(self) -> None:
        """Wait until the server has finished profiling its forward pass, which would slow down the first arm."""
        for _ in range(round(IDLE_TIMEOUT_S / IDLE_WINDOW_S)):
            earlier_cpu_s = self.cpu_seconds()
            time.sleep(IDLE_WINDOW_S)
            if self.cpu_seconds() - earlier_cpu_s < IDLE_CORES * IDLE_WINDOW_S:
                return

    def counters(self) -> dict[str, float]:
        return read_metrics(self.url).series

    def facts(self) -> dict[str, Any]:
        """Return the server's version, model and engine facts, including the dtype that it really computes in."""
        version_reply = call(self.url, "/version")
        models = call(self.url, "/v1/models")
        return {**version_reply["engine"], "version": version_reply["version"], "model": models["data"][0]["id"]}


def dspark_child(name: str, words: Sequence[str], ready_prefix: str, program: Path | None = None) -> RestartableProcess:
    """Prepare the process for a dspark command of this build, or of the build whose executable is `program`.

    `words` follow `dspark` on the command line. The process is ready when a line begins with `ready_prefix`.
    Neither it nor its worker may import the other build: not from the working directory, nor through our PYTHONPATH.
    The user's paired machines must not join it, so it gets a folder of pairings that cannot exist.
    """
    command = [str(program)] if program else [sys.executable, "-P", "-m", "dspark.cli"]
    environment = {"PYTHONSAFEPATH": "1"}
    if program:
        environment["PYTHONPATH"] = ""
    environment[PAIRINGS] = str(Path(os.devnull) / "pairings")
    return RestartableProcess(name, [*command, *words], ready_prefix, Path(os.devnull), environment=environment)


def download_models(target: str, speculative: str) -> ModelPair:
    """Download target and drafter, which servers in network namespaces could not reach. Raises UserError."""
    from dspark.app.serving import model_setup
    from dspark.startup import steps
    from dspark.startup.settings import ModelOptions
    from dspark.startup.speculative import parse

    described_target = model_setup.describe(ModelOptions(target=target))
    pair = steps.choose(described_target, parse(speculative), lambda line: None, local_workers=1)
    return steps.download(pair, lambda line: None)

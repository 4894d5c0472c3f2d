"""The servers that benchmarks compare, as their children: `dspark serve`, and llama.cpp's `llama-server`.

Each listens on a loopback port of its own, is waited for with a deadline, and is ended by its process id. What it
printed last is in the error when it does not start, or ends while it answers.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dspark.app import cores
from dspark.app.local_worker import free_port
from dspark.errors import UserError
from dspark.lab.bench.streamed_completions import Answer, Body, RequestFailed, ask, ask_together, call
from dspark.lab.chaos.endpoint_view import EndpointView
from dspark.lab.chaos.processes import Child, cpu_seconds, family, rss_kib

START_TIMEOUT_S = 300.0
CPU_TOPOLOGY = Path("/sys/devices/system/cpu")
NO_DRAFTS = '{"method": "dspark", "num_speculative_tokens": 0}'
NEVER = "\0"
"""A ready line that no process prints."""


@dataclass(frozen=True, slots=True)
class Room:
    """What both sides get alike: requests at once, and the context of each in tokens."""

    slots: int
    context: int

    def arguments(self, target: str) -> list[str]:
        """For any role of ours."""
        return ["--target", target, "--slots", str(self.slots), "--max-context", str(self.context)]


class Server:
    """A dspark server that runs already, and the parent of those that a benchmark starts."""

    def __init__(self, name: str, url: str = "") -> None:
        self.name, self.url = name, url

    def ask(self, bodies: Sequence[Body], streams: int = 1) -> tuple[float, list[Answer], list[str]]:
        """Seconds until the last request has ended, answers and failures. Raises UserError if none is answered."""
        seconds, answers, failures = ask_together(self._answer, [self._adapted(body) for body in bodies], streams)
        if not answers:
            raise self.failed(failures[0])
        return seconds, answers, failures

    def _answer(self, body: Body) -> Answer:
        return ask(self.url, body)

    def _adapted(self, body: Body) -> Body:
        """With a salt of its own, a request gets nothing from an earlier one, in the drafter either."""
        return {"cache_salt": uuid.uuid4().hex, **body}

    def failed(self, failure: str) -> UserError:
        return UserError(f"{self.name} failed: {failure}")

    def tokenize(self, question: str) -> list[int]:
        """As a chat, with the model's template."""
        return list(call(self.url, "/tokenize", {"messages": [{"role": "user", "content": question}]})["tokens"])

    def counters(self) -> dict[str, float]:
        """The series of its `/metrics`, where a report needs them. Raises UserError."""
        return {}


class ChildServer(Server):
    """One server process with its descendants."""

    def __init__(self, name: str, child: Child) -> None:
        super().__init__(name)
        self.child = child

    def start(self) -> None:
        """Start, and wait until it answers. Raises UserError."""
        try:
            self.child.start()
        except OSError as error:
            raise UserError(f"{self.name} cannot be started: {error}") from None
        self._wait()

    def _wait(self) -> None:
        """Until the process has named its address."""
        self.url = self.child.wait_ready(START_TIMEOUT_S).split()[0]

    def failed(self, failure: str) -> UserError:
        status = self.child.ended(1.0)
        what = f"failed: {failure}" if status is None else f"ended with {status} while it answered"
        return UserError(self.child.with_last_lines(what))

    def resident_mib(self) -> list[float]:
        """Resident memory of the process that listens, then of its descendants."""
        return [round(rss_kib(pid) / 1024, 1) for pid in family(self.child.pid)]

    def cpu_seconds(self) -> float:
        """Processor time used so far, descendants included."""
        return sum(cpu_seconds(pid) for pid in family(self.child.pid))

    def stop(self) -> None:
        """End it, whatever state it is in."""
        self.child.stop()


class DsparkServer(ChildServer):
    """`dspark serve` with its defaults, but for the room, no prefix cache, and `arguments`, which come last and win."""

    ROLE = "serve"

    def __init__(
        self,
        name: str,
        target: str,
        speculative: str,
        room: Room,
        arguments: Sequence[str] = (),
        program: Path | None = None,
    ) -> None:
        """program: the executable of another build."""
        words = [self.ROLE, "--port", "0", "--speculative-config", speculative, "--no-enable-prefix-caching"]
        super().__init__(name, dspark_child(name, [*words, *room.arguments(target), *arguments], "ready: ", program))

    def counters(self) -> dict[str, float]:
        return counters_at(self.url)

    def facts(self) -> dict[str, Any]:
        """Its version and model, and what it really computes in: without its compiled pass, it falls back to fp32."""
        about, models = call(self.url, "/version"), call(self.url, "/v1/models")
        return {**about["engine"], "version": about["version"], "model": models["data"][0]["id"]}


def dspark_child(name: str, words: Sequence[str], ready_prefix: str, program: Path | None = None) -> Child:
    """A role of this build, or of the one whose executable is `program`.

    Neither it nor its worker may import the other build: not from the working directory, nor through our PYTHONPATH.
    """
    command = [str(program)] if program else [sys.executable, "-P", "-m", "dspark.cli"]
    environment = {"PYTHONSAFEPATH": "1", **({"PYTHONPATH": ""} if program else {})}
    return Child(name, [*command, *words], ready_prefix, Path(os.devnull), environment=environment)


def counters_at(url: str) -> dict[str, float]:
    """Raises RequestFailed."""
    try:
        return EndpointView(url).metrics().series
    except OSError as error:
        raise RequestFailed(f"{url}/metrics: {error}") from None


class LlamaServer(ChildServer):
    """llama.cpp's server with one model file, set up for speed; `arguments` come last and win.

    mode: what tells it from others with the same file, in its name.
    """

    def __init__(
        self, program: str, model: Path, threads: int, room: Room, arguments: Sequence[str] = (), mode: str = ""
    ) -> None:
        port = free_port()
        command = [program, "--model", str(model), "--host", "127.0.0.1", "--port", str(port)]
        command += ["--threads", str(threads), "-fa", "on"]
        command += ["-np", str(room.slots), "-c", str(room.slots * room.context), *arguments]
        # Finished prompts would be copied into a store that no request here may use. Versions without it ignore this.
        no_store = {"LLAMA_ARG_CACHE_RAM": "0"}
        name = f"llama-server with {model.name}" + (f", {mode}" if mode else "")
        super().__init__(name, Child(name, command, NEVER, Path(os.devnull), environment=no_store))
        self.url = f"http://127.0.0.1:{port}"

    def _wait(self) -> None:
        self.child.wait_until(self._healthy, START_TIMEOUT_S)

    def _healthy(self) -> bool:
        try:
            call(self.url, "/health")
        except RequestFailed:
            time.sleep(0.05)
            return False
        return True

    def _adapted(self, body: Body) -> Body:
        """The shortest chain of samplers that has the law asked for, and no prompt of before."""
        chain = {"samplers": ["temperature"]} if body["temperature"] else {"samplers": ["top_k"], "top_k": 1}
        return {**body, **chain, "cache_prompt": False}

    def version(self) -> str:
        """The build as the server names it; '' from one that does not."""
        try:
            return str(call(self.url, "/props").get("build_info", ""))
        except RequestFailed:
            return ""


def program_path(name: str) -> str:
    """The llama-server that is meant: a path, or a name on the PATH. Raises UserError."""
    found = shutil.which(name)
    if found is None:
        raise UserError(
            f"--llama-server {name}: no program there that can be run: give the path of llama.cpp's llama-server, "
            "built for this processor (docs/reference/benchmark-methods.md says how)"
        )
    return found


def cores_by_siblings() -> list[tuple[int, ...]]:
    """The CPUs that this process may use, those of one physical core together."""
    found: dict[str, tuple[int, ...]] = {}
    for cpu in cores.choose(environment={}).cores:
        core = _text(CPU_TOPOLOGY / f"cpu{cpu}/topology/thread_siblings_list") or str(cpu)
        found[core] = (*found.get(core, ()), cpu)
    return list(found.values())


def physical_cores() -> int:
    """Cores that this process may use, siblings of one core counted once."""
    count = len(cores_by_siblings())
    return min(count, cores.cpu_quota() or count)


def _text(path: Path) -> str:
    try:
        return path.read_text("utf-8").strip()
    except OSError:
        return ""

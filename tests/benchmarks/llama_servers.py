"""The peers of `dspark bench jobs`: the `llama-server` of llama.cpp and that of ik_llama.cpp, set up for speed.

A peer runs with `-fa on` and without a prompt cache, and gets the shortest chain of samplers that gives the same
distribution. A *tuned* peer also holds its weights in huge pages, and repacks them if it does not do so by itself.
"""

import os
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dspark.app.serving.local_worker import free_port
from dspark.bench.peer_servers import START_TIMEOUT_S, ChildServer, ComparedCapacity
from dspark.bench.processes import RestartableProcess
from dspark.bench.streamed_completions import Body, RequestFailed, call
from dspark.errors import UserError

NEVER = "\0"
"""A ready line that no process prints."""
_HEALTH_POLL_S = 0.02
"""Short, because a peer's start is timed too."""
_ENVIRONMENT = {"LLAMA_ARG_CACHE_RAM": "0"}
"""Turns off llama.cpp's RAM cache of finished prompts, which no request here may use. Old versions ignore this."""
_HUGE_PAGES_ENVIRONMENT = {
    "LLAMA_ARG_LOAD_MODE": "none",
    "LLAMA_ARG_NO_MMAP": "1",
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
"""Makes a peer read its weights into its own memory, in huge pages. Old and new versions have different variables.

That is faster than a mapped file. A model that fits into memory only once also needs it, because llama.cpp's repacked
weights would evict its mapped ones.
"""
_SAMPLERS_OFF = {"top_k": 0, "temperature": None, "min_p": 0, "top_p": 1}
"""The samplers in an order that gives dspark's distribution, each with the value that turns it off.

Top-k commutes with the two after it, and is first because it leaves them the least work.
"""


@dataclass(frozen=True, slots=True)
class PeerEngine:
    """An inference engine to compare with. `option` is our option that names its program."""

    name: str
    option: str
    arguments: Sequence[str] = ()
    tuned_arguments: Sequence[str] = ()


LLAMA = PeerEngine("llama.cpp", "--llama-server")
IK = PeerEngine(
    "ik_llama.cpp",
    "--ik-server",
    # Its log would leave a llama.log in the working directory. A MoE model's experts gain from large batches.
    arguments=("--log-disable", "--cache-ram", "0", "--ubatch-size", "2048"),
    tuned_arguments=("--run-time-repack",),
)


@dataclass(frozen=True, slots=True)
class Peer:
    """An engine's program, with `arguments` that override ours."""

    engine: PeerEngine
    program: str
    arguments: Sequence[str] = ()


def find_program(engine: PeerEngine, name: str) -> str:
    """Return the path of the program `name`, which may be on the PATH. Raises UserError."""
    if (program := shutil.which(name)) is None:
        raise UserError(
            f"{engine.option} {name}: no program there that can be run: give the path of {engine.name}'s "
            "llama-server, built for this processor (docs/reference/benchmark-methods.md says how)"
        )
    return program


class PolledServer(ChildServer):
    """A server that takes `--port`, and is ready once its `/health` answers."""

    def __init__(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        super().__init__(name, RestartableProcess(name, command, NEVER, Path(os.devnull), environment=environment))
        self._command = command

    def start(self) -> None:
        """Start on a port that is free now, since the last start may have been minutes ago."""
        port = free_port()
        self.url, self.child.command = f"http://127.0.0.1:{port}", [*self._command, "--port", str(port)]
        super().start()

    def _wait(self) -> None:
        self.child.wait_until(self._healthy, START_TIMEOUT_S)

    def _healthy(self) -> bool:
        try:
            call(self.url, "/health")
        except RequestFailed:
            time.sleep(_HEALTH_POLL_S)
            return False
        return True


class LlamaServer(PolledServer):
    """A peer's server with one model file. `version` is its build, once it has run and if it reports one."""

    def __init__(
        self, peer: Peer, model: Path, threads: int, capacity: ComparedCapacity, *, is_tuned: bool = False
    ) -> None:
        command = [peer.program, "--model", str(model), "--host", "127.0.0.1", "--threads", str(threads)]
        command += ["-np", str(capacity.slots), "-c", str(capacity.slots * capacity.context), "-fa", "on"]
        command += [*peer.engine.arguments, *(peer.engine.tuned_arguments if is_tuned else ()), *peer.arguments]
        environment = _ENVIRONMENT | (_HUGE_PAGES_ENVIRONMENT if is_tuned else {})
        super().__init__(f"{peer.engine.name} with {model.name}", command, environment)
        self.version = ""

    def _wait(self) -> None:
        super()._wait()
        with suppress(RequestFailed):
            self.version = str(call(self.url, "/props").get("build_info", ""))

    def _adapted(self, body: Body) -> Body:
        """Add the shortest sampler chain that gives the requested distribution.

        The prompt cache is off, unless the request names a cache to share with earlier ones.
        """
        samplers = [name for name, off in _SAMPLERS_OFF.items() if body.get(name, off) != off]
        chain = {"samplers": samplers} if body["temperature"] else {"samplers": ["top_k"], "top_k": 1}
        return {**body, **chain, "cache_prompt": "cache_salt" in body}

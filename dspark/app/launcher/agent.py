"""The launcher's process on a host: it reserves ports, and starts, probes and stops roles.

A *role* is one process of the cluster, such as a rank of a model server, a draft worker or the router.

The agent reads JSON calls from stdin, a call per line, and writes replies and the roles' output to stdout, so nothing
passes through a shell. When its session with the launcher ends (see `agent_session`), it stops its roles and exits.
"""

import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO

from dspark import __version__
from dspark.app.launcher import probes, protocol, state
from dspark.app.launcher.agent_session import AgentMessage, AgentSession, forward_to_first_agent, in_thread
from dspark.app.launcher.held_ports import HeldPorts
from dspark.app.router import control
from dspark.errors import UserError
from dspark.process.access import secret_files

ORPHAN_GRACE_S = 1.0
"""The time between SIGTERM and SIGKILL for roles whose launcher is gone."""
KILL_WAIT_S = 10.0
RELEASE_TIMEOUT_S = 60.0
MAX_LINE_BYTES = 1 << 15
"""The length at which a line of a role's output is split."""
MAX_QUEUED_LINES = 10_000
"""The roles' output is dropped while this many messages to the launcher are unacknowledged."""


class GuardedProcess:
    """A role in a process group with a guard process, which kills the group when its pipe from the agent closes.

    So neither a role nor its children outlive the agent, even if the agent is killed. The role inherits `lock_fd`, the
    host's lock file, so that no new launch can start here while the role lives.
    """

    def __init__(self, argv: list[str], env: dict[str, str], lock_fd: int) -> None:
        guard_command = ["/bin/sh", "-c", "trap '' TERM HUP INT; read _; kill -s KILL 0"]
        self._guard = subprocess.Popen(guard_command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0)
        try:
            self.process = subprocess.Popen(
                argv,
                env={**os.environ, **env},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                process_group=self._guard.pid,
                pass_fds=[lock_fd],
            )
        except OSError:
            self._guard.communicate()
            raise
        self.ended = threading.Event()

    def follow(self, on_line: Callable[[str], None], on_exit: Callable[[int], None]) -> None:
        """Block until the process ends. Pass each line of its output to `on_line`, and its exit code to `on_exit`."""
        reader = in_thread(self._read, on_line)
        exit_code = self.process.wait()
        self._guard.communicate()
        reader.join(1)  # the last lines of output explain the exit
        on_exit(exit_code)
        self.ended.set()

    def _read(self, on_line: Callable[[str], None]) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as output:
            while line := output.readline(MAX_LINE_BYTES):
                on_line(line.decode("utf-8", "replace").rstrip("\r\n"))

    def stop(self, grace_s: float) -> None:
        """Send SIGTERM, and SIGKILL after `grace_s`. Raises UserError if the process still does not end."""
        self.process.terminate()
        if not self.ended.wait(grace_s):
            self.process.kill()
        if not self.ended.wait(KILL_WAIT_S):
            raise UserError(f"process {self.process.pid} cannot be killed: look at the host's kernel log")


class Agent:
    """Answers the launcher's calls. Quick calls run in their order of arrival, and each slow call in a thread."""

    def __init__(self) -> None:
        self._session = AgentSession()
        self._children: dict[int, GuardedProcess] = {}
        self._lock: IO[bytes] | None = None
        ports = HeldPorts()
        self._quick_handlers: dict[str, Callable[..., object]] = {
            "hello": self._hello,
            "allow_resume": self._session.allow_resume,
            "ping": time.time,
            "start": self._start,
            "write": lambda path, text: state.write_atomically(Path(path), text),
            "write_key": _write_key,
            "make_folder": lambda path: Path(path).mkdir(mode=0o700, exist_ok=True),
            "hold": ports.hold,
            "hand_over": ports.hand_over,
        }
        self._slow_handlers: dict[str, Callable[..., object]] = {
            "stop": self._stop,
            "inspect": self._inspect,
            "reach": probes.try_connect,
            "look": probes.http_get,
            "token": probes.request_token,
            "names": probes.list_model_names,
            "speedup": probes.read_vllm_speedup,
            "release": _find_release,
            "keys": probes.fingerprint_keys,
            "route": control.set_replicas,
            "find_router": control.find_pid,
        }

    def run(self) -> None:
        """Answer calls until the session ends, and then stop all roles."""
        try:
            for call in self._session.calls():
                if call["call"] == "resume":
                    forward_to_first_agent(call)
                    return
                if call["call"] in self._slow_handlers:
                    in_thread(self._answer, call)
                else:
                    self._answer(call)
        finally:
            for thread in [in_thread(child.stop, ORPHAN_GRACE_S) for child in list(self._children.values())]:
                thread.join()

    def _answer(self, call: AgentMessage) -> None:
        try:
            answer = {"result": (self._quick_handlers | self._slow_handlers)[call["call"]](**call["with"])}
        except Exception as error:  # a failed call must not take down the host's roles
            answer = {"error": str(error) or repr(error)}
        self._session.send({"id": call["id"], **answer})

    def _hello(self, cluster: str, host: str, directory: str, silence_s: float) -> AgentMessage:
        """Take the host's lock and enter `directory`. Return dspark's version and this host's folders."""
        folder = state.ClusterFolder(cluster).path
        file = folder / f"{host}.host-lock"
        self._lock = state.lock(file)
        self._session.silence_s = silence_s
        if self._lock is None:
            remedy = f"without a launcher they end within its deadlines.host_s, and `fuser {file}` names them"
            raise UserError(f"processes of an earlier launch are still alive: {remedy}")
        os.chdir(os.path.expanduser(directory))
        return {"version": __version__, "state": str(folder), "directory": os.getcwd(), "home": str(Path.home())}

    def _start(self, number: int, words: list[str], env: dict[str, str]) -> int:
        """Start the command line `words` as a role, and return its pid. The launcher refers to it by `number`."""
        assert self._lock is not None
        child = self._children[number] = GuardedProcess(words, env, self._lock.fileno())

        def on_line(line: str) -> None:
            # A network outage must neither block the role nor fill the memory.
            if self._session.backlog < MAX_QUEUED_LINES:
                self._session.send({"process": number, "line": line})

        def on_exit(code: int) -> None:
            self._session.send({"process": number, "exit": code})
            del self._children[number]

        in_thread(child.follow, on_line, on_exit)
        return child.process.pid

    def _stop(self, number: int, grace_s: float) -> None:
        if child := self._children.get(number):
            child.stop(grace_s)

    def _inspect(self, python: str, env: dict[str, str], questions: AgentMessage) -> object:
        """Run `inspection` in a new process, which has the same packages as a new role, even after an upgrade."""
        assert self._lock is not None
        program = [os.path.expanduser(python), "-P", "-m", "dspark.app.launcher.inspection"]
        argv = [*program, json.dumps(questions), str(protocol.VERSION)]
        lines: list[str] = []
        child = GuardedProcess(argv, env, self._lock.fileno())
        child.follow(lines.append, lambda code: None)
        if child.process.returncode:
            raise UserError(lines[-1] if lines else f"{python} ended with code {child.process.returncode}")
        facts = json.loads(next(line for line in reversed(lines) if line.startswith("{")))
        if facts.pop("protocol", None) != protocol.VERSION:
            raise UserError(protocol.OTHER_VERSION)
        return facts


def _find_release(python: str, env: dict[str, str]) -> str:
    """Return the release of dspark that a new role gets. The agent's own is older if the host has been upgraded."""
    argv = [python, "-P", "-c", "import dspark; print(dspark.__version__)"]
    output = subprocess.check_output(
        argv, env=os.environ | env, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=RELEASE_TIMEOUT_S
    )
    return output.decode().split()[-1]  # a wrapper script may print lines too


def _write_key(path: str, text: str) -> None:
    with suppress(OSError, ValueError):
        if Path(path).read_text("utf-8") == text:  # so that a cluster can restart even if the disk is full
            return
    secret_files.replace(Path(path), text)


if __name__ == "__main__":
    # Slurm signals every process of a job. The launcher then drains the roles, and needs the agent for that.
    signal.signal(signal.SIGTERM, lambda *_: None)
    Agent().run()

"""Serves a cluster's port while the launcher of release 0.7.0 restarts the router.

That launcher starts a new router only after the old one has finished its streams, and the old one passes its socket to
nobody. So `dspark restart router` first runs this program on the router's host:

1. It gets the listening socket when the old router closes it. Linux lets it copy the socket beforehand, if it may trace
   that process. Otherwise it binds the port as soon as that is free.
2. It runs a second router on that socket, the *stand-in*.
3. It gives the socket to the router that the launcher starts, and lets the stand-in finish its streams.

It reads a `Request` as one line of JSON, and answers with the line `READY`, or with why it cannot help.

Invariants:

- It changes nothing before the old router has closed its port, so a restart that is refused needs no undoing.
- A router of another installation may be of 0.7.0, which cannot ask for the socket. For that one it closes the port,
  and also for the one that returns after a failed start.
- It outlives the command, as the rollout does. It does not outlive the launcher's agent.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import shutil
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from dspark.app.launcher import state
from dspark.app.launcher.agent import GuardedProcess
from dspark.app.router import held_port, program, takeover
from dspark.app.router.settings import RouterSettings
from dspark.errors import UserError
from dspark.process import streams

MODULE = "dspark.app.launcher.stand_in"
READY = "the stand-in is ready"
CANCEL = b"cancel\n"
"""Says on standard input that the launcher has refused the restart."""
LOG_FILE = "stand-in.log"
REPLICAS_FILE = "replicas.json"
"""The replicas of the latest request, for a program that still waits from an interrupted command."""
UNATTENDED_WAIT_S = 600.0
"""How long it waits for the restart to begin, after the command has been interrupted."""
SUCCESSOR_WAIT_S = 120.0
"""How long it waits for the next router, after the old one has ended."""
_PORT_POLL_S = 0.001
_SUCCESSOR_POLL_S = 0.01
"""Far less than a router needs from its start until it binds its port."""
_SYS_PIDFD_GETFD = 438
"""The number of this system call, which Python lacks, on x86-64 and on ARM."""


@dataclass(frozen=True)
class Request:
    """The router that is about to be restarted, with a seat and a URL for each of its `replicas`.

    `env` holds the variables that the cluster file gives the router. Its PATH may lead to HAProxy.
    """

    router_pid: int
    host: str
    port: int
    replicas: list[tuple[int, str]]
    grace_s: float
    env: dict[str, str]


def copy_descriptor(pid: int, descriptor: int) -> int | None:
    """Return a copy of another process's file descriptor, or None if the system does not allow that."""
    if sys.platform == "linux":
        with suppress(OSError), open(os.pidfd_open(pid), "rb", buffering=0) as process:
            copy: int = ctypes.CDLL(None).syscall(_SYS_PIDFD_GETFD, process.fileno(), descriptor, 0)
            return copy if copy >= 0 else None
    return None


def is_alive(process: psutil.Process) -> bool:
    """Return whether a process runs. In a container, an orphan can stay a zombie for ever."""
    with suppress(psutil.Error):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def starting_routers(agent: psutil.Process) -> dict[int, bool]:
    """Return the ids of the routers that the agent is starting, and for each whether it runs this installation."""
    routers = {}
    with suppress(psutil.Error):
        for child in agent.children():
            with suppress(psutil.Error):
                words = child.cmdline()
                if words[1:4] == ["-P", "-m", program.MODULE]:
                    routers[child.pid] = _is_this_installation(words[0], child.environ(), agent.cwd())
    return routers


def _is_this_installation(python: str, env: dict[str, str], directory: str) -> bool:
    """Return whether the command `python` imports this dspark. A name such as `python3` depends on the PATH."""
    path = python if os.sep in python else shutil.which(python, path=env.get("PATH", os.defpath))
    is_this_interpreter = path is not None and os.path.normpath(Path(directory, path)) == sys.executable
    return is_this_interpreter and env.get("PYTHONPATH") == os.environ.get("PYTHONPATH")


class OldRouter:
    """The running router. The constructor raises UserError or psutil.Error."""

    def __init__(self, request: Request) -> None:
        self.process = psutil.Process(request.router_pid)
        self.agent = psutil.Process(self.process.ppid())
        wanted = held_port.resolve(request.host, request.port)
        listeners = [one for one in self.process.net_connections("tcp") if one.status == psutil.CONN_LISTEN]
        found = next((one for one in listeners if tuple(one.laddr) in wanted), None)
        if found is None:
            raise UserError(f"the running router does not listen on {request.host}")
        self._place = found
        copy = copy_descriptor(request.router_pid, found.fd)
        self._copy = None if copy is None else socket.socket(fileno=copy)

    def take_port(self) -> socket.socket | None:
        """Return a socket that listens on the router's port, or None as long as the router itself does."""
        if self._copy is None:
            with suppress(OSError):
                return socket.create_server(self._place.laddr, family=self._place.family, backlog=socket.SOMAXCONN)
            return None
        with suppress(OSError):
            if os.path.samestat(os.stat(f"/proc/{self.process.pid}/fd/{self._place.fd}"), os.stat(self._copy.fileno())):
                return None
        return self._copy


def await_port(old: OldRouter) -> socket.socket | None:
    """Return the listening socket once the old router has closed it, or None if no restart is coming."""
    commands = [sys.stdin.fileno()]
    deadline = float("inf")
    while (listener := old.take_port()) is None:
        if select.select(commands, [], [], _PORT_POLL_S)[0]:
            if os.read(commands.pop(), len(CANCEL)) == CANCEL:
                return None
            deadline = time.monotonic() + UNATTENDED_WAIT_S
        if time.monotonic() > deadline:
            return None
    return listener


def await_successor(old: OldRouter, offer: socket.socket, listener: socket.socket) -> bool:
    """Give `listener` to each router that asks. Return whether the launcher's new one answers on it.

    If not, the port must close at once: the cluster has ended, or its next router binds the port itself.
    """
    deadline = time.monotonic() + SUCCESSOR_WAIT_S
    attempts: dict[int, bool] = {}
    while is_alive(old.agent) and time.monotonic() < deadline:
        if select.select([offer], [], [], _SUCCESSOR_POLL_S)[0]:
            held_port.give(offer, listener)
        if is_alive(old.process):
            deadline = time.monotonic() + SUCCESSOR_WAIT_S
            continue
        attempts |= starting_routers(old.agent)
        # The held port may be why the first attempt has failed, and the launcher makes no third.
        if len(attempts) > 1 or not all(attempts.values()):
            return False
        if takeover.running_pid(".") is not None:
            return True
    return False


def start_router(request: Request, folder: Path, lock: int) -> GuardedProcess:
    """Start the stand-in in a folder of its own, from which it finds the offer of the socket."""
    link = folder / held_port.OFFER_SOCKET
    link.unlink(missing_ok=True)
    link.symlink_to(Path("..", held_port.OFFER_SOCKET))
    settings = RouterSettings(has_relay=False)
    replicas = dict(json.loads((folder / REPLICAS_FILE).read_text("utf-8")))
    words = program.arguments(str(folder), request.host, request.port, replicas, settings=settings)
    router = GuardedProcess([sys.executable, "-P", "-m", *words], {}, lock)
    threading.Thread(target=router.follow, args=(print, lambda code: None), daemon=True).start()
    return router


def retire_router(router: GuardedProcess, old: OldRouter, grace_s: float) -> None:
    """Let the stand-in finish its streams, for as long as the cluster runs."""
    router.process.send_signal(signal.SIGUSR1)
    deadline = time.monotonic() + grace_s
    while is_alive(old.agent) and time.monotonic() < deadline and not router.ended.wait(state.POLL_S):
        pass
    router.stop(grace_s=0)


def stand_in(request: Request, old: OldRouter, folder: Path, lock: int) -> None:
    """Carry out the steps of the module's docstring. The working directory is the old router's."""
    with held_port.open_offer() as offer:
        try:
            _report_ready()
            listener = await_port(old)
            if listener is None:
                return
            with listener:
                router = start_router(request, folder, lock)
                has_successor = await_successor(old, offer, listener)
        finally:
            Path(held_port.OFFER_SOCKET).unlink(missing_ok=True)
    takeover.release_queue(str(folder), router.process.pid)
    if has_successor:
        takeover.end_keep_alive(str(folder), router.process.pid)
    retire_router(router, old, request.grace_s)


def _report_ready() -> None:
    """Answer the command, and write to a file from then on, since the command may end first."""
    with open(LOG_FILE, "ab") as log:
        print(READY, flush=True)
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())


def main() -> None:
    streams.prepare()
    with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as commands:  # a buffer would hide `CANCEL`
        request = Request(**json.loads(commands.readline()))
    # The file's PYTHONPATH could give the stand-in the code of another release.
    os.environ.update({name: value for name, value in request.env.items() if name != "PYTHONPATH"})
    try:
        program.find()
        old = OldRouter(request)
        os.chdir(old.process.cwd())
        folder = Path(f"stand-in-{request.router_pid}")
        lock = state.lock(folder / "lock")
        state.write_whole(folder / REPLICAS_FILE, json.dumps(request.replicas))
    except (UserError, psutil.Error, OSError) as error:
        raise SystemExit(str(error)) from None
    if lock is None:  # that of an interrupted command still waits
        print(READY)
        return
    with lock:
        try:
            stand_in(request, old, folder, lock.fileno())
        finally:
            shutil.rmtree(folder)


if __name__ == "__main__":
    main()

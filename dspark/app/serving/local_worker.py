"""Runs a drafter worker as a child process on this machine, and restarts it when it dies or hangs.

The worker is a separate process even on the verifier's machine, so that its crash costs only speed.

Invariants:

- The worker's address is chosen before it starts, so the verifier can load its model at the same time.
- A restart reuses the address, so the verifier's link finds the new process by itself.
- Any user can take that address while it is free. On a Unix socket, the transport therefore checks the peer's user. On
  TCP, a worker `with_secret` and its verifier prove a random secret to each other.
"""

import os
import secrets
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from dspark import system
from dspark.app.instances import head_start
from dspark.app.serving import pinned_names
from dspark.errors import UserError, WeightsChangedError
from dspark.process.children.child import Child
from dspark.process.children.link import ChildEvent, Message
from dspark.process.children.restart import QUICK_RESTARTS
from dspark.process.children.supervisor import Supervisor
from dspark.process.health import progress
from dspark.process.output import logs
from dspark_proto.transports import Security
from dspark_workers.activity import WorkerActivity

READY_PREFIX = "worker ready "
"""The beginning of the line that a worker prints once it listens. Programs that start a worker wait for it."""
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 5.0
POLL_S = 0.1
ERROR_OUTPUT_LINES = 20
"""The number of the child's last lines that a WorkerStartError quotes."""
QUICKEST_SCHEME = "plain+ipc" if system.IS_LINUX else "plain+tcp"
"""The transport with the lowest latency between two processes of this machine.

ZeroMQ's I/O threads would have to be woken four times a round, on cores that are busy. A forward pass also evicts the
kernel's code from the CPU caches, and a Unix socket runs less of that code than TCP does.
"""


class WorkerStartError(UserError):
    """The worker exited or timed out before it was ready. The message quotes its last output."""


class WorkerSlowError(WorkerStartError):
    """The worker is not ready yet, but its process is alive."""


def free_port() -> int:
    """Return a loopback port that was free a moment ago."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


class ReservedPort:
    """Reserves a loopback port on Linux until `close`. A server with SO_REUSEADDR may still listen on the port."""

    def __init__(self) -> None:
        self._socket = socket.socket()
        system.allow_rebinding(self._socket)
        self._socket.bind(("127.0.0.1", 0))
        self.number: int = self._socket.getsockname()[1]
        if not system.IS_LINUX:  # other systems would refuse the server too
            self.close()

    def close(self) -> None:
        self._socket.close()


def stop_all(workers: Sequence[LocalWorker], *, drains: bool = True) -> None:
    """Stop several workers. All are signalled before any is awaited, so that they drain at the same time."""
    for worker in workers:
        worker.ask_to_stop()
    for worker in workers:
        worker.stop(drains=drains)


class LocalWorkers:
    """Controls a server's started workers as a unit. The verifier stops them while another machine drafts."""

    def __init__(self, workers: Sequence[LocalWorker]) -> None:
        self._workers = list(workers)
        self._stopped_workers: list[LocalWorker] = []
        self.endpoints = [worker.endpoint for worker in workers]

    def security_of(self, endpoint: str) -> Security:
        """Return the security settings of the link to the worker at `endpoint`."""
        return next(worker.security for worker in self._workers if worker.endpoint == endpoint)

    @property
    def is_ready(self) -> bool:
        """Whether all workers have been started, and at least one has become ready since."""
        return not self._stopped_workers and any(worker.was_ready_since_start for worker in self._workers)

    def start(self) -> None:
        """Start the stopped workers again. If a worker fails to spawn, the next call continues with that worker."""
        while self._stopped_workers:
            self._stopped_workers[0].start()
            del self._stopped_workers[0]

    def drop(self, worker: LocalWorker) -> None:
        """Stop a worker for good. Call this before the verifier starts to serve."""
        worker.stop()
        self._workers.remove(worker)
        self.endpoints.remove(worker.endpoint)

    def stop(self) -> int | None:
        """Stop all workers. Return the bytes of memory that this frees, or None if that is unknown."""
        freed_bytes = sum(worker.private_bytes() for worker in self._workers)
        self._stopped_workers = list(self._workers)
        stop_all(self._workers)
        return freed_bytes or None


class LocalWorker:
    """A supervised `dspark worker` process.

    Args:
        arguments: its command-line options, without `--listen`.
        restart: whether to restart it when it dies.
        log: receives each line of its output.
        name: the prefix of those lines.
        scheme: the transport that it listens on.
        environment: variables that it gets in addition to those of this process.
        low_priority: whether to lower its priority, so that it runs mostly while this process waits.
        with_secret: whether it serves only a verifier that has its `security`.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        restart: bool,
        log: Callable[[str], None] = print,
        name: str = "worker",
        scheme: str = "tcp",
        environment: Mapping[str, str] | None = None,
        low_priority: bool = False,
        with_secret: bool = False,
    ) -> None:
        self._arguments = list(arguments)
        self._low_priority = low_priority
        self._environment = environment or {}
        self._log = log
        self._name = name
        self._supervisor = Supervisor(self._spawn, QUICK_RESTARTS if restart else None, self._report)
        self._is_overdue = False
        self.was_ready_since_start = False
        self._port = None if scheme == "plain+ipc" else ReservedPort()
        address = f"127.0.0.1:{self._port.number}" if self._port else f"@dspark-{secrets.token_hex(6)}"
        self.endpoint = f"{scheme}://{address}"
        # Loopback cannot be sniffed, so it needs no encryption. A secret for each worker also prevents relay attacks.
        self.security = Security(
            pinned_psk=secrets.token_hex(32).encode() if with_secret else None, private_network=True
        )
        self._secret_folder = ExitStack()
        self.activity: WorkerActivity | None = None
        """The worker's load in the last second. It is reported only if `environment` has `activity.TO_PARENT`."""

    @property
    def pid(self) -> int:
        return self._child.pid

    @property
    def restarts(self) -> int:
        return self._supervisor.restart_count

    @property
    def _child(self) -> Child:
        assert self._supervisor.child is not None
        return self._supervisor.child

    def private_bytes(self) -> int:
        """Return the memory that the child shares with no other process, or 0 if the system does not tell."""
        import psutil

        with suppress(psutil.Error):
            process = psutil.Process(system.find_interpreter(self.pid))
            with suppress(psutil.AccessDenied):  # as on a Mac
                return int(process.memory_full_info().uss)
            return int(process.memory_info().rss)
        return 0

    def start(self) -> None:
        """Spawn the child without waiting for it to be ready. A stopped worker may be started again."""
        self.was_ready_since_start = False
        self._supervisor.start()

    def wait_ready(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Block until the child listens, or its replacement if it has died. Raise WorkerStartError if none does."""
        deadline_s = time.monotonic() + timeout_s
        while not (self._child.wait_ready(POLL_S) and self._child.is_serving):
            if self._supervisor.has_given_up:
                raise self._explain_failed_start("ended at start")
            if time.monotonic() > deadline_s:
                self._is_overdue = True
                raise WorkerSlowError(str(self._explain_failed_start(f"was not ready after {timeout_s:.0f} s")))
            if self._child.ready_message or self._child.has_ended:  # then the wait above has returned at once
                time.sleep(POLL_S)

    def is_ready(self) -> bool:
        """Return whether the child has listened, without waiting. Raise WorkerStartError once it has ended for good."""
        if not self._supervisor.has_given_up:
            return self._child.ready_message is not None
        if self._supervisor.was_ever_ready or self._child.describe_crash():  # its last output would not explain that
            raise WorkerStartError(f"the drafter worker has ended ({self._child.explain_end()})")
        raise self._explain_failed_start("ended at start")

    def stop(self, *, drains: bool = True) -> None:
        """Terminate the child and wait for it. Kill it after `STOP_TIMEOUT_S`, or at once without `drains`."""
        self.ask_to_stop()
        self._supervisor.stop(STOP_TIMEOUT_S if drains else 0)
        self._secret_folder.close()

    def ask_to_stop(self) -> None:
        """Signal the child to exit and stop restarting it, without waiting. A second call sends no second signal."""
        self._is_overdue = False
        self._supervisor.drain(STOP_TIMEOUT_S)
        if self._port is not None:
            self._port.close()

    def _explain_failed_start(self, problem: str) -> WorkerStartError:
        child = self._child
        if child.has_ended and (crash := child.describe_crash()):
            problem += f" ({crash})"
        if last_lines := list(child.tail)[-ERROR_OUTPUT_LINES:]:
            problem += ":\n" + "\n".join(map(logs.message_of, last_lines))
        error = WorkerStartError(f"the drafter worker {problem}")
        error.needs_torch = child.needs_torch
        return error

    def _spawn(self) -> Child:
        try:
            options = pinned_names.locate_models(self._arguments)
        except WeightsChangedError as error:
            raise OSError(str(error)) from None  # the server continues without this worker
        arguments = ["--listen", self.endpoint, "--parent-pid", str(os.getpid()), *self._hand_over_secret(), *options]
        environment = {**progress.make_child_environment(), **self._environment}
        if child := head_start.take_worker(environment):
            child.on_output = self._relay_line
            child.on_message = self._receive
            child.on_end = self._note_end
            head_start.send_arguments(child, arguments)
        else:
            child = Child(
                head_start.worker_command(*arguments),
                on_output=self._relay_line,
                on_message=self._receive,
                on_end=self._note_end,
                stderr=subprocess.STDOUT,
                env=environment,
            )
        if self._low_priority:
            system.lower_priority(child.pid)
        return child

    def _hand_over_secret(self) -> list[str]:
        """Write the secret into a private file, which lasts until the child is ready, and return the options for it."""
        self._secret_folder.close()
        if self.security.pinned_psk is None:
            return []
        secret_file = Path(self._secret_folder.enter_context(tempfile.TemporaryDirectory(prefix="dspark-")), "secret")
        with open(secret_file, "xb", opener=system.open_private) as file:
            file.write(self.security.pinned_psk)
        return ["--secret-file", str(secret_file), "--private-network"]

    def _relay_line(self, line: str) -> None:
        self._log(logs.relayed(self._name, line))

    def _receive(self, message: Message) -> None:
        if message["event"] == ChildEvent.READY:
            self._secret_folder.close()
            self.was_ready_since_start = True
        elif message["event"] == ChildEvent.ACTIVITY:
            self.activity = WorkerActivity(*message["values"])

    def _note_end(self) -> None:
        self.activity = None
        if self._is_overdue and not self._supervisor.will_restart:  # `wait_ready` has timed out, so cannot report it
            self._report(f"has ended ({self._child.explain_end()}), and is not started again")

    def _report(self, problem: str) -> None:
        self._log(f"[{self._name}] {problem}")

"""Runs a drafter worker as a child process on this machine, and restarts it when it dies.

One thread relays the child's output to the log, and watches for its line `worker ready <endpoint>`. Another thread
waits for the child to exit, and restarts it with exponential backoff.

Invariants:

- The worker's address is chosen before it starts, so the verifier can load its model at the same time.
- A restart reuses the address, so the verifier's link finds the new process by itself.
- A worker that has never been ready is not restarted, because the next one would fail in the same way.
- Once a stop has been requested, no child is spawned until the next `start`.
"""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from dspark import system
from dspark.errors import UserError
from dspark.process import logs
from dspark_workers.activity import Activity

READY_PREFIX = "worker ready "
SPEED_PREFIX = "worker speed "
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 5.0
RESTART_FIRST_S = 0.5
RESTART_MAX_S = 10.0
STABLE_AFTER_S = 30.0
"""The uptime after which the restart backoff begins again at `RESTART_FIRST_S`."""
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
    """A loopback port that Linux hands to nobody else until `close`; a server with SO_REUSEADDR may listen on it."""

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
    """The server's local workers, as the `LocalDrafter` that the verifier stops while another machine drafts.

    The workers must already have been started.
    """

    def __init__(self, workers: Sequence[LocalWorker]) -> None:
        self._workers = list(workers)
        self._stopped: list[LocalWorker] = []
        self.endpoints = [worker.endpoint for worker in workers]

    @property
    def is_ready(self) -> bool:
        """Whether all workers have been started, and at least one has become ready since."""
        return not self._stopped and any(worker.was_ready_since_start for worker in self._workers)

    def start(self) -> None:
        """Start the stopped workers again. If one fails to spawn, the next call continues with that one."""
        while self._stopped:
            self._stopped[0].start()
            del self._stopped[0]

    def drop(self, worker: LocalWorker) -> None:
        """Stop a worker for good. Call this before the verifier starts to serve."""
        worker.stop()
        self._workers.remove(worker)
        self.endpoints.remove(worker.endpoint)

    def stop(self) -> int | None:
        """Stop all workers. Return the bytes of memory that this frees, or None if that is unknown."""
        freed_bytes = sum(worker.private_bytes() for worker in self._workers)
        self._stopped = list(self._workers)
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
    ) -> None:
        self._arguments = list(arguments)
        self._low_priority = low_priority
        self._popen_options: dict[str, Any] = {"env": {**os.environ, **environment}} if environment else {}
        self._restart = restart
        self._say = log
        self._name = name
        self._process: subprocess.Popen[str] | None = None
        self._reader: threading.Thread | None = None
        self._spawn_lock = threading.Lock()
        self._stopping = threading.Event()
        self._ready = threading.Event()
        self._was_ever_ready = False
        self._is_overdue = False
        self.was_ready_since_start = False
        self._last_lines: list[str] = []
        self._port = None if scheme == "plain+ipc" else ReservedPort()
        address = f"127.0.0.1:{self._port.number}" if self._port else f"@dspark-{secrets.token_hex(6)}"
        self.endpoint = f"{scheme}://{address}"
        self.restarts = 0
        self.activity: Activity | None = None
        """The worker's report on its last second. It sends one only if `environment` sets `TO_PARENT`."""
        self.speed_json: str | None = None
        """The `DraftSpeed` that a worker with `--report-speed` prints before it is ready."""

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def private_bytes(self) -> int:
        """Return the memory that the child shares with no other process, or 0 if the system does not tell."""
        import psutil

        with suppress(psutil.Error):
            process = psutil.Process(self.pid)
            with suppress(psutil.AccessDenied):  # as on a Mac
                return int(process.memory_full_info().uss)
            return int(process.memory_info().rss)
        return 0

    def start(self) -> None:
        """Spawn the child without waiting for it to be ready. A stopped worker may be started again."""
        self._stopping = threading.Event()  # a new event, so that an earlier supervisor thread stays stopped
        self.was_ready_since_start = False
        self._spawn()
        threading.Thread(target=self._supervise, args=(self._stopping,), name="worker-supervisor", daemon=True).start()

    def wait_ready(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Block until the child listens, or its replacement if it has died. Raise WorkerStartError if none does."""
        deadline = time.monotonic() + timeout_s
        while not self._ready.wait(0.1):
            if self._final_exit_code() is not None:
                raise self._start_error("ended at start")
            if time.monotonic() > deadline:
                self._is_overdue = True
                raise WorkerSlowError(str(self._start_error(f"was not ready after {timeout_s:.0f} s")))

    def is_ready(self) -> bool:
        """Return whether the child listens, without waiting. Raise WorkerStartError once it has exited for good."""
        exit_code = self._final_exit_code()
        if exit_code is None:
            return self._ready.is_set()
        killed_by_signal = exit_code < 0
        if self._was_ever_ready or killed_by_signal:  # its last output would not explain the exit
            raise WorkerStartError(f"the drafter worker has ended with code {exit_code}")
        raise self._start_error("ended at start")

    def is_loading(self) -> bool:
        """Return whether the child is running, but has not been ready since `start`."""
        return not self.was_ready_since_start and self._final_exit_code() is None

    def _final_exit_code(self) -> int | None:
        """Return the child's exit code if it has exited and will not be restarted, and otherwise None."""
        exit_code = None if self._process is None else self._process.poll()
        return None if self._should_restart() else exit_code

    def _should_restart(self) -> bool:
        return self._restart and self._was_ever_ready

    def _start_error(self, problem: str) -> WorkerStartError:
        if self._reader is not None:
            self._reader.join(0.5)  # the last lines say why
        if crash := system.describe_crash(self._final_exit_code() or 0):
            problem += f" ({crash})"
        if self._last_lines:
            problem += ":\n" + "\n".join(self._last_lines)
        return WorkerStartError(f"the drafter worker {problem}")

    def stop(self, *, drains: bool = True) -> None:
        """Terminate the child and wait for it. Kill it after `STOP_TIMEOUT_S`, or at once without `drains`."""
        self.ask_to_stop()
        process = self._process
        if process is None or process.poll() is not None:
            return
        try:
            process.wait(STOP_TIMEOUT_S if drains else 0)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def ask_to_stop(self) -> None:
        """Signal the child to exit and stop restarting it, without waiting. A second call sends no second signal."""
        with self._spawn_lock:
            already_asked = self._stopping.is_set()
            self._stopping.set()
        if self._port is not None:
            self._port.close()
        if not already_asked and self._process is not None and self._process.poll() is None:
            self._process.terminate()

    def _spawn(self) -> None:
        self._ready.clear()
        command = [sys.executable, "-P", "-m", "dspark.cli", "worker", "--listen", self.endpoint]
        command += ["--parent-pid", str(os.getpid()), *self._arguments]
        self._process = system.Child(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            **self._popen_options,
        )
        if self._low_priority:
            system.lower_priority(self._process.pid)
        self._reader = threading.Thread(
            target=self._relay_output, args=(self._process,), name="worker-output", daemon=True
        )
        self._reader.start()

    def _relay_output(self, process: subprocess.Popen[str]) -> None:
        """Log the child's output until it ends, and pick out its ready line and its reports."""
        assert process.stdout is not None
        for raw in process.stdout:
            line = raw.rstrip()
            if activity := Activity.read(line):
                self.activity = activity
                continue
            if line.startswith(SPEED_PREFIX):
                self.speed_json = line.removeprefix(SPEED_PREFIX)
                continue
            message = logs.message_of(line)
            if message.startswith(READY_PREFIX):
                self._was_ever_ready = True
                self.was_ready_since_start = True
                self._ready.set()
            self._last_lines = [*self._last_lines, message][-ERROR_OUTPUT_LINES:]
            self._log(logs.relayed(self._name, line))
        self.activity = None

    def _log(self, line: str) -> None:
        """Log a line, and ignore a closed log: if the relaying thread died, the child would block on its full pipe."""
        with suppress(OSError):
            self._say(line)

    def _supervise(self, stopping: threading.Event) -> None:
        """Restart the child whenever it exits, with exponential backoff, until `stopping` is set."""
        backoff_s = RESTART_FIRST_S
        while not stopping.is_set():
            process = self._process
            assert process is not None
            started = time.monotonic()
            exit_code = process.wait()
            if stopping.is_set():
                return
            if not self._should_restart():
                if self._is_overdue:  # nobody waits for it any more, so nobody else would report this
                    self._log(f"[{self._name}] ended with code {exit_code}, and is not started again")
                return
            was_stable = time.monotonic() - started > STABLE_AFTER_S
            backoff_s = RESTART_FIRST_S if was_stable else min(RESTART_MAX_S, backoff_s * 2)
            self._log(f"[{self._name}] ended with code {exit_code}; starting it again in {backoff_s:.1f} s")
            if stopping.wait(backoff_s):
                return
            with self._spawn_lock:
                if stopping.is_set():
                    return
                self._spawn()
                self.restarts += 1

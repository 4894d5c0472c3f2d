"""Run a drafter worker as a child process on this machine, and bring it back when it dies.

The child prints one line, `worker ready <endpoint>`, when it listens. Its address is chosen here, before it starts,
so that the verifier can load at the same time, and restarts reuse it, so that the verifier's link finds the new process
by itself.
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

from dspark import system
from dspark.errors import UserError
from dspark.process import logs
from dspark_workers.activity import Activity

READY_PREFIX = "worker ready "
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 5.0
RESTART_FIRST_S = 0.5
RESTART_MAX_S = 10.0
QUICKEST_SCHEME = "plain+ipc" if system.IS_LINUX else "plain+tcp"
"""ZeroMQ's own threads would have to be woken four times a round, on cores that are busy. And after a pass the kernel's
code has left the caches too, of which a Unix socket needs less than TCP."""


class WorkerStartError(UserError):
    """The worker ended, or said nothing, before it was ready; the text holds its last output."""


def free_port() -> int:
    """A loopback port that was free a moment ago."""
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


def stop_all(workers: Sequence[LocalWorker]) -> None:
    """Ask all to end, then wait for each: they drain at the same time."""
    for worker in workers:
        worker.ask_to_stop()
    for worker in workers:
        worker.stop()


class OwnWorkers:
    """Workers that have been started, as the verifier's `OwnDrafter`."""

    def __init__(self, workers: Sequence[LocalWorker]) -> None:
        self._workers = workers
        self._ended: list[LocalWorker] = []
        self.endpoints = [worker.endpoint for worker in workers]

    @property
    def is_ready(self) -> bool:
        return not self._ended and any(worker.has_listened for worker in self._workers)

    def start(self) -> None:
        while self._ended:  # if one fails, the next call goes on with that one
            self._ended[0].start()
            del self._ended[0]

    def stop(self) -> int | None:
        freed = sum(worker.private_bytes() for worker in self._workers)
        self._ended = list(self._workers)
        stop_all(self._workers)
        return freed or None


class LocalWorker:
    """A supervised `dspark worker`. `arguments` are its command-line options without `--listen`; `name` begins the
    lines that it logs. `activity` is what it did in the last second, if its `environment` has TO_PARENT.
    gives_way: it runs mostly while this process waits.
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
        gives_way: bool = False,
    ) -> None:
        self._arguments = list(arguments)
        self._gives_way = gives_way
        self._environment = {"env": {**os.environ, **environment}} if environment else {}
        self._restart = restart
        self._say = log
        self._name = name
        self._process: subprocess.Popen[str] | None = None
        self._reader: threading.Thread | None = None
        self._spawning = threading.Lock()
        self._stopping = threading.Event()
        self._ready = threading.Event()
        self._was_ready = self.has_listened = False
        self._tail: list[str] = []
        self._port = None if scheme == "plain+ipc" else ReservedPort()
        place = f"127.0.0.1:{self._port.number}" if self._port else f"@dspark-{secrets.token_hex(6)}"
        self.endpoint = f"{scheme}://{place}"
        self.restarts = 0
        self.activity: Activity | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def private_bytes(self) -> int:
        """The memory that the child shares with no other process; 0 where the system does not tell."""
        import psutil

        with suppress(psutil.Error):
            process = psutil.Process(self.pid)
            with suppress(psutil.AccessDenied):  # as on a Mac
                return int(process.memory_full_info().uss)
            return int(process.memory_info().rss)
        return 0

    def start(self) -> None:
        """Spawn the child, also after `stop`; returns at once (see `wait_ready`)."""
        self._stopping = threading.Event()
        self.has_listened = False
        self._spawn()
        threading.Thread(target=self._watch, args=(self._stopping,), name="worker-supervisor", daemon=True).start()

    def wait_ready(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Block until the child (the restarted one, after a death) listens. Raises WorkerStartError."""
        until = time.monotonic() + timeout_s
        while not self._ready.wait(0.1):
            process = self._process
            if process is not None and process.poll() is not None and not self._restarts():
                raise self._start_error("ended at start")
            if time.monotonic() > until:
                raise self._start_error(f"was not ready after {timeout_s:.0f} s")

    def is_ready(self) -> bool:
        """Without waiting. Raises WorkerStartError once the child has ended for good."""
        if self._process is not None and (code := self._process.poll()) is not None and not self._restarts():
            if self._was_ready or code < 0:  # then its last line is no reason
                raise WorkerStartError(f"the drafter worker has ended with code {code}")
            raise self._start_error("ended at start")
        return self._ready.is_set()

    def _restarts(self) -> bool:
        """A child that has never been ready is not started again: what ended it would end the next one too."""
        return self._restart and self._was_ready

    def _start_error(self, what: str) -> WorkerStartError:
        if self._reader is not None:
            self._reader.join(0.5)  # the last lines say why
        return WorkerStartError(f"the drafter worker {what}:\n" + "\n".join(self._tail[-20:]))

    def stop(self) -> None:
        """Ask the child to end, by its own process id; kill it when it does not."""
        self.ask_to_stop()
        process = self._process
        if process is None or process.poll() is not None:
            return
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def ask_to_stop(self) -> None:
        """Tell the child to end, once, and start it no more; returns at once."""
        with self._spawning:
            asked = self._stopping.is_set()
            self._stopping.set()
        if self._port is not None:
            self._port.close()
        if not asked and self._process is not None and self._process.poll() is None:
            self._process.terminate()

    def _spawn(self) -> None:
        self._ready.clear()
        command = [sys.executable, "-P", "-m", "dspark.cli", "worker", "--listen", self.endpoint]
        command += ["--parent-pid", str(os.getpid()), *self._arguments]
        self._process = system.Child(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", **self._environment
        )
        if self._gives_way:
            system.lower_priority(self._process.pid)
        self._reader = threading.Thread(target=self._read, args=(self._process,), name="worker-output", daemon=True)
        self._reader.start()

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for raw in process.stdout:
            line = raw.rstrip()
            if activity := Activity.read(line):
                self.activity = activity
                continue
            if logs.message_of(line).startswith(READY_PREFIX):
                self._was_ready = self.has_listened = True
                self._ready.set()
            self._tail = [*self._tail[-40:], logs.message_of(line)]
            self._log(logs.relayed(self._name, line))
        self.activity = None

    def _log(self, line: str) -> None:
        """A log that nobody reads any more must not end its thread: the child would block on its full pipe."""
        with suppress(OSError):
            self._say(line)

    def _watch(self, stopping: threading.Event) -> None:
        """Restart the child with a growing pause while it keeps dying."""
        pause = RESTART_FIRST_S
        while not stopping.is_set():
            process = self._process
            assert process is not None
            started = time.monotonic()
            code = process.wait()
            if stopping.is_set() or not self._restarts():
                return
            pause = RESTART_FIRST_S if time.monotonic() - started > 30 else min(RESTART_MAX_S, pause * 2)
            self._log(f"[{self._name}] ended with code {code}; starting it again in {pause:.1f} s")
            if stopping.wait(pause):
                return
            with self._spawning:
                if stopping.is_set():
                    return
                self._spawn()
                self.restarts += 1

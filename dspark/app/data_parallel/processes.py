"""The supervisor's child processes: the replicas and the router.

Invariants:

- Each ends by itself when the supervisor is killed.
- One that has never been ready is not restarted, because the next would fail in the same way.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from dspark import system
from dspark.app import console
from dspark.app.data_parallel.shares import Share, gpu_variable
from dspark.app.instances import children, head_start
from dspark.app.router import control, program
from dspark.app.serving.local_worker import RESTART_FIRST_S, RESTART_MAX_S, STABLE_AFTER_S
from dspark.process import handover, logs
from dspark_proto.transports.settings_files import SettingsFile

logger = logging.getLogger(__name__)

_PIPED_OUTPUT: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
_RUN_UNTIL_END_OF_INPUT = 'exec 3<&0; (read line <&3; kill -s KILL 0) >/dev/null 2>&1 & exec "$@"'
"""A script that becomes its arguments, and kills their process group when the pipe on standard input closes.

HAProxy cannot watch its parent, and only Linux has a signal for a parent's death.
"""


class Supervised(ABC):
    """A child whose output is shown under its name, and which is restarted with exponential backoff."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.process: system.Child | None = None
        self._was_ever_ready = False
        self._readers: list[threading.Thread] = []
        self._start_time_s = 0.0
        """When the process was started, or when the next one will be."""
        self._backoff_s = RESTART_FIRST_S

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def keep_running(self) -> None:
        """Start the process if that is due. Raises SystemExit if it has ended before it was ever ready."""
        if self.process is None:
            if time.monotonic() >= self._start_time_s:
                self._start()
        elif not self.is_running:
            ended = self.process
            self.close()
            if not self._was_ever_ready:
                children.exit_like(ended)
            self._schedule_restart(system.describe_crash(ended.returncode) or f"exit status {ended.returncode}")

    def send_signal(self, number: int) -> None:
        if self.process is not None:
            self.process.send_signal(number)

    def close(self) -> None:
        """Kill the process if it still runs, and show its last lines."""
        if self.process is None:
            return
        self.process.kill()
        self.process.wait()
        if self.process.stdin:
            self.process.stdin.close()
        for reader in self._readers:
            reader.join(logs.FLUSH_S)
        self.process = None

    @abstractmethod
    def _spawn(self) -> system.Child:
        """Start a process with `_PIPED_OUTPUT`."""

    def _on_output(self, line: str) -> None:
        console.say(logs.relayed(self.name, line))

    def _on_log(self, line: str) -> None:
        console.note(logs.relayed(self.name, line))

    def _start(self) -> None:
        self._start_time_s = time.monotonic()
        try:
            self.process = self._spawn()
        except OSError as error:  # such as the lack of memory that has just killed it
            if not self._was_ever_ready:
                raise SystemExit(f"dspark: {self.name} cannot be started: {error}") from None
            self._schedule_restart(str(error))
            return
        outputs = [(self.process.stdout, self._on_output), (self.process.stderr, self._on_log)]
        self._readers = [threading.Thread(target=_read_lines, args=output, daemon=True) for output in outputs]
        for reader in self._readers:
            reader.start()

    def _schedule_restart(self, cause: str) -> None:
        if time.monotonic() - self._start_time_s > STABLE_AFTER_S:
            self._backoff_s = RESTART_FIRST_S
        logger.error("%s has ended (%s); starting it again in %g s", self.name, cause, self._backoff_s)
        self._start_time_s = time.monotonic() + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, RESTART_MAX_S)


class Replica(Supervised):
    """A `dspark serve` with these `arguments`, which inherits the settings `files` at every start."""

    def __init__(self, number: int, share: Share, arguments: Sequence[str], files: Mapping[str, SettingsFile]) -> None:
        super().__init__(f"replica {number}")
        self._share = share
        self._arguments = arguments
        self._files = files
        self.url: str | None = None
        """Its URL, or None while it is down or loading."""
        self.model_name = ""

    def close(self) -> None:
        super().close()
        self.url = None

    def _spawn(self) -> system.Child:
        environment = os.environ | {"PYTHONIOENCODING": "utf-8"}
        if self._share.gpus:
            environment[gpu_variable()] = ",".join(self._share.gpus)
        command = [*head_start.SERVE_COMMAND, *self._arguments]
        with _pinned(self._share.cpus):
            return handover.start_child(command, self._files, env=environment, **_PIPED_OUTPUT)

    def _on_output(self, line: str) -> None:
        """Read the `endpoints.ready_lines` instead of showing them, so that users and programs see only one URL."""
        label, _, value = logs.message_of(line).partition(": ")
        if label == "ready":
            self._was_ever_ready = True
            self.url = value.split()[0]
            logger.info("%s is ready", self.name)
        elif label == "  the model":
            self.model_name = value.strip()
        elif not (self.url and label.startswith("  ")):
            super()._on_output(line)


class Router(Supervised):
    """HAProxy on `ip` and `port`, with its files in `folder`. A replica's seat is its number."""

    def __init__(self, folder: Path, ip: str, port: int, replicas: Sequence[Replica]) -> None:
        super().__init__("router")
        self._folder = str(folder)
        self._ip = ip
        self._port = port
        self._replicas = replicas
        self._confirmed_seats: dict[int, str] | None = None

    def update_seats(self) -> bool:
        """Tell the router of any change among the ready replicas, and return whether it has begun to use them all."""
        wanted = self._wanted_seats()
        if wanted != self._confirmed_seats:
            self._confirmed_seats = None
            with suppress(OSError):  # it is starting or has died
                seats = control.set_replicas(self._folder, wanted.items())
                self._was_ever_ready = True
                if all(seat["is_up"] for seat in seats):
                    self._confirmed_seats = wanted
        return wanted == self._confirmed_seats

    def _wanted_seats(self) -> dict[int, str]:
        return {seat: replica.url for seat, replica in enumerate(self._replicas) if replica.url}

    def _spawn(self) -> system.Child:
        self._confirmed_seats = None
        arguments = program.arguments(self._folder, self._ip, self._port, self._wanted_seats())
        command = ["/bin/sh", "-c", _RUN_UNTIL_END_OF_INPUT, "sh", sys.executable, "-P", "-m", *arguments]
        return system.Child(command, stdin=subprocess.PIPE, **_PIPED_OUTPUT)

    def _on_log(self, line: str) -> None:
        if line.startswith(("[NOTICE]", "[WARNING]")) and " is DOWN" not in line:  # even a normal stop is a warning
            logger.debug("router: %s", line)
        else:
            super()._on_log(line)


def _read_lines(pipe: IO[bytes], on_line: Callable[[str], None]) -> None:
    with pipe:
        for line in pipe:
            with suppress(OSError):  # if a closed log ended this thread, the child could write no more
                on_line(line.decode(errors="replace").rstrip())


@contextmanager
def _pinned(cpus: Sequence[int]) -> Iterator[None]:
    """Pin this thread to any `cpus` for the block, so that a child inherits them before it starts threads."""
    if sys.platform == "linux" and cpus:
        allowed_cpus = os.sched_getaffinity(0)
        try:
            os.sched_setaffinity(0, cpus)
        except OSError as error:  # a sandbox may forbid it, or the container may have been given other CPUs since
            logger.warning("a replica cannot be pinned to its cores: %s", error.strerror)
        try:
            yield
        finally:
            with suppress(OSError):
                os.sched_setaffinity(0, allowed_cpus)
    else:
        yield

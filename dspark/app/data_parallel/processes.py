"""The supervisor's child processes: the replicas and the router.

Invariant: each ends by itself when the supervisor is killed.
"""

import logging
import os
import secrets
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from dspark.app import console
from dspark.app.data_parallel.seating import Seating
from dspark.app.data_parallel.shares import Share, gpu_variable
from dspark.app.instances import children, head_start
from dspark.app.router import control, program, takeover
from dspark.app.serving.common_kv import Advice
from dspark.process import child_processes, handover, logs
from dspark.process.children.child import Child
from dspark.process.children.link import Event, Message
from dspark.process.children.restart import QUICK_RESTARTS
from dspark.process.children.supervisor import Supervisor
from dspark_proto.transports.settings_files import SettingsFile
from dspark_spark.requests import router_protocol

logger = logging.getLogger(__name__)

_RELAY_VARIABLES = {router_protocol.SECRET_VARIABLE: secrets.token_hex(32)}
"""One secret for all children that this server will ever start."""
_RUN_UNTIL_END_OF_INPUT = 'trap "" TERM; exec 3<&0; (read line <&3; kill -s KILL 0) >/dev/null 2>&1 & exec "$@"'
"""A script that becomes its arguments, and kills their process group when the pipe on standard input closes.

HAProxy cannot watch its parent, and only Linux has a signal for a parent's death. It is made to ignore SIGTERM, which
systemd sends to all processes of a unit, and on which it would cut its streams.
"""


class Member(ABC):
    """A supervised child of a server with replicas, whose output is shown under its `name`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.supervisor = Supervisor(self._spawn, QUICK_RESTARTS, self._report)

    def start(self) -> None:
        """Start the first process, or raise SystemExit."""
        try:
            self.supervisor.start()
        except OSError as error:
            raise SystemExit(f"dspark: {self.name} cannot be started: {error}") from None

    def exit_if_failed(self) -> None:
        """Raise SystemExit if the process has ended before it was ever ready."""
        if self.supervisor.child and self.supervisor.has_given_up:
            children.exit_like(self.supervisor.child)

    @abstractmethod
    def _spawn(self) -> Child:
        """Start a process."""

    def _report(self, problem: str) -> None:
        logger.error("%s %s", self.name, problem)

    def _relay_output(self, line: str) -> None:
        console.say(logs.relayed(self.name, line))

    def _relay_log(self, line: str) -> None:
        console.note(logs.relayed(self.name, line))


class Replica(Member):
    """A `dspark serve` with these `arguments`. At every start, it gets the settings `files` and its `advice`."""

    def __init__(
        self,
        number: int,
        share: Share,
        arguments: Sequence[str],
        files: Mapping[str, SettingsFile],
        load_deadline_s: float,
    ) -> None:
        super().__init__(f"replica {number}")
        self._share = share
        self._arguments = arguments
        self._files = files
        self._load_deadline_s = load_deadline_s
        self.model_name = ""
        self.advice = Advice()

    @property
    def url(self) -> str | None:
        """Its URL, or None while it takes no requests."""
        child = self.supervisor.child
        return child.ready_message["url"] if child and child.ready_message and child.is_serving else None

    def _spawn(self) -> Child:
        environment = os.environ | _RELAY_VARIABLES | self.advice.as_variables() | {"PYTHONIOENCODING": "utf-8"}
        if self._share.gpus:
            environment[gpu_variable()] = ",".join(self._share.gpus)
        with _pinned(self._share.cpus):
            return handover.start_child(
                [*head_start.SERVE_COMMAND, *self._arguments],
                self._files,
                env=environment,
                stdin=subprocess.PIPE,
                on_output=self._relay_output,
                on_log=self._relay_log,
                on_message=self._receive,
                load_deadline_s=self._load_deadline_s,
            )

    def _receive(self, message: Message) -> None:
        if message["event"] == Event.READY:
            self.model_name = message["model"]
            logger.info("%s is ready", self.name)


class Router(Member):
    """HAProxy on `ip` and `port`, with its files in `folder`. A replica's seat is its number."""

    def __init__(self, folder: Path, ip: str, port: int, replicas: Sequence[Replica]) -> None:
        super().__init__("router")
        self._folder = str(folder)
        self._ip = ip
        self._port = port
        self._replicas = replicas
        self._seating = Seating()

    def update_seats(self) -> bool:
        """Tell the router of the ready replicas, and return whether it uses them all. Its answer is its heartbeat."""
        child = self.supervisor.child
        assert child is not None
        self._seating.update(self._ready_urls())
        try:
            seats = control.set_replicas(self._folder, self._seating.seats.items())
        except FileNotFoundError:  # it is starting, or a cleaner of temporary files has removed its socket
            if child.ready_message:
                child.note_answer()  # nothing shows a freeze then, and it still serves
            return False
        except OSError:  # it is starting, or has died or hung
            return False
        child.note_answer()
        return self._seating.is_settled and all(seat["is_up"] for seat in seats)

    def drain(self) -> Child | None:
        """Make a running HAProxy give its queue to the replicas, close its port and finish its streams. Return it."""
        child = self.supervisor.stop_restarting()
        if child is None or child.has_ended:
            return None
        child.expects_heartbeats = False  # it closes its control socket too
        takeover.release_queue(self._folder, child.process.pid)
        child.process.send_signal(signal.SIGUSR1)
        return child

    def start(self) -> None:
        self._seating.update(self._ready_urls())  # so that its first client finds replicas
        super().start()

    def _ready_urls(self) -> dict[tuple[int, int], str]:
        """Return the URL of each ready replica, by its number and its process id."""
        return {
            (number, child.process.pid): url
            for number, replica in enumerate(self._replicas)
            if (url := replica.url) and (child := replica.supervisor.child)
        }

    def _spawn(self) -> Child:
        Path(self._folder).mkdir(0o700, parents=True, exist_ok=True)
        arguments = program.arguments(self._folder, self._ip, self._port, self._seating.seats)
        command = ["/bin/sh", "-c", _RUN_UNTIL_END_OF_INPUT, "sh", *child_processes.module_command(*arguments)]
        child = Child(
            command,
            env=os.environ | _RELAY_VARIABLES,
            stdin=subprocess.PIPE,
            on_output=self._relay_output,
            on_log=self._relay_log,
            has_link=False,
        )
        child.expects_heartbeats = True
        return child

    def _relay_log(self, line: str) -> None:
        is_loss = " is DOWN" in line and " slots/" not in line  # each replica is a server in two backends
        if line.startswith(("[NOTICE]", "[WARNING]")) and not is_loss:  # even a normal stop is a warning
            logger.debug("router: %s", line)
        else:
            super()._relay_log(line)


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

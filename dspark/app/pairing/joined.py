"""The main loop of `dspark join`, which stays connected to the host and runs the task that the host sends.

The *link* is this machine's encrypted connection to the host. A *task* is what the host asks a guest to run: model
files and worker options. It usually makes this machine a draft worker. With `--compute`, the machine may also compute a
*part* of the target, as a rank or a pipeline stage.

The link runs in a separate thread and passes events to the main thread through a queue. The main thread alternates
between handling these events and advancing the task. Only a different task replaces the running task, so the worker
stays loaded while the link is down or the host restarts.
"""

import math
import queue
import socket
import time
from collections.abc import Generator, Mapping
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from dspark import __version__
from dspark.app.console import say
from dspark.app.pairing.fetching import POLL_INTERVAL_S
from dspark.app.pairing.network import permissions
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest import Connected, Disconnected, Event, HostChoice, Moving, PairingGuest
from dspark.app.pairing.network.link import Service
from dspark.app.pairing.network.store import PairingStore
from dspark.app.pairing.task_cache import PROTECT_PART_S, TaskCache
from dspark.app.pairing.task_runner import DraftTaskRunner
from dspark.errors import UserError
from dspark.process.children.signals import exit_on_signals
from dspark.process.output import live_line
from dspark.startup.settings import ModelOptions
from dspark_proto.join.messages import COMPUTE, DRAFTS, Open, Status, Unused
from dspark_proto.join.session import RefusedTask
from dspark_proto.join.task import Task

if TYPE_CHECKING:
    from dspark.app.pairing.compute.service import ComputeService

PROGRESS_INTERVAL_S = 0.5
"""The minimum time between two reports of a download's progress to the host."""


def run(
    store: PairingStore,
    host: HostChoice,
    address: HostAddress | None,
    options: ModelOptions,
    cache_gib: float,
    extra_services: Mapping[str, Service],
    *,
    compute: bool = False,
    memory_gib: float = math.inf,
) -> None:
    """Join `host` and work for it until a signal arrives.

    `address` is the host's address if the user gave it. `extra_services` are offered in addition to drafting. With
    `compute`, this machine also offers to be a rank, with at most `memory_gib`. Raises UserError if the pairing fails
    or is revoked.
    """
    cache = TaskCache(cache_gib, protects_parts=compute)
    with (
        exit_on_signals(),
        closing(JoinClient(store, options, cache, extra_services, compute=compute, memory_gib=memory_gib)) as client,
    ):
        client.guest.start(host, address)
        with live_line.show(client.format_activity):
            try:
                while True:
                    client.step()
            except KeyboardInterrupt, SystemExit:
                client.leave()  # a second Ctrl-C interrupts this
                raise


class JoinClient:
    """The state of `dspark join`: its link to the host, and the runner of the current task."""

    def __init__(
        self,
        store: PairingStore,
        options: ModelOptions,
        cache: TaskCache,
        extra_services: Mapping[str, Service] | None = None,
        *,
        compute: bool = False,
        memory_gib: float = math.inf,
    ) -> None:
        self.status = Status()
        """The status that was last reported to the host."""
        self._reported_at_s = 0.0
        self._options = options
        self._cache = cache
        self._host: Connected | None = None
        self._events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self._runner: DraftTaskRunner | None = None
        self._runner_steps: Generator[Status] | None = None
        services = {DRAFTS: self._connect_to_worker, **(extra_services or {})}
        self._compute: ComputeService | None = None
        self._shares_cores = False
        """Whether the worker was last started beside a rank, with which it shares the cores."""
        self._departure_line = ""
        """The terminal's status line while the host copies this machine's KV cache."""
        self._is_connected = False
        self._part_wanted_at_s = -math.inf
        """When the host last may have wanted this machine to compute. Its cached part is protected for a while."""
        if compute:
            from dspark.app.pairing.compute import service

            self._compute = service.ComputeService(options, cache, self._open_stream, lambda: self._host, memory_gib)
            services[COMPUTE] = self._compute.connect
        self.guest = PairingGuest(store, services, self._events.put)

    def step(self) -> None:
        """Handle the link's events, then advance the task. Raises UserError if the link has failed permanently.

        Every wait is short, because on Windows a signal does not interrupt a wait.
        """
        with suppress(queue.Empty):
            while True:
                is_idle = self._runner_steps is None
                self._handle_event(self._events.get(timeout=POLL_INTERVAL_S if is_idle else 0))
        self._restart_task_on_rank_change()
        self._protect_part_while_wanted()
        self.guest.set_computing(self._compute is not None and self._compute.is_computing)
        if self._runner_steps is not None:
            self._report_status(next(self._runner_steps))

    def format_activity(self) -> str:
        """Return the terminal's status line. Any thread may call this.

        The line is empty while no worker runs, which leaves the screen to the download's progress bar.
        """
        if self._departure_line:
            return self._departure_line
        runner = self._runner
        activity = runner.activity if runner else None
        return activity.line(self._host.name) if activity and self._host else ""

    def leave(self) -> None:
        """Let the host copy the KV cache of the layers that this machine computes, and wait for that."""
        if self._compute is None or self._host is None:
            return
        name = self._host.name
        for remaining_s in self._compute.leave():
            if not self._departure_line:
                say(f"handing the cached chats over to {name}: press Ctrl-C to leave at once")
            self._departure_line = f"handing over to {name}, for {remaining_s:.0f} s more at most"
            if not remaining_s:
                say(f"{name} has not taken them in time, and will compute them again")

    def close(self) -> None:
        """Stop the worker before closing the link, so that the worker can still notify its verifier."""
        with closing(self.guest):
            if self._compute is not None:
                self._compute.close()
            self._stop_task()

    def _open_stream(self, service: str, digest: bytes, offset: int) -> socket.socket:
        return self.guest.open(service, digest, offset)

    def _connect_to_worker(self, request: Open) -> socket.socket:
        """Serve the host's request for a stream of drafts. This runs in the link's thread."""
        runner = self._runner
        if runner is None:
            raise OSError("there is no task")
        return runner.connect_to_worker()

    def _report_status(self, status: Status) -> None:
        if status == self.status:
            return
        is_download_progress = status.task == self.status.task and status.phase == self.status.phase == "fetching"
        if is_download_progress and time.monotonic() - self._reported_at_s <= PROGRESS_INTERVAL_S:
            return
        self.status = status
        self._reported_at_s = time.monotonic()
        self.guest.set_status(status)

    def _handle_event(self, event: Event) -> None:
        match event:
            case UserError():
                raise event
            case Connected():
                self._host = event
                self._is_connected = True
                self._part_wanted_at_s = time.monotonic()
                _report_connection(event)
            case Disconnected():
                self._is_connected = False
                say(f"waiting for {event.name}: {event.reason}")
            case Moving() if self._compute is not None:
                say(f"handing the cached chats over to {event.name}, to move to a better route")
                self._compute.announce_departure()
            case Task():
                self._switch_task(event)
            case Unused() if event.reason or (self._runner is not None and self._runner.task.target_files):
                say(f"this drafter is not used, because {event.reason}" if event.reason else "this drafter is in use")
            case RefusedTask():
                say(f"this machine cannot draft, because {event.status.reason}")
                self._stop_task()
                self._runner = None
                self._runner_steps = None
                self._report_status(event.status)

    def _restart_task_on_rank_change(self) -> None:
        """Restart the worker when a rank starts or ends here, because it may draft ahead only on idle cores."""
        if self._compute is None or self._compute.is_rank_running == self._shares_cores:
            return
        self._shares_cores = not self._shares_cores
        self._restart_task()

    def _protect_part_while_wanted(self) -> None:
        """Let the drafter evict this machine's part of the model once the host no longer wants it to compute."""
        if self._compute is None or self._host is None:
            return
        now_s = time.monotonic()
        may_compute = self._host.release == __version__ and COMPUTE not in self._host.denied_services
        if not may_compute:
            self._part_wanted_at_s = -math.inf
        elif self._compute.is_negotiating or not self._is_connected:
            self._part_wanted_at_s = now_s
        was_protected = self._cache.protects_parts
        self._cache.protects_parts = now_s < self._part_wanted_at_s + PROTECT_PART_S
        if was_protected and not self._cache.protects_parts and self.status.phase == "failed":
            self._restart_task()

    def _restart_task(self) -> None:
        if self._runner is not None and self._runner.task.target_files:
            task = self._runner.task
            self._runner = None
            self._switch_task(task)

    def _switch_task(self, task: Task) -> None:
        is_running = self._runner is not None and self._runner.task == task
        if self._host is None or is_running:
            return
        self._stop_task()
        self._runner = DraftTaskRunner(
            task, self._options, self._cache, self.guest.open, self._host, shares_cores=self._shares_cores
        )
        self._runner_steps = self._runner.run()

    def _stop_task(self) -> None:
        if self._runner_steps is not None:
            self._runner_steps.close()


def _report_connection(host: Connected) -> None:
    if host.is_new:
        say(f"paired with {host.name}: from now on, `dspark join` needs no code")
    say(f"joined {host.name} at {host.address}")
    if host.release not in (None, __version__):
        say(f"{host.name} has dspark {host.release}, and this machine {__version__}")
    for verb in permissions.to_verbs(host.denied_services):
        say(f"this machine may not {verb} until the owner of {host.name} runs `dspark pairings --allow-{verb} NAME`")

"""The `compute` service of `dspark join --compute`, through which a server gives this machine a part of its model.

In a *negotiation*, whose messages are in `control`, the service answers the host's speed probes, downloads weights, and
starts the process of a rank or pipeline stage. Before this machine leaves, it lets the host copy its KV cache, so that
cached prefixes survive.
"""

import math
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.app import systems
from dspark.app.console import say
from dspark.app.pairing.compute import control, probes, rank_main, tls
from dspark.app.pairing.compute.rank_process import RankProcesses
from dspark.app.pairing.fetching import POLL_INTERVAL_S, OpenStream, TaskDownload
from dspark.app.pairing.network.guest import HAND_OVER_S, Connected
from dspark.app.pairing.task_cache import TaskCache, mark_part
from dspark.app.pairing.task_runner import model_path
from dspark.app.serving import process_setup
from dspark.errors import UserError
from dspark.hub import download
from dspark.models.engines.packed.engine import PackedEngine
from dspark.startup import memory
from dspark.startup.memory_use import GIB
from dspark.startup.settings import ModelOptions
from dspark_proto.join.fields import JoinError, sanitize_text
from dspark_proto.join.messages import Open, decode
from dspark_proto.join.task import Task
from dspark_proto.transports.tls_identity import TlsIdentity

PROGRESS_INTERVAL_S = 0.5
_MAX_NEGOTIATIONS = 2
"""The number of streams that a host may have open: the current stream, and another that is being cleaned up."""


class ComputeService:
    """Answers the host's negotiations, one at a time. Raises UserError if this machine cannot be a rank.

    It offers at most `memory_gib` of the free memory. `cache` stores the downloaded weights, and `open_stream` fetches
    them. `get_host` returns the connected host, if any.
    """

    def __init__(
        self,
        options: ModelOptions,
        cache: TaskCache,
        open_stream: OpenStream,
        get_host: Callable[[], Connected | None],
        memory_gib: float = math.inf,
    ) -> None:
        systems.need_posix("--compute")
        PackedEngine.check_machine()
        self._threads = process_setup.resolve_threads(options)
        self._cache = cache
        self._open_stream = open_stream
        self._get_host = get_host
        self._max_memory_bytes = memory_gib * GIB
        self._negotiations: dict[threading.Thread, control.ControlChannel] = {}
        self._lock = threading.Lock()
        self._processes = RankProcesses()
        self._is_closed = False
        self._departing_channels: list[control.ControlChannel] = []
        self.is_rank_running = False
        """Whether the current negotiation has started a rank or stage. It stays true after that process has ended."""

    @property
    def is_computing(self) -> bool:
        """Whether a process holds a part of the model at this moment."""
        return self._processes.is_computing

    @property
    def is_negotiating(self) -> bool:
        """Whether a negotiation is open, to measure, download or compute."""
        return any(thread.is_alive() for thread in self._negotiations)

    def connect(self, request: Open) -> socket.socket:
        """Start a negotiation, and return the socket to tunnel to the host. Raises OSError to refuse it."""
        if self._is_closed:
            raise OSError(control.GUEST_STOPPED)
        open_negotiations = {thread: channel for thread, channel in self._negotiations.items() if thread.is_alive()}
        if len(open_negotiations) >= _MAX_NEGOTIATIONS:
            raise OSError("this machine is computing already")
        service_end, link_end = socket.socketpair()
        channel = control.ControlChannel(service_end)
        thread = threading.Thread(target=self._serve, args=(channel,), name="compute", daemon=True)
        thread.start()
        self._negotiations = {**open_negotiations, thread: channel}
        return link_end

    def announce_departure(self) -> None:
        """Ask the host to take over the caches, and then to end the negotiation. New negotiations are accepted."""
        self._departing_channels = list(self._negotiations.values())
        for channel in self._departing_channels:
            channel.notify(control.Leaving(HAND_OVER_S))

    def leave(self) -> Iterator[float]:
        """Announce this machine's departure, and keep computing until the host has taken over the caches.

        It yields the seconds that are left of `HAND_OVER_S` several times a second, and ends at once if no process
        computes. The last value is 0 if the time has run out. Call `close` afterwards.
        """
        self._is_closed = True
        if not self.is_computing:
            return
        self.announce_departure()
        deadline_s = time.monotonic() + HAND_OVER_S
        remaining_s = HAND_OVER_S
        while remaining_s:
            time.sleep(POLL_INTERVAL_S)
            if not self.is_computing:  # the end of a negotiation also ends its processes
                return
            remaining_s = max(0.0, deadline_s - time.monotonic())
            yield remaining_s

    def close(self) -> None:
        self._is_closed = True
        for thread, channel in self._negotiations.items():
            channel.stop(control.GUEST_STOPPED)
            thread.join(timeout=2.0)  # the rank also ends by itself, when its standard input closes

    def _serve(self, channel: control.ControlChannel) -> None:
        with closing(channel), self._lock:
            try:
                self._negotiate(channel)
            except (UserError, OSError, JoinError) as error:
                channel.stop(str(error))
                if not self._is_closed and channel not in self._departing_channels:
                    say(f"not computing, because {sanitize_text(str(error))}")
            finally:
                self.is_rank_running = False

    def _negotiate(self, channel: control.ControlChannel) -> None:
        """Follow the host from its first message until it dismisses this machine. This ends only by raising."""
        channel.compare_releases()
        invite = channel.receive(control.Invite)
        identity = TlsIdentity.generate()
        offer = self._make_offer(identity)
        channel.send(offer)
        system.trim_heap()
        while (host := self._get_host()) is None:  # the main thread may not have processed the new link yet
            channel.check(POLL_INTERVAL_S)
        # The host names only a port, so it cannot make this machine connect to a third machine.
        dialer = tls.RankDialer(host.address.host, invite.port, identity, invite.certificate)
        with dialer.connect() as connection:
            connection.settimeout(control.ANSWER_TIMEOUT_S)  # the host measures between two of its steps
            probes.answer_link_probe(connection)

        with closing(_Downloads(self._cache, self._open_stream)) as downloads, closing(self._processes) as processes:
            while True:
                processes.check()
                if not channel.wait(POLL_INTERVAL_S):  # hashing a large model takes the host minutes
                    continue
                message = channel.receive(control.Assign, control.Start)
                if isinstance(message, control.Assign):
                    downloads.fetch(decode(message.task), channel)
                    continue
                assert isinstance(message, control.Start)
                task, target = downloads.take_latest()
                say(f"computing {_describe_part(message.settings)} of {task.target} for {host.name}")
                self.is_rank_running = True
                job = rank_main.RankJob(str(target), self._threads, offer.free_bytes, dialer, message.settings)
                processes.start(job)

    def _make_offer(self, identity: TlsIdentity) -> control.Offer:
        free_bytes = memory.free_memory("cpu")
        space = self._cache.measure_space()
        speed = probes.measure_speed(self._threads)
        return control.Offer(
            identity.certificate,
            free_bytes=int(min(free_bytes, self._max_memory_bytes)),
            weights_per_s=speed.weights_per_s,
            products_per_s=speed.products_per_s,
            cache_bytes=space.capacity_bytes,
            free_disk_bytes=space.free_bytes,
            has_sparse_files=space.has_sparse_files,
            is_memory_capped=self._max_memory_bytes < free_bytes,
        )


def _describe_part(settings: control.RankSettings | control.StageSettings) -> str:
    if isinstance(settings, control.RankSettings):
        return f"{settings.guest_parts / control.SHARE_PARTS:.0%}"
    return f"layers {settings.layers[0]} to {settings.layers[-1]}"


class _LockedTask(Struct):
    task: Task
    folder: Path
    lock: ExitStack
    is_complete: bool = False


class _Downloads:
    """Downloads a negotiation's tasks. It locks the folders of the latest task and of the latest process."""

    def __init__(self, cache: TaskCache, open_stream: OpenStream) -> None:
        self._cache = cache
        self._open_stream = open_stream
        self._latest_task: _LockedTask | None = None
        self._task_in_use: _LockedTask | None = None

    def close(self) -> None:
        for locked_task in filter(None, (self._latest_task, self._task_in_use)):
            locked_task.lock.close()
        if kept_task := self._task_in_use or self._latest_task:
            with suppress(OSError):
                self._cache.evict_over_capacity(kept_task.folder)

    def fetch(self, task: object, channel: control.ControlChannel) -> None:
        """Download a task, and tell the host whether that has worked. Return early if the host sends anything."""
        if not isinstance(task, Task) or not task.target_files:
            raise UserError("the server has named no model")
        if self._latest_task is not None and self._latest_task is not self._task_in_use:
            self._latest_task.lock.close()
        # Reuse the running process's folder. Locking the same task again would create a second folder.
        if self._task_in_use is not None and self._task_in_use.task == task:
            self._latest_task = self._task_in_use
            channel.send(control.Fetched(task.number))
            return

        say(f"preparing to compute {task.target}")
        self._latest_task = None
        try:
            lock = ExitStack()
            folder = lock.enter_context(self._cache.lock_folder(task, evicts=False))
            self._latest_task = _LockedTask(task, folder, lock)
            mark_part(folder, task.target)  # before the download, so that a partial download survives a lost link
            self._latest_task.is_complete = self._download(task, folder, channel)
        except control.StoppedError:
            raise
        except (UserError, OSError) as error:
            if self._latest_task is not None:
                mark_part(self._latest_task.folder, None)
            say(f"its part of the model cannot be fetched, because {sanitize_text(str(error))}")
            channel.send(control.Refused(task.number, str(error)))
            return
        if self._latest_task.is_complete:
            channel.send(control.Fetched(task.number))

    def take_latest(self) -> tuple[Task, Path]:
        """Return the latest task and the path of its model, which a new process is to open."""
        latest_task = self._latest_task
        if latest_task is None or not latest_task.is_complete:
            raise UserError("the server has started a rank before its files were here")
        if self._task_in_use is not None and self._task_in_use is not latest_task:
            self._task_in_use.lock.close()
        self._task_in_use = latest_task
        self._cache.evict_over_capacity(latest_task.folder)
        return latest_task.task, model_path(latest_task.folder / "target", latest_task.task.target_files)

    def _download(self, task: Task, folder: Path, channel: control.ControlChannel) -> bool:
        task_download = TaskDownload(task, self._cache, folder, self._open_stream)
        report_at_s = 0.0
        with download.bar(task.size) as show_progress, closing(task_download.run()) as progress:
            for done_bytes in progress:
                show_progress(done_bytes)
                if time.monotonic() >= report_at_s:
                    if channel.wait(0):
                        return False
                    channel.send(control.Progress(done_bytes))
                    report_at_s = time.monotonic() + PROGRESS_INTERVAL_S
        amounts = task_download.describe_sources()
        say(f"fetched its part of the model: {amounts}" if amounts else "its part of the model is on this disk already")
        return True

"""The guest's `compute` service: it lets the host measure this machine, downloads the target, and runs the rank.

The rank is a child process, so that its memory is returned when the group ends, and so that it does not share the GIL
with the link. Like a drafter's worker, it cannot reach the hub, and never runs the target's chat template.
"""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec

from dspark import system
from dspark.app import systems
from dspark.app.console import say
from dspark.app.joining.compute import control, probes, rank_main, tls
from dspark.app.joining.fetching import POLL_INTERVAL_S, OpenStream, TaskDownload
from dspark.app.joining.task_cache import TaskCache
from dspark.app.joining.task_runner import OFFLINE_ENVIRONMENT, model_path
from dspark.app.options.settings import ModelOptions
from dspark.app.serving import process_setup
from dspark.errors import UserError
from dspark.hub import download
from dspark.models.engines.packed.engine import PackedEngine
from dspark.pairing.guest import Connected
from dspark.startup import memory
from dspark_proto.join.fields import JoinError, shown
from dspark_proto.join.messages import Open, decode
from dspark_proto.join.task import Task

logger = logging.getLogger(__name__)

PROGRESS_INTERVAL_S = 0.5
_MAX_NEGOTIATIONS = 2
"""The number of streams that a host may have open: the current one, and one that is still being cleaned up."""


class ComputeService:
    """Answers the host's negotiations, one at a time. `get_host` returns the current link.

    Raises UserError if this machine cannot be a rank.
    """

    def __init__(
        self, options: ModelOptions, cache: TaskCache, open_stream: OpenStream, get_host: Callable[[], Connected | None]
    ) -> None:
        systems.need_posix("--compute")
        PackedEngine.check_machine()
        self._threads = process_setup.resolve_runtime(options).threads
        self._cache = cache
        self._open_stream = open_stream
        self._get_host = get_host
        self._negotiations: dict[threading.Thread, control.Channel] = {}
        self._lock = threading.Lock()
        self._is_closed = False
        self.is_rank_running = False

    def connect(self, request: Open) -> socket.socket:
        """Start a negotiation, and return the link's end of its stream. Raises OSError to refuse it."""
        running = {thread: channel for thread, channel in self._negotiations.items() if thread.is_alive()}
        if len(running) >= _MAX_NEGOTIATIONS:
            raise OSError("this machine is computing already")
        service_end, link_end = socket.socketpair()
        channel = control.Channel(service_end)
        thread = threading.Thread(target=self._serve, args=(channel,), name="compute", daemon=True)
        thread.start()
        self._negotiations = {**running, thread: channel}
        return link_end

    def close(self) -> None:
        self._is_closed = True
        for thread, channel in self._negotiations.items():
            channel.stop("`dspark join` was stopped")
            thread.join(timeout=2.0)  # the rank also ends by itself, when its standard input closes

    def _serve(self, channel: control.Channel) -> None:
        with closing(channel), self._lock:
            try:
                self._negotiate(channel)
            except (UserError, OSError, JoinError) as error:
                channel.stop(str(error))
                if not self._is_closed:
                    say(f"not computing, because {shown(str(error))}")
            finally:
                self.is_rank_running = False

    def _negotiate(self, channel: control.Channel) -> None:
        """Follow the host from its first message to the end of the group. This ends only by raising."""
        channel.compare_releases()
        invite = channel.receive(control.Invite)
        identity = tls.Identity.generate()
        free_bytes = memory.free_memory("cpu")
        weights_per_s = probes.measure_speed(self._threads)
        channel.send(control.Offer(identity.certificate, free_bytes, weights_per_s))
        system.trim_heap()
        while (host := self._get_host()) is None:  # the main thread may not have heard of the link yet
            channel.check(POLL_INTERVAL_S)
        # The host names only a port, so it cannot make this machine dial a third one.
        dialer = tls.Dialer(host.address.host, invite.port, identity, invite.certificate)
        with dialer.connect() as connection:
            connection.settimeout(control.ANSWER_TIMEOUT_S)  # the host measures between two of its steps
            probes.answer_link_probe(connection)

        channel.wait(None)  # hashing a large model takes the host minutes
        assignment = channel.receive(control.Assign)
        task = decode(assignment.task)
        if not isinstance(task, Task) or not task.target_files:
            raise UserError("the server has named no model")
        say(f"preparing to compute {task.target}")
        with self._cache.lock_folder(task) as folder:
            self._download(task, folder, channel)
            share = assignment.settings.guest_parts / control.SHARE_PARTS
            say(f"computing {share:.0%} of {task.target} for {host.name}")
            target = model_path(folder / "target", task.target_files)
            self.is_rank_running = True
            _run_rank(rank_main.Job(str(target), self._threads, free_bytes, dialer, assignment.settings), channel)

    def _download(self, task: Task, folder: Path, channel: control.Channel) -> None:
        files = TaskDownload(task, self._cache, folder, self._open_stream)
        report_at_s = 0.0
        with download.bar(task.size) as show_progress, closing(files.run()) as progress:
            for done_bytes in progress:
                show_progress(done_bytes)
                if time.monotonic() >= report_at_s:
                    channel.check()
                    channel.send(control.Progress(done_bytes))
                    report_at_s = time.monotonic() + PROGRESS_INTERVAL_S
        channel.send(control.Fetched())
        amounts = files.describe_sources()
        say(f"fetched the model: {amounts}" if amounts else "the model is on this disk already")


def _run_rank(job: rank_main.Job, channel: control.Channel) -> None:
    """Run the rank until it or the host stops, and raise UserError with the reason."""
    command = [sys.executable, "-P", "-m", rank_main.__name__]
    environment = {**os.environ, **OFFLINE_ENVIRONMENT}
    with (
        tempfile.TemporaryFile() as output,  # its errors may quote the host's files, so they must not reach a terminal
        system.Child(command, stdin=subprocess.PIPE, stdout=output, stderr=output, env=environment) as rank,
    ):
        try:
            assert rank.stdin is not None
            rank.stdin.write(msgspec.json.encode(job) + b"\n")  # other users could read the key from a command line
            rank.stdin.flush()
            while rank.poll() is None:
                channel.check(POLL_INTERVAL_S)
        finally:
            rank.kill()
        output.seek(0)
        lines = output.read().decode(errors="replace").splitlines()
    for line in lines:
        logger.debug("the rank said: %s", line)
    raise UserError(lines[-1] if lines and rank.returncode > 0 else f"the rank has ended with status {rank.returncode}")

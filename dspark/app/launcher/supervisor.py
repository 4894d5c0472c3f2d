"""The launcher's life: preflight, start everything at once, serve requests, stop everything."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dspark.app.launcher import rolling, state
from dspark.app.launcher.backends import Backend
from dspark.app.launcher.cluster import Cluster
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.replica_runner import ReplicaRunner, Shared
from dspark.errors import UserError

FAILED = 1
PREFLIGHT_FAILED = 3


async def check_hosts(backend: Backend) -> Preflight:
    """Preflight alone."""
    links = {name: HostLink(host, backend) for name, host in backend.cluster.hosts.items()}
    preflight = Preflight(backend.cluster, links)
    try:
        await backend.allocate()
        await preflight.run(backend.hints)
    finally:
        await asyncio.gather(*(link.close() for link in links.values()))
    return preflight


class Supervisor:
    """Runs a cluster from preflight to shutdown.

    It writes only to files, because a terminal may block. `read_again` returns the cluster file's current content.
    """

    def __init__(self, backend: Backend, folder: state.Folder, read_again: Callable[[], Cluster]) -> None:
        self._backend = backend
        self._cluster = backend.cluster
        self._folder = folder
        self._read_again = read_again
        self._links = {name: HostLink(host, backend) for name, host in self._cluster.hosts.items()}
        self._shared = Shared(self._links, folder, self._say, folder.append)
        self._restarts: asyncio.Queue[tuple[str, Path]] = asyncio.Queue()
        self._state = "starting"
        self._why = ""
        self._code = 0
        self._written: dict[str, object] = {}
        self._initial_record = folder.record()

    async def run(self) -> int:
        """Run the cluster, and return the exit code. The first signal ends the serving, and a second one the drain."""
        polling = asyncio.create_task(self._poll_requests())
        try:
            for phase in (self._work, self._stop):
                self._phase = asyncio.create_task(phase())
                self._take_signals()
                try:
                    await self._phase
                except UserError as error:
                    self._why = self._why or str(error)
                    self._code = self._code or FAILED
                    self._say(str(error))
                except asyncio.CancelledError:
                    pass
                self._state = "stopping"
        finally:
            await asyncio.gather(*(link.close() for link in self._links.values()))
            polling.cancel()
        self._state = "failed" if self._code else "stopped"
        self._say(f"{self._cluster.name} has {self._state}")
        self._write_record()
        return self._code

    def _take_signals(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
                asyncio.get_running_loop().add_signal_handler(number, self._phase.cancel)

    def _say(self, text: str) -> None:
        self._folder.append(state.LAUNCHER, f"{time.strftime('%Y-%m-%d %H:%M:%S')} {text}")

    async def _work(self) -> None:
        await self._backend.allocate()
        self._take_signals()  # Ray sets handlers of its own
        self._say("checking the hosts (one that lacks a model of the hub downloads it now)")
        preflight = Preflight(self._cluster, self._links)
        await preflight.run(self._backend.hints)
        self._folder.append(state.LAUNCHER, preflight.text())
        if preflight.failed:
            self._code = PREFLIGHT_FAILED
            raise UserError("preflight failed, and nothing was started")
        await asyncio.gather(*(link.call("hand_over") for link in self._links.values()))
        runners = self._shared.runners
        runners |= {one.name: ReplicaRunner(one, preflight.layout, self._shared) for one in self._cluster.replicas}
        starts = [asyncio.create_task(runner.start()) for runner in runners.values()]
        try:
            await asyncio.gather(*starts)
        finally:
            for start in starts:
                start.cancel()
        serving = [runner for runner in runners.values() if runner.replica.service.is_group]
        await self._serve(serving or list(runners.values()))

    async def _serve(self, serving: list[ReplicaRunner]) -> None:
        self._folder.append(state.LAUNCHER, "ready: " + " ".join(one.layout.address(one.replica) for one in serving))
        self._state = "running"
        self._write_record()
        while any(runner.state != "failed" for runner in serving):
            if self._restarts.empty():
                await asyncio.sleep(state.POLL_S)
                continue
            role, answer = self._restarts.get_nowait()
            trouble = ""
            try:
                await rolling.restart(self._shared, role, self._read_again())
            except UserError as error:
                trouble = str(error)
            self._write_record()
            with suppress(OSError):
                state.write_whole(answer, trouble)
        raise UserError("nothing is left that serves")

    async def _stop(self) -> None:
        """Stop all replicas. Groups go first, because their last requests still need lenders and workers."""
        runners = self._shared.runners.values()
        errors = []
        if any(runner.state == "running" for runner in runners):
            self._say(f"stopping: requests have {self._cluster.deadlines.stop_s} s to end")
        for groups in (True, False):
            stops = (one.stop() for one in runners if one.replica.service.is_group == groups)
            errors += [str(error) for error in await asyncio.gather(*stops, return_exceptions=True) if error]
        if errors:
            raise UserError("; ".join(errors))

    async def _poll_requests(self) -> None:
        while True:
            await asyncio.sleep(2 * state.POLL_S)
            self._write_record()
            with suppress(OSError):
                for verb, role, answer in self._folder.take_requests():
                    if verb == "restart":
                        self._restarts.put_nowait((role, answer))
                    elif self._state != "stopping":
                        self._phase.cancel()

    def _write_record(self) -> None:
        replicas = {name: runner.record() for name, runner in self._shared.runners.items()}
        record = self._initial_record | {
            "state": self._state,
            "why": self._why,
            "code": self._code,
            "replicas": replicas,
        }
        if record != self._written:
            with suppress(UserError):
                self._folder.write(**record)
                self._written = record

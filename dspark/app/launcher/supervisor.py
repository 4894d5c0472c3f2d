"""The launcher's life: preflight, start everything at once, serve requests, stop everything."""

from __future__ import annotations

import asyncio
import signal
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dspark.app.launcher import membership, state
from dspark.app.launcher.backends import Backend
from dspark.app.launcher.cluster import Cluster
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.replica_runner import ReplicaRunner, Shared
from dspark.app.launcher.rolling import Rollout
from dspark.app.launcher.router_runner import add_runner, find_router
from dspark.errors import UserError

FAILED = 1
PREFLIGHT_FAILED = 3
ROLLOUT_VERBS = ["restart", "apply", "plan"]
"""The requests that a supervisor takes besides `stop`."""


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

    It writes only to files, because a terminal may block. `read_file` reads a cluster file.
    """

    def __init__(self, backend: Backend, folder: state.Folder, read_file: Callable[[Path], Cluster]) -> None:
        self._backend = backend
        self._cluster = backend.cluster
        self._folder = folder
        self._read_file = read_file
        self._links = {name: HostLink(host, backend) for name, host in self._cluster.hosts.items()}
        self._shared = Shared(self._links, folder, self._say, folder.append)
        self._rollouts: asyncio.Queue[tuple[str, str, Path]] = asyncio.Queue()
        self._state = "starting"
        self._why = ""
        self._code = 0
        self._written: dict[str, object] = {}
        self._initial_record = folder.record()
        self._roles: dict[str, list[str]] = self._initial_record["roles"]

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
        runners = [add_runner(replica, preflight.layout, self._shared) for replica in self._cluster.replicas]
        starts = [asyncio.create_task(runner.start()) for runner in runners]
        try:
            await asyncio.gather(*starts)
        finally:
            for start in starts:
                start.cancel()
        endpoints = [runner for runner in self._serving_runners() if runner.seat is None]
        if router := find_router(self._shared):
            endpoints.insert(0, router)
            for runner in runners:
                if runner.seat is not None:
                    await router.wait_until_used(runner)
        self._folder.append(state.LAUNCHER, "ready: " + " ".join(runner.address for runner in endpoints))
        await self._serve()

    def _serving_runners(self) -> list[ReplicaRunner]:
        """Return the groups, or the workers if the cluster has only those."""
        runners = self._shared.runners
        return [runner for runner in runners if runner.replica.service.is_group] or runners

    async def _serve(self) -> None:
        self._state = "running"
        self._write_record()
        while any(runner.state != "failed" for runner in self._serving_runners()):
            if self._rollouts.empty():
                await asyncio.sleep(state.POLL_S)
                continue
            verb, argument, answer = self._rollouts.get_nowait()
            trouble = ""
            try:
                await self._roll_out(verb, argument)
            except UserError as error:
                trouble = str(error)
            except Exception:  # even a bug in a rollout must not end the replicas that serve
                trouble = traceback.format_exc()
            self._write_record()
            with suppress(OSError):
                state.write_whole(answer, trouble)
        raise UserError("nothing is left that serves")

    async def _roll_out(self, verb: str, argument: str) -> None:
        """Carry out a request. The `argument` of a restart is a role, and that of the others is a cluster file."""
        cluster = self._read_file(self._cluster.file if verb == "restart" else Path(argument))
        rollout = Rollout(self._shared, self._backend, cluster)
        if verb == "restart":
            await rollout.restart(argument)
        elif verb == "plan":
            rollout.describe()
        else:
            await rollout.apply()
            self._cluster = cluster

    async def _stop(self) -> None:
        """Stop all replicas. Groups go first, because their last requests still need all the others."""
        runners = self._shared.runners
        errors = []
        if any(runner.state == "running" for runner in runners):
            self._say(f"stopping: requests have {self._cluster.deadlines.stop_s} s to end")
        for groups in (True, False):
            chosen = [runner for runner in runners if runner.replica.service.is_group == groups]
            stops = (membership.leave_service(self._shared, one) if groups else one.stop() for one in chosen)
            errors += [str(error) for error in await asyncio.gather(*stops, return_exceptions=True) if error]
        if errors:
            raise UserError("; ".join(errors))

    async def _poll_requests(self) -> None:
        while True:
            await asyncio.sleep(2 * state.POLL_S)
            self._write_record()
            with suppress(OSError):
                for verb, argument, answer in self._folder.take_requests():
                    if verb in ROLLOUT_VERBS:
                        self._rollouts.put_nowait((verb, argument, answer))
                    elif self._state != "stopping":
                        self._phase.cancel()

    def _write_record(self) -> None:
        runners = self._shared.runners
        replicas = {runner.name: runner.record() for runner in runners}
        router = find_router(self._shared)
        # Roles that were removed stay in the record, so that `dspark logs` still finds them.
        self._roles = self._roles | {
            role: [one.name, one.replica.service.name] for one in runners for role in one.roles
        }
        all_deadlines = [self._cluster.deadlines, *(runner.layout.cluster.deadlines for runner in runners)]
        record = self._initial_record | {
            "file": str(self._cluster.file),
            "verbs": ROLLOUT_VERBS,
            "roles": self._roles,
            "longest_stop_s": max(deadlines.longest_stop_s for deadlines in all_deadlines),
            "endpoint": router.address if router else None,
            "state": self._state,
            "why": self._why,
            "code": self._code,
            "replicas": replicas,
        }
        if record != self._written:
            with suppress(UserError):
                self._folder.write(**record)
                self._written = record

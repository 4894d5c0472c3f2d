"""Keeps a router running with an up-to-date list of backends, and replaces it without an outage.

A *backend* is a replica of a *group*, which is a service of model servers.
The router's control socket is in its `folder`. The launcher reaches it through its agent on that host (`link`).
A *layout* is the cluster file with the addresses and ports filled in.
"""

import asyncio
import itertools
import time
from contextlib import suppress
from urllib.parse import urlsplit

from dspark.app.launcher.cluster import ROUTER, ClusterSpec, ReplicaSpec
from dspark.app.launcher.host_link import HostLink, RoleProcess
from dspark.app.launcher.replica_runner import PROBE_INTERVAL_S, ClusterContext, ReplicaRunner
from dspark.app.launcher.role_commands import ClusterLayout, RoleCommand
from dspark.app.launcher.state import POLL_S
from dspark.app.router.control import BackendStatus, RoutedModel, model_arguments
from dspark.errors import UserError
from dspark.process.children.restart import RestartPolicy

ABORTED = "the rollout was aborted"
ROUTER_RESTARTS = RestartPolicy(delays_s=(0, 0, 1, 2, 4), window_s=60)
"""A router is restarted forever, and soon: no client is served without it, and its start costs little."""


class RouterBackends:
    """The backends of the router in `folder`."""

    def __init__(self, link: HostLink, folder: str, shared: ClusterContext) -> None:
        self.statuses: dict[int | None, BackendStatus] = {}  # the router's latest report, by backend id
        self.waiting_requests = 0  # the length of the router's queue
        self.updating = asyncio.Lock()  # serialises changes to the router's backends
        self._link = link
        self._folder = folder
        self._shared = shared

    @property
    def wanted(self) -> dict[int, str]:
        """The URL of each backend that the router should have, by backend id."""
        routed_runners = [runner for runner in self._shared.runners if runner.is_routed]
        return {runner.backend_id: runner.routed_address for runner in routed_runners if runner.backend_id is not None}

    @property
    def models(self) -> list[RoutedModel]:
        """The models that the router should tell apart, including those whose replicas are all down."""
        models = self._shared.list_models()
        return [_describe_model(runners) for runners in models] if len(models) > 1 else []

    def find_problem(self, group: ReplicaRunner) -> str:
        """Return why the router has last found a replica unfit for requests, or "" if it has not said."""
        status = self.statuses.get(group.backend_id) if group.backend_id is not None else None
        return status.get("problem", "") if status else ""

    def is_up(self, group: ReplicaRunner) -> bool:
        """Return whether the router last reported a replica as healthy."""
        return group.backend_id in self.statuses and self.statuses[group.backend_id]["is_up"]

    async def try_to_update(self) -> bool:
        """Send the current replicas to the router, read its statistics, and return whether it has answered."""
        async with self.updating:  # or an outdated list could arrive last
            with suppress(UserError):
                replicas = list(self.wanted.items())
                answer = await self._link.call("route", folder=self._folder, replicas=replicas, models=self.models)
                self.statuses = {status["backend_id"]: status for status in answer["backends"]}
                self.waiting_requests = answer["waiting_requests"]
                return True
        return False


def _describe_model(runners: list[ReplicaRunner]) -> RoutedModel:
    profiles = [runner.profile for runner in runners]
    # Only a running replica knows the name that a symbolic link gives its model.
    names = [name for profile in profiles for name in (*(profile.names or ()), *profile.offer.names)]
    urls = [runner.routed_address for runner in runners if runner.is_routed]
    return RoutedModel(names=list(dict.fromkeys(names)), urls=urls)


class _DrainingRouters:
    """The replaced processes of a router, which finish their streams in the background."""

    def __init__(self, shared: ClusterContext) -> None:
        self._shared = shared
        self._drains: set[asyncio.Task[None]] = set()

    def add(self, process: RoleProcess, grace_s: float) -> asyncio.Task[None]:
        """Begin to stop a process, and return the task that ends with it."""
        drain = asyncio.create_task(self._drain(process, grace_s))
        self._drains.add(drain)
        drain.add_done_callback(self._drains.discard)
        return drain

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until all have ended, each within its grace period."""
        if self._drains:
            await asyncio.wait(self._drains, timeout=timeout_s)

    async def _drain(self, process: RoleProcess, grace_s: float) -> None:
        try:
            await process.link.call("stop", number=process.number, grace_s=grace_s)
        except UserError as error:
            self._shared.say(f"warning: an earlier {process.role} (process {process.pid}) may live: {error}")


class RouterRunner(ReplicaRunner):
    """Runs a router. Every replica that `is_routed` is its backend, also after the router has restarted."""

    def __init__(self, replica: ReplicaSpec, layout: ClusterLayout, shared: ClusterContext) -> None:
        super().__init__(replica, layout, shared)
        self._folder = layout.router_folder(replica)  # it never changes, so a new process finds the old socket
        self.backends = RouterBackends(self._rank_0_link, self._folder, shared)
        self._draining_routers = _DrainingRouters(shared)

    async def stop(self, drained_s: float = 0) -> None:
        await super().stop(drained_s)
        await self._draining_routers.wait()

    async def take_over(self, replica: ReplicaSpec, layout: ClusterLayout, abort: asyncio.Event) -> bool:
        """Replace the process by a successor with these settings, which inherits its port. Return False if it cannot.

        Raises UserError if the new process fails, or `abort` is set before it answers. The old process then stays.
        """
        old_pid = None
        if self.is_serving and _listen_address(replica, layout) == _listen_address(self.replica, self.layout):
            old_pid = await self._rank_0_link.call("find_router", folder=self._folder)
        if old_pid is None or not self.is_serving:
            return False
        await self._stop_watching()
        (old_process,) = self._processes
        new_process = RoleProcess(old_process.role, self._rank_0_link, self._shared.log)
        self._processes = [new_process]
        try:
            async with self.backends.updating:  # either process could answer on the control socket
                await self._rank_0_link.start(new_process, self._build_command(replica, layout, take_over=True))
                load_s = layout.cluster.deadlines.load_s
                await self._while_alive(_wait_for_new_router(self._rank_0_link, self._folder, old_pid, load_s, abort))
                self._draining_routers.add(old_process, self.layout.cluster.deadlines.kill_s)
                self.replica = replica
                self.layout = layout
        except BaseException:
            self._processes = [old_process]
            self._draining_routers.add(new_process, self.layout.cluster.deadlines.kill_s)
            raise
        finally:
            self._restart_task = asyncio.create_task(self._keep_running())
        self._shared.say(f"{self.name} has taken over at {self.address}, and the old process finishes its streams")
        return True

    async def close_port(self) -> None:
        """Let the process finish its streams in the background, and return as soon as its port is free."""
        if not self.is_serving:
            await super().stop()
            return
        await self._stop_watching()
        (old_process,) = self._processes
        self._processes = []
        self.state = "stopped"
        drain_task = self._draining_routers.add(old_process, self.layout.cluster.deadlines.kill_s)
        endpoint = urlsplit(self.address)
        with suppress(UserError):  # the port refuses connections
            while not drain_task.done():
                await self._rank_0_link.call("reach", address=endpoint.hostname, port=endpoint.port)
                await asyncio.sleep(POLL_S / 10)

    def record(self) -> dict[str, object]:
        statuses = list(self.backends.statuses.values()) if self.is_serving else []
        waiting_requests = self.backends.waiting_requests if statuses else 0
        return super().record() | {"backends": statuses, "waiting_requests": waiting_requests}

    async def wait_until_used(self, group: ReplicaRunner) -> None:
        """Return when the router sends requests to the replica `group`, and finds it healthy. Raises UserError."""
        deadline = time.monotonic() + self.layout.cluster.deadlines.join_s
        while not (await self.backends.try_to_update() and self.backends.is_up(group)):
            if not self.is_serving and any(other.is_serving for other in find_routers(self._shared)):
                return  # it gets all backends when it restarts, and must not hold up the others
            if time.monotonic() > deadline:
                url = group.routed_address
                if problem := self.backends.find_problem(group):
                    raise UserError(f"{self.name} does not use {group.name} at {url}: {problem}")
                raise UserError(f"{self.name} does not reach {group.name} at {url}: see `dspark logs router`")
            await asyncio.sleep(POLL_S)

    async def wait_until_idle(self, group: ReplicaRunner, timeout_s: float) -> None:
        """Remove a withdrawn replica from the router, and wait up to `timeout_s` for its open requests to end."""
        deadline = time.monotonic() + timeout_s
        # A router that is down has no open requests, and starts again without this group.
        while (
            await self.backends.try_to_update()
            and group.backend_id in self.backends.statuses
            and time.monotonic() < deadline
        ):
            await asyncio.sleep(2 * POLL_S)
        # A replaced process no longer reports which backends its streams use.
        await self._draining_routers.wait(max(0, deadline - time.monotonic()))

    @property
    def _restart_policy(self) -> RestartPolicy:
        return ROUTER_RESTARTS

    async def _attempt(self) -> None:
        if self._folder != self.layout.sites[self.replica.ranks[0]].state:
            await self._rank_0_link.call("make_folder", path=self._folder)
        await super()._attempt()

    def _command(self, rank: int) -> RoleCommand:
        return self._build_command(self.replica, self.layout, take_over=False)

    def _build_command(self, replica: ReplicaSpec, layout: ClusterLayout, *, take_over: bool) -> RoleCommand:
        command = layout.router_command(replica, self.backends.wanted, self._folder, take_over=take_over)
        command.argv.extend(model_arguments(self.backends.models))
        return self._shared.with_router_secret(command, replica)

    async def _wait_for_answer(self, timeout_s: int, deadline_name: str) -> None:
        deadline = time.monotonic() + timeout_s
        while not await self.backends.try_to_update():
            if time.monotonic() > deadline:
                raise UserError(f"has not answered for {timeout_s} s (deadlines.{deadline_name})")
            await asyncio.sleep(POLL_S)

    async def _become_ready(self) -> None:
        await self._wait_for_answer(self.layout.cluster.deadlines.load_s, "load_s")

    async def _watch(self) -> None:
        backends_changed = asyncio.Event()
        self._shared.backend_watchers.add(backends_changed)
        try:
            while True:
                await self._wait_for_answer(self.layout.cluster.deadlines.health_s, "health_s")
                with suppress(TimeoutError):
                    async with asyncio.timeout(2 * PROBE_INTERVAL_S):
                        await backends_changed.wait()
                backends_changed.clear()
        finally:
            self._shared.backend_watchers.remove(backends_changed)


async def _wait_for_new_router(link: HostLink, folder: str, old_pid: int, timeout_s: int, abort: asyncio.Event) -> None:
    """Return when a new router serves in `folder`. Raises UserError."""
    deadline = time.monotonic() + timeout_s
    while await link.call("find_router", folder=folder) in (old_pid, None):
        if abort.is_set():
            raise UserError(ABORTED)
        if time.monotonic() > deadline:
            raise UserError(f"has not answered for {timeout_s} s (deadlines.load_s)")
        await asyncio.sleep(POLL_S)


def _listen_address(router: ReplicaSpec, layout: ClusterLayout) -> tuple[str | None, int]:
    """Return the --host and the port on which a router listens."""
    return router.service.option("--host"), layout.ports[router.name]["port"]


def find_routers(shared: ClusterContext) -> list[RouterRunner]:
    return [runner for runner in shared.runners if isinstance(runner, RouterRunner)]


def add_runner(replica: ReplicaSpec, layout: ClusterLayout, shared: ClusterContext) -> ReplicaRunner:
    """Add the runner of any replica to the cluster, without starting it."""
    runner_class = RouterRunner if replica.service.kind == ROUTER else ReplicaRunner
    runner = runner_class(replica, layout, shared)
    shared.expect_models_of(layout.cluster)
    update_backend_id(runner, layout.cluster, shared)
    shared.runners.append(runner)
    return runner


def update_backend_id(runner: ReplicaRunner, cluster: ClusterSpec, shared: ClusterContext) -> None:
    """Give a replica a backend id if `cluster` puts it behind the router, and take the id away if not."""
    if cluster.router is None or runner.replica.service.name not in cluster.router.routes_to:
        runner.backend_id = None
        runner.is_admitted = False
        runner.objection = ""
    elif runner.backend_id is None:
        # A withdrawn replica keeps its backend id at the routers until its last request has ended.
        taken_ids = {other.backend_id for other in shared.runners}
        taken_ids.update(*(router.backends.statuses for router in find_routers(shared)))
        runner.backend_id = next(backend_id for backend_id in itertools.count() if backend_id not in taken_ids)

"""Keeps a replica of a cluster running. When any of its ranks fails, all ranks are restarted.

A *role* is one process of a replica. The runner starts and probes its roles through `links` to the launcher's agent on
each host. A *layout* is the cluster file with the addresses, ports and GPUs filled in.
"""

import asyncio
import math
import secrets
import time
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from dspark.app.launcher import advising
from dspark.app.launcher.cluster import EXIT_S, LENDER, ROUTER, SPARK, VLLM, WORKER, ClusterSpec, ReplicaSpec
from dspark.app.launcher.consistency import ReplicaProfile, find_objection
from dspark.app.launcher.host_link import HostLink, RoleProcess
from dspark.app.launcher.offers import RouterOffer, divide_by_model
from dspark.app.launcher.role_commands import ClusterLayout, RoleCommand
from dspark.app.launcher.state import POLL_S, ClusterFolder
from dspark.app.serving import checkpoint_record
from dspark.app.serving.common_kv import ReplicaKvAdvice
from dspark.errors import GroupBrokenError, UserError
from dspark.models.identity import ModelIdentity, describe_difference
from dspark.process.access import secret_files, status_token
from dspark.process.children.restart import FailureHistory, RestartPolicy
from dspark_spark.requests import router_protocol

PROBE_INTERVAL_S = 0.5
RECONNECT_S = 2.0
RESTART_DELAYS_S = (0, 0, 1, 2, 4, 8, 16, 30)
"""The backoff before each restart in a row."""
RANK_EXIT_GRACE_S = 2.0
"""How long the other ranks of a broken group have to tell their clients and end by themselves."""
MAX_TEST_REQUESTS = 10
"""How often a test request is tried. A group that is too busy each time is serving clients, so it counts as ready."""
GROUP_BROKEN_STATUS = GroupBrokenError.EXIT_STATUS
"""The exit code of a rank that ends because another rank has failed."""


@dataclass(slots=True)
class ClusterContext:
    """The state that all runners of a cluster share.

    Attributes:
        links: the link to each host's agent, by the host's name.
        say: takes a line for the launcher's log.
        log: takes a role's name and a line of its output.
        backend_watchers: an event for each router's runner, which `wake_routers` sets and that runner clears.
        salt: makes the fingerprints of API keys useless outside this launch.
        router_secret: the secret of this launch's routers and verifiers.
        remedy: what to tell the user about inconsistent replicas, if there is no cluster file to change.
        tells_models_apart: whether any file of this launch has given the router several models. Until then, all its
            replicas serve one model, even if a rollout changes that model's name.
    """

    links: dict[str, HostLink]
    folder: ClusterFolder
    say: Callable[[str], None]
    log: Callable[[str, str], None]
    runners: list[ReplicaRunner] = field(default_factory=list)
    backend_watchers: set[asyncio.Event] = field(default_factory=set)
    salt: str = field(default_factory=secrets.token_hex)
    router_secret: str = field(default_factory=secret_files.generate, repr=False)
    remedy: str = ""
    tells_models_apart: bool = False

    def expect_models_of(self, cluster: ClusterSpec) -> None:
        """Prepare for replicas that start with this file."""
        if cluster.router and cluster.router.groups_by_model:
            self.tells_models_apart = True

    def list_models(self) -> list[list[ReplicaRunner]]:
        """Return the replicas behind the router, in one list for each model. That includes those that are down."""
        behind_router = [runner for runner in self.runners if runner.backend_id is not None]
        if not self.tells_models_apart:
            return [behind_router]
        return divide_by_model(behind_router, lambda runner: runner.offer)

    def list_replicas_of_model(self, runner: ReplicaRunner) -> list[ReplicaRunner]:
        """Return the replicas that serve the model of `runner`, which is among them if it is behind the router."""
        return next((runners for runners in self.list_models() if runner in runners), [])

    def wake_routers(self) -> None:
        """Tell the routers' runners that a replica has been admitted or has ended."""
        for watcher in self.backend_watchers:
            watcher.set()

    def with_router_secret(self, command: RoleCommand, replica: ReplicaSpec) -> RoleCommand:
        """Add the secret to the environment of a router or a verifier, even if the verifier has no router yet."""
        if replica.service.kind not in (SPARK, ROUTER):
            return command
        return RoleCommand(command.argv, command.env | {router_protocol.SECRET_VARIABLE: self.router_secret})

    def make_probe_headers(self, replica: ReplicaSpec) -> dict[str, str]:
        """Return the headers with which a router or a verifier shows the whole of its /ready."""
        if replica.service.kind not in (SPARK, ROUTER):
            return {}
        return {status_token.HEADER: status_token.derive(self.router_secret)}


class ReplicaRunner:
    """Starts, watches and restarts a replica.

    Attributes:
        layout: the cluster as it was when the user last started this replica.
        replica: this replica in that layout.
        name: its name in the latest cluster file. It can change when other replicas come or go.
        checkpoint_record_id: names its record of a trainer's checkpoint. Unlike `name`, it stays, and is never reused.
        pools: the pools that this group uses now.
        is_listed: whether it is offered new work: a worker by the groups' workers files, and a group by the router.
        backend_id: its number as a router backend, or None if it is not behind a router.
        routed_address: the URL at which the routers reach its current processes. Its port differs from that of
            `address` if they were started while the replica that they replace still had that port.
        is_admitted: whether its current processes passed the `consistency` check. If not, `objection` says why.
        admitted_profile: its `profile` when it was last admitted. It is kept across restarts.
        withdrawn_s: the monotonic time at which it began to drain, or None.
        failure_reason: the reason of its last failure.
        engine: what a group reported about itself and its workers at the last health check.
    """

    def __init__(self, replica: ReplicaSpec, layout: ClusterLayout, shared: ClusterContext) -> None:
        self.layout = layout
        self.replica = replica
        self.name = replica.name
        self.checkpoint_record_id = secrets.token_hex(8)
        self.pools = replica.service.pools
        self.backend_id: int | None = None
        self.routed_address = ""
        self.is_admitted = False
        self.admitted_profile: ReplicaProfile | None = None
        self.objection = ""
        self.withdrawn_s: float | None = None
        self.state = "starting"
        self.failure_reason = ""
        self.restarts = 0
        self.is_listed = True
        self.engine: dict[str, Any] = {}
        self._shared = shared
        self._rank_0_link = shared.links[replica.ranks[0]]
        self._processes: list[RoleProcess] = []
        self._restart_task: asyncio.Task[None] | None = None
        self._stopping: asyncio.Future[Any] | None = None
        self._model_names: tuple[str, ...] | None = None
        self._keys_fingerprint: str | None = None
        self._first_advice: ReplicaKvAdvice | None = None
        self.started_for_drafters: list[str | None] = []
        """What `ClusterLayout.drafters` returned when the current process of this group was started."""

    @property
    def roles(self) -> dict[str, str]:
        """The host of each of its processes, by the role's current name."""
        return {self.name + role.removeprefix(self.replica.name): host for role, host in self.replica.roles.items()}

    @property
    def address(self) -> str:
        return self.layout.address(self.replica)

    @property
    def is_serving(self) -> bool:
        return self.state in ("running", "not ready")

    @property
    def is_routed(self) -> bool:
        """Whether the router is to send it new requests."""
        return self.backend_id is not None and self.is_listed and self.is_admitted

    @property
    def offer(self) -> RouterOffer:
        return RouterOffer.of(self.layout.cluster, self.replica)

    @property
    def profile(self) -> ReplicaProfile:
        """What the `consistency` check compares of this replica."""
        offer = self.offer
        options = self.replica.service.options
        model = offer.names if self._shared.tells_models_apart else ()
        return ReplicaProfile(self.name, offer, self._model_names, self._keys_fingerprint, options, self.engine, model)

    async def read_keys(self) -> None:
        """Renew the fingerprint of a group's API keys, whose file may change at any time."""
        key_file = self.layout.api_key_file(self.replica)
        try:
            async with asyncio.timeout(self.layout.cluster.deadlines.health_s):
                self._keys_fingerprint = await self._rank_0_link.call("keys", key_file=key_file, salt=self._shared.salt)
        except UserError, TimeoutError:  # the host is lost, or the file is being replaced
            self._keys_fingerprint = None

    def rename(self, name: str) -> None:
        self.name = name
        for process, role in zip(self._processes, self.roles, strict=False):
            process.role = role

    def record(self) -> dict[str, object]:
        """Return this replica's entry in the record that `dspark status` reads."""
        live_processes = [process for process in self._processes if not process.ended.done()]
        pids = {process.role: process.pid for process in live_processes}
        releases = {process.role: process.release for process in live_processes}
        is_unknown = any(process.link.unknown_reason for process in live_processes)
        return {
            "service": self.replica.service.name,
            "state": "unknown" if is_unknown else self.state,
            "why": self.failure_reason,
            "restarts": self.restarts,
            "address": self.address,
            "url": self.layout.url(self.replica),
            "engine": {} if is_unknown else self.engine,
            "backend_id": self.backend_id,
            "objection": self.objection,
            "models": self._model_names,
            "roles": {
                role: {"host": host, "pid": pids.get(role), "release": releases.get(role)}
                for role, host in self.roles.items()
            },
        }

    async def start(self, advice: ReplicaKvAdvice | None = None) -> None:
        """Start the replica, return when it is ready, and keep it running from then on.

        A failed first start raises UserError without a retry, because a retry would fail in the same way. `advice`
        applies to that start. Restarts follow the replicas that serve by then.
        """
        self._first_advice = advice
        try:
            await self._attempt()
        except UserError as error:
            self.state = "failed"
            self.failure_reason = str(error)
            with suppress(UserError):
                await self._stop_processes(grace_s=0)
            raise
        finally:
            self._first_advice = None
        self._restart_task = asyncio.create_task(self._keep_running())

    def keep_trying(self) -> None:
        """Restart the replica as after any other failure, because its failed `start` had settings that once worked."""
        self.state = "restarting"
        self._restart_task = asyncio.create_task(self._keep_running(is_down=True))

    async def stop(self, drained_s: float = 0) -> None:
        """Stop its processes, and return when they are gone. Raises UserError if a process may still be alive.

        `drained_s` is the part of `stop_s` that its requests have already had. Cancelling the call does not disturb the
        drain, and another call waits for the same drain: a second signal would cut the requests.
        """
        await self._stop_watching()
        if self.state == "failed":
            return
        if self._stopping is None:
            grace_s = max(EXIT_S, self.layout.cluster.deadlines.kill_s - drained_s) if self.is_serving else 0
            self.state = "stopping"
            self._stopping = asyncio.gather(self._stop_processes(grace_s), return_exceptions=True)
        (error,) = await asyncio.shield(self._stopping)
        self._stopping = None
        if error:
            raise error
        self.state = "stopped"

    async def _stop_watching(self) -> None:
        if self._restart_task is not None:
            self._restart_task.cancel()
            await asyncio.wait([self._restart_task])

    async def write_workers(self) -> None:
        """Write this group's workers file."""
        group = self.replica
        pool_workers = [runner for runner in self._shared.runners if runner.replica.service.name in self.pools]
        listed_workers = [worker for worker in pool_workers if worker.is_listed]
        workers = {worker.address: worker.replica.service for worker in listed_workers}
        text = self.layout.workers_text(group, workers, self.started_for_drafters)
        await self._rank_0_link.call("write", path=self.layout.workers_file(group), text=text)

    async def _attempt(self) -> None:
        """Start the replica's processes once, and return when it is ready. Raises UserError."""
        replica = self.replica
        shared = self._shared
        self.state = "starting"
        self.withdrawn_s = None
        began_s = time.monotonic()
        if replica.service.is_group:
            self.started_for_drafters = self.layout.drafters(replica.service)
            await self.write_workers()
        self._processes = [RoleProcess(role, shared.links[host], shared.log) for role, host in self.roles.items()]
        for role in self.roles:
            with suppress(OSError):
                shared.folder.rotate(role)
        self.routed_address = self.layout.routed_url(replica)
        starts = [process.link.start(process, self._command(rank)) for rank, process in enumerate(self._processes)]
        await asyncio.gather(*starts)
        if replica.service.kind != LENDER:  # a lender has no port, and its group's readiness covers it
            await self._while_alive(self._become_ready())
        self.state = "running"
        took_s = time.monotonic() - began_s
        hosts = ", ".join(replica.ranks)
        outcome = f"is ready after {took_s:.1f} s at {address}" if (address := self.layout.address(replica)) else "runs"
        shared.say(f"{self.name} {outcome} (on {hosts})")

    def _command(self, rank: int) -> RoleCommand:
        command = self.layout.command(self.replica, rank)
        advice = self._first_advice or advising.advise(self, self._shared.list_replicas_of_model(self))
        variables = advice.as_variables() | command.env
        if self.replica.service.kind == SPARK:
            record_file = self.layout.checkpoint_record_file(self.replica, self.checkpoint_record_id)
            variables[checkpoint_record.FILE_VARIABLE] = record_file
        return self._shared.with_router_secret(RoleCommand(command.argv, variables), self.replica)

    async def _while_alive(self, work: Coroutine[Any, Any, None]) -> None:
        """Await `work`. As soon as any rank exits, raise UserError with the last lines of the rank at fault."""
        task = asyncio.create_task(work)
        waits: list[asyncio.Future[Any]] = [task, *(process.ended for process in self._processes)]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()
        if ended_processes := [process for process in self._processes if process.ended.done()]:
            process_at_fault = min(ended_processes, key=lambda process: process.code == GROUP_BROKEN_STATUS)
            raise _with_last_lines(process_at_fault, process_at_fault.ended.result())
        if error := task.exception():
            raise _with_last_lines(self._processes[0], str(error))

    async def _probe(self, route: str, timeout_s: float) -> int:
        """Return the HTTP status of a route, or 0 if no answer comes."""
        url = self.layout.url(self.replica)
        headers = self._shared.make_probe_headers(self.replica)
        status, body = await self._rank_0_link.call("look", url=url, route=route, timeout_s=timeout_s, headers=headers)
        self.engine = body.get("engine", self.engine)
        return int(status)

    async def _become_ready(self) -> None:
        service = self.replica.service
        deadlines = self.layout.cluster.deadlines
        access = {
            "url": self.layout.url(self.replica),
            "key_file": self.layout.api_key_file(self.replica),
            "allowed_host": service.option("--allowed-host"),
        }
        try:
            async with asyncio.timeout(deadlines.load_s):
                route = "/health" if service.kind == VLLM else "/ready"
                while await self._probe(route, deadlines.health_s) != 200:
                    await asyncio.sleep(POLL_S)
                max_test_requests = 0 if service.kind == WORKER else MAX_TEST_REQUESTS
                for _ in range(max_test_requests):
                    if await self._rank_0_link.call("token", **access, timeout_s=deadlines.load_s):
                        break
                    await asyncio.sleep(PROBE_INTERVAL_S)
                if service.is_group:
                    names = await self._rank_0_link.call("names", **access, timeout_s=deadlines.health_s)
                    self._model_names = names and tuple(names)
                    await self.read_keys()
        except TimeoutError:
            raise UserError(f"was not ready after {deadlines.load_s} s (deadlines.load_s)") from None

    async def _watch(self) -> None:
        """Check the replica's health until that fails.

        Nobody else notices a single process that hangs, and its clients would wait forever.
        """
        if self.replica.service.kind == LENDER:
            await asyncio.Event().wait()
        routes = ["/health"] if self.replica.service.kind == VLLM else ["/ready", "/health"]
        clock = asyncio.get_running_loop().time  # it excludes the time that the launcher was suspended
        while True:
            health_s = self.layout.cluster.deadlines.health_s
            deadline_s = clock() + health_s
            await asyncio.sleep(PROBE_INTERVAL_S)
            status = await self._probe(routes[0], health_s)
            self.state = "running" if status == 200 else "not ready"
            if status:  # if this answer is late, the link to the host has delayed it
                deadline_s = clock() + health_s
            while status != 200:
                await asyncio.sleep(POLL_S)
                if (remaining_s := deadline_s - clock()) <= 0:
                    raise UserError(f"has not been healthy for {health_s} s (deadlines.health_s)")
                status = await self._probe(routes[-1], remaining_s)

    @property
    def _restart_policy(self) -> RestartPolicy:
        limit = self.layout.cluster.restart
        max_restarts = limit.attempts if limit.is_limited else math.inf
        return RestartPolicy(delays_s=RESTART_DELAYS_S, window_s=limit.within_s, max_restarts=max_restarts)

    async def _keep_running(self, *, is_down: bool = False) -> None:
        say = self._shared.say
        failures = FailureHistory()
        earlier_identity = ModelIdentity()
        while True:
            try:
                if is_down:
                    await self._attempt()
                    admit(self._shared, self)
                identity = ModelIdentity.from_facts(self.engine)
                if parts := describe_difference(earlier_identity, identity):
                    say(f"warning: {self.name} has loaded other {parts} than before, since their files have changed")
                earlier_identity = identity
                await self._while_alive(self._watch())
            except UserError as error:
                self.state = "restarting"
                self.failure_reason = str(error)
            say(self.failure_reason)
            await self._stop_remaining_ranks()
            is_down = True
            delay_s = failures.record(self._restart_policy, time.monotonic())
            if delay_s is None:
                limit = self.layout.cluster.restart
                self.state = "failed"
                say(f"{self.name} stays down after {limit.attempts} restarts within {limit.within_s} s")
                return
            await asyncio.sleep(delay_s)
            await self._await_hosts()
            self.restarts += 1
            say(f"starting {self.name} again")

    async def _stop_remaining_ranks(self) -> None:
        ends = [process.ended for process in self._processes]
        # If the others have given up on rank 0, only its death frees its clients.
        if any(process.ended.done() and process.code != GROUP_BROKEN_STATUS for process in self._processes):
            await asyncio.wait(ends[:1], timeout=RANK_EXIT_GRACE_S)
        elif any(end.done() for end in ends):
            await asyncio.wait(ends[:1], timeout=RANK_EXIT_GRACE_S / 4)
        try:
            await self._stop_processes(grace_s=0)
        except UserError as error:
            self._shared.say(str(error))

    async def _await_hosts(self) -> None:
        """Wait until all hosts are connected, so that a host's reboot uses up no restart attempts."""
        for host in self.replica.ranks:
            while True:
                try:
                    await self._shared.links[host].connect()
                    break
                except UserError as error:
                    self.state = "waiting"
                    self.failure_reason = f"host {host}: {error}"
                    await asyncio.sleep(RECONNECT_S)

    async def _stop_processes(self, grace_s: float) -> None:
        """Stop the replica's processes, and kill any that outlasts `grace_s`. Raises UserError if that fails."""
        self.is_admitted = False  # the next processes may find other files
        self.objection = ""
        self._shared.wake_routers()
        live_processes = [process for process in self._processes if not process.ended.done()]
        calls = (process.link.call("stop", number=process.number, grace_s=grace_s) for process in live_processes)
        results = await asyncio.gather(*calls, return_exceptions=True)
        self.engine = {}
        for process, error in zip(live_processes, results, strict=True):
            if error:
                raise UserError(f"{process.role} (process {process.pid} on {process.link.host.name}) may live: {error}")


async def start_together(runners: Collection[ReplicaRunner], advice: ReplicaKvAdvice | None = None) -> None:
    """Start these replicas at once, and return when all are ready. Raises the UserError of the first that fails."""
    starts = [asyncio.create_task(runner.start(advice)) for runner in runners]
    try:
        await asyncio.gather(*starts)
    finally:
        for start in starts:
            start.cancel()


def admit(
    shared: ClusterContext,
    runner: ReplicaRunner,
    outdated: Collection[ReplicaRunner] = (),
    *,
    despite_objection: bool = False,
) -> None:
    """Admit a ready replica to the router if it is consistent with the serving replicas that are not `outdated`."""
    if runner.backend_id is None or runner.is_admitted or not runner.is_serving:
        return
    routed_runners = [other for other in shared.runners if other.is_routed and other.state == "running"]
    peers = [other for other in routed_runners if other not in outdated]
    objection = find_objection(runner.profile, [peer.profile for peer in peers], runner.admitted_profile, shared.remedy)
    if objection and not despite_objection:
        if not runner.objection:
            shared.say(f"warning: {runner.name} gets no requests, because {objection}")
        runner.objection = objection
        return
    if objection:
        shared.say(f"warning: {runner.name} gets requests, although {objection}")
    elif runner.objection:
        shared.say(f"{runner.name} gets requests now")
    runner.objection = ""
    runner.is_admitted = True
    runner.admitted_profile = runner.profile
    shared.wake_routers()


def _with_last_lines(process: RoleProcess, failure: str) -> UserError:
    return UserError("\n  | ".join([f"{process.role} on {process.link.host.name} {failure}", *process.tail]))

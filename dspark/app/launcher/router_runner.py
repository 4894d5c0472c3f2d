"""Keeps the router running, and keeps it informed of the replicas that take requests."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from dspark.app.launcher.cluster import ROUTER, Cluster, Replica
from dspark.app.launcher.host_link import Process
from dspark.app.launcher.replica_runner import PROBE_INTERVAL_S, ReplicaRunner, Shared
from dspark.app.launcher.role_commands import Command, Layout
from dspark.app.launcher.state import POLL_S
from dspark.app.router.config import SEATS
from dspark.app.router.control import SeatStatus
from dspark.errors import UserError
from dspark.process.children.restart import RestartPolicy

ROUTER_RESTARTS = RestartPolicy(delays_s=(0, 0, 1, 2, 4), window_s=60)
"""The router is never given up, and never waits long: no client is served without it, and its start costs little."""


class RouterRunner(ReplicaRunner):
    """Runs the router. It uses every group that `is_routed`, also after its own restart."""

    def __init__(self, replica: Replica, layout: Layout, shared: Shared) -> None:
        super().__init__(replica, layout, shared)
        self._seats: dict[int | None, SeatStatus] = {}
        self._updating = asyncio.Lock()

    def record(self) -> dict[str, object]:
        return super().record() | {"seats": list(self._seats.values()) if self.is_serving else []}

    async def wait_until_used(self, group: ReplicaRunner) -> None:
        """Return when the router sends requests to a listed group, and finds it healthy. Raises UserError."""
        deadline = time.monotonic() + self.layout.cluster.deadlines.join_s
        while not (await self._try_to_update() and self._is_using(group)):
            if time.monotonic() > deadline:
                raise UserError(f"the router does not reach {group.name} at {group.address}: see `dspark logs router`")
            await asyncio.sleep(POLL_S)

    async def wait_until_idle(self, group: ReplicaRunner, timeout_s: float) -> None:
        """Take an unlisted group out of the router, and wait at most `timeout_s` for its open requests to end."""
        deadline = time.monotonic() + timeout_s
        # A router that is down has no open requests, and starts again without this group.
        while await self._try_to_update() and group.seat in self._seats and time.monotonic() < deadline:
            await asyncio.sleep(2 * POLL_S)

    def _is_using(self, group: ReplicaRunner) -> bool:
        return group.seat in self._seats and self._seats[group.seat]["is_up"]

    def _wanted_seats(self) -> dict[int, str]:
        return {one.seat: one.address for one in self._shared.runners if one.seat is not None and one.is_routed}

    @property
    def _restart_policy(self) -> RestartPolicy:
        return ROUTER_RESTARTS

    async def _try_to_update(self) -> bool:
        """Send the current replicas to the router, read its statistics, and return whether it has answered."""
        folder = self.layout.sites[self.replica.ranks[0]].state
        async with self._updating:  # or an outdated list could arrive last
            with suppress(UserError):
                seats = await self._leader.call("route", folder=folder, replicas=list(self._wanted_seats().items()))
                self._seats = {status["seat"]: status for status in seats}
                return True
        return False

    def _command(self, rank: int) -> Command:
        return self.layout.router_command(self.replica, self._wanted_seats())

    async def _stop_process(self, process: Process, grace_s: float) -> None:
        # HAProxy finishes its streams after SIGUSR1, and cuts them after SIGTERM.
        await process.link.call("stop", number=process.number, grace_s=grace_s, signal_name="SIGUSR1")

    async def _wait_for_answer(self, timeout_s: int, deadline_name: str) -> None:
        deadline = time.monotonic() + timeout_s
        while not await self._try_to_update():
            if time.monotonic() > deadline:
                raise UserError(f"has not answered for {timeout_s} s (deadlines.{deadline_name})")
            await asyncio.sleep(POLL_S)

    async def _become_ready(self) -> None:
        await self._wait_for_answer(self.layout.cluster.deadlines.load_s, "load_s")

    async def _watch(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * PROBE_INTERVAL_S):
                    await self._shared.seats_changed.wait()
            self._shared.seats_changed.clear()
            await self._wait_for_answer(self.layout.cluster.deadlines.health_s, "health_s")


def find_router(shared: Shared) -> RouterRunner | None:
    """Return the runner of the cluster's router, if it has one."""
    return next((runner for runner in shared.runners if isinstance(runner, RouterRunner)), None)


def add_runner(replica: Replica, layout: Layout, shared: Shared) -> ReplicaRunner:
    """Add the runner of any replica to the cluster, without starting it."""
    kind = RouterRunner if replica.service.kind == ROUTER else ReplicaRunner
    runner = kind(replica, layout, shared)
    update_seat(runner, layout.cluster, shared)
    shared.runners.append(runner)
    return runner


def update_seat(runner: ReplicaRunner, cluster: Cluster, shared: Shared) -> None:
    """Give a replica a seat if `cluster` puts it behind the router, and take its seat away if not."""
    if cluster.router is None or runner.replica.service.name not in cluster.router.routes_to:
        runner.seat = None
        runner.is_admitted = False
        runner.objection = ""
    elif runner.seat is None:
        free_seats = set(range(SEATS)) - {other.seat for other in shared.runners}
        if not free_seats:
            raise UserError(f"the router has {SEATS} replicas already: remove the old ones in a step of their own")
        runner.seat = min(free_seats)

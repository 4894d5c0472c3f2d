"""Carries out `dspark apply` and `dspark restart` in a running cluster.

Invariants:

- Nothing changes before the file is valid, and the hosts have passed their preflight.
- Capacity is added before any is taken away, and only one replica is replaced at a time.
- A replica that does not come up gets its old settings back, or is removed if it is new. The rollout stops there.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from dspark.app.launcher import membership
from dspark.app.launcher.backends import Backend
from dspark.app.launcher.changes import Match, plan, usable_ports
from dspark.app.launcher.cluster import Cluster, Replica
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.replica_runner import ReplicaRunner, Shared
from dspark.app.launcher.role_commands import Layout
from dspark.app.launcher.router_runner import add_runner, update_seat
from dspark.errors import UserError


class Rollout:
    """One change of the running cluster, towards `cluster`. The constructor and all methods raise UserError."""

    def __init__(self, shared: Shared, backend: Backend, cluster: Cluster) -> None:
        self._shared = shared
        self._backend = backend
        self._cluster = cluster
        self._changes = plan(shared.runners, cluster)
        self._layout = self._changes.inherit_layout()
        self._outdated: list[ReplicaRunner] = []

    def describe(self) -> None:
        """Say what `apply` would change."""
        for line in self._changes.describe() or ["nothing to change"]:
            self._shared.say(f"plan: {line}")
        self._warn_of_outage(self._changes.replaced)

    async def apply(self) -> None:
        """Add, replace and remove replicas until the cluster matches its file."""
        changes = self._changes
        self.describe()
        self._outdated = [*changes.removed, *(match.runner for match in changes.replaced)]
        starting = [*changes.added, *(match.replica for match in changes.replaced)]
        async with self._prepared_hosts(starting, "nothing was changed"):
            self._rename_runners()
            for groups in (False, True):  # a new group needs its workers, its lenders and the router
                await self._add([replica for replica in changes.added if replica.service.is_group == groups])
                await self._replace([one for one in changes.replaced if one.replica.service.is_group == groups])
            for match in changes.matches:
                await self._update_in_place(match)
            for groups in (True, False):  # a group's last requests still need them too
                leaving = [runner for runner in changes.removed if runner.replica.service.is_group == groups]
                _raise_first_error(await asyncio.gather(*map(self._remove, leaving), return_exceptions=True))
        self._shared.say(f"{self._cluster.name} matches {self._cluster.file}")

    async def restart(self, role: str) -> None:
        """Replace a service or a replica. If `role` names a rank, its whole replica restarts."""
        changes = self._changes
        keeps_ports = all(
            usable_ports(one.replica, one.runner).keys() == one.replica.ports.keys() for one in changes.matches
        )
        if changes.added or changes.removed or not keeps_ports:
            file = self._cluster.file
            raise UserError(f"{file}: hosts, ranks or ports have changed: run `dspark apply {file}`")
        chosen = [
            one for one in changes.matches if role in (one.replica.service.name, one.runner.name, *one.runner.roles)
        ]
        if not chosen:
            names = dict.fromkeys([*self._cluster.services, *(runner.name for runner in self._shared.runners)])
            raise UserError(f"no role is named {role}: use {', '.join(names)}")
        self._warn_of_outage(chosen)
        async with self._prepared_hosts([match.replica for match in chosen], "nothing was restarted"):
            await self._replace(chosen)

    def _warn_of_outage(self, replaced: Sequence[Match]) -> None:
        routed = self._cluster.routed_replicas
        for match in replaced:
            is_only_one = routed == [match.replica] or match.replica.service is self._cluster.router
            if is_only_one and match.runner.is_serving:
                self._shared.say(
                    f"warning: new requests fail while {match.runner.name} restarts, since it is the only one"
                )

    @asynccontextmanager
    async def _prepared_hosts(self, starting: Sequence[Replica], refusal: str) -> AsyncIterator[None]:
        """Get and check the hosts of the replicas that will start. Afterwards, release whatever is left unused."""
        links = self._shared.links
        try:
            for name, host in self._cluster.hosts.items():
                if name not in links:
                    await self._backend.add_host(self._cluster, name)
                    links[name] = HostLink(host, self._backend)
            preflight = Preflight(self._cluster, links)
            preflight.layout = self._layout
            await preflight.run(self._backend.hints, self._hosts_to_check(starting))
            await asyncio.gather(*(link.call("hand_over") for link in links.values()), return_exceptions=True)
            if preflight.failed:
                raise UserError(f"{refusal}:\n{preflight.text()}")
            for warning in preflight.warnings():
                self._shared.say(f"warning: {warning}")
            yield
        finally:
            await self._release_unused()

    def _hosts_to_check(self, starting: Sequence[Replica]) -> set[str]:
        """Return the hosts of these replicas and of their live partners. Another host may be down without harm."""
        services = {replica.service.name for replica in starting}
        pools = {pool for replica in starting for pool in replica.service.pools}
        hosts = {host for replica in starting for host in replica.ranks}
        for match in self._changes.matches:
            service = match.replica.service
            is_partner = service.name in pools or services.intersection([*service.pools, *service.routes_to])
            if (is_partner or service.pools != match.runner.pools) and match.runner.state != "waiting":
                hosts.update(host for host in match.replica.ranks if self._shared.links[host].is_up)
        return hosts

    async def _release_unused(self) -> None:
        for host, link in list(self._shared.links.items()):
            runners = [runner for runner in self._shared.runners if host in runner.replica.ranks]
            ports = (runner.layout.ports.get(runner.replica.name, {}) for runner in runners)
            link.keep_only_ports({port for by_key in ports for port in by_key.values()})
            if not runners:
                await link.close()
                del self._shared.links[host]
                self._backend.release_host(host)

    def _rename_runners(self) -> None:
        """Give the replicas their names in the file. One that will be removed gives way to its namesake."""
        taken = {replica.name for replica in self._cluster.replicas}
        for runner in self._changes.removed:
            while runner.name in taken:
                runner.rename(f"{runner.name}-old")
            taken.add(runner.name)
        for match in self._changes.matches:
            match.runner.rename(match.replica.name)

    async def _add(self, replicas: Sequence[Replica]) -> None:
        _raise_first_error(await asyncio.gather(*map(self._add_one, replicas), return_exceptions=True))

    async def _add_one(self, replica: Replica) -> None:
        self._shared.say(f"adding {replica.name}")
        runner = add_runner(replica, self._layout, self._shared)
        runner.listed = False
        try:
            await runner.start()
            await membership.enter_service(self._shared, runner, self._outdated)
        except UserError as error:
            await self._remove(runner)
            raise UserError(f"the rollout has stopped without {replica.name}, because {error}") from None

    async def _remove(self, runner: ReplicaRunner) -> None:
        self._shared.say(f"removing {runner.name}")
        await membership.leave_service(self._shared, runner)
        self._shared.runners.remove(runner)

    async def _replace(self, matches: Sequence[Match]) -> None:
        # Those that are down come first, so that the last healthy replica is not stopped before they are back.
        for match in sorted(matches, key=lambda match: match.runner.is_serving):
            runner = match.runner
            old_settings = (runner.replica, runner.layout, runner.pools)
            self._shared.say(f"replacing {runner.name}")
            try:
                await self._restart_with(runner, match.replica, self._layout, match.replica.service.pools)
            except UserError as error:
                self._shared.say(f"{runner.name} did not come up: going back to its old settings")
                await self._restart_with(runner, *old_settings)
                raise UserError(f"{runner.name} runs with its old settings again, because {error}") from None
            finally:
                if not runner.listed:  # a host was lost midway: the other groups must not lose the worker for that
                    runner.listed = True
                    groups = membership.groups_of(self._shared, runner.replica.service.name)
                    await asyncio.gather(*(group.write_workers() for group in groups), return_exceptions=True)

    async def _restart_with(
        self, runner: ReplicaRunner, replica: Replica, layout: Layout, pools: tuple[str, ...]
    ) -> None:
        await membership.leave_service(self._shared, runner, self._outdated)
        runner.replica = replica
        runner.layout = layout
        runner.pools = pools
        await runner.start()
        await membership.enter_service(self._shared, runner, self._outdated)

    async def _update_in_place(self, match: Match) -> None:
        """Give a replica the settings that need no restart."""
        runner = match.runner
        cluster = replace(runner.layout.cluster, deadlines=self._cluster.deadlines, restart=self._cluster.restart)
        runner.layout = replace(runner.layout, cluster=cluster)
        if runner.pools != match.replica.service.pools:
            runner.pools = match.replica.service.pools
            with suppress(UserError):  # a group whose host is lost writes the file when it starts again
                await runner.write_workers()
        was_routed = runner.seat is not None
        update_seat(runner, self._cluster, self._shared)
        if runner.seat is not None and not was_routed and runner.is_serving:
            await membership.enter_service(self._shared, runner)


def _raise_first_error(results: Sequence[BaseException | None]) -> None:
    for result in results:
        if result is not None:
            raise result

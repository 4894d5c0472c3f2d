"""Carries out `dspark apply` and `dspark restart` in a running cluster.

A *runner* (`ReplicaRunner`) keeps one replica running. *Preflight* checks the hosts, and a *successor* is a new replica
that starts beside the replica that it replaces.

Invariants:

- Nothing changes before the file is valid, and the hosts have passed their preflight.
- Capacity is added before any is taken away, and replicas are replaced in turn, never together.
- If `successors` finds no obstacle, a replica is stopped only after its successor gets requests. The successor then
  takes over that replica's port and its backend id at the router.
- A replica that does not come up gets its old settings back, or is removed if it is new. The rollout stops there.
- An abort treats the current replica in the same way. It never shortens a drain.
- No serving replica is stopped while a peer of its model or pool has gone down since the rollout began.
- A model's last backend is not stopped while another replica is restarting, or is held back as inconsistent.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Coroutine, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from copy import replace
from enum import Enum, auto
from typing import Any

from dspark.app.launcher import advising, alignment, consistency, membership, offers, outages, successors
from dspark.app.launcher.backends import LaunchBackend
from dspark.app.launcher.changes import ClusterChanges, ReplicaMatch, plan, usable_ports
from dspark.app.launcher.cluster import ROUTER, ClusterSpec, ReplicaSpec
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.replica_runner import ClusterContext, ReplicaRunner
from dspark.app.launcher.role_commands import ClusterLayout
from dspark.app.launcher.router_runner import ABORTED, RouterRunner, add_runner, find_routers, update_backend_id
from dspark.app.launcher.state import POLL_S
from dspark.app.serving.common_kv import KvSettings, ReplicaKvAdvice
from dspark.errors import UserError


class _RolloutStage(Enum):
    """The steps of a rollout, in their order. A new group needs its workers, its lenders and the router."""

    WORKERS_AND_LENDERS = auto()
    ROUTER = auto()
    GROUPS = auto()

    @classmethod
    def of(cls, replica: ReplicaSpec) -> _RolloutStage:
        if replica.service.is_group:
            return cls.GROUPS
        return cls.ROUTER if replica.service.kind == ROUTER else cls.WORKERS_AND_LENDERS


class SupervisedRollout:
    """A rolling change of the running cluster, towards `cluster`. The constructor and all methods raise UserError.

    Setting the event `abort` ends the rollout early.
    """

    def __init__(
        self, shared: ClusterContext, backend: LaunchBackend, cluster: ClusterSpec, abort: asyncio.Event
    ) -> None:
        self._abort = abort
        self._shared = shared
        self._backend = backend
        self._cluster = cluster
        self._changes = plan(shared.runners, cluster)
        self._layout = self._changes.inherit_layout()
        self._preflight = Preflight(cluster, shared.links)
        self._preflight.layout = self._layout
        self._outdated: list[ReplicaRunner] = []
        """The replicas that `apply` removes or replaces. It stays empty in a `restart`."""
        self._replaced: set[ReplicaRunner] = set()
        self._expected_up = {runner for runner in shared.runners if runner.is_serving}

    def describe(self) -> None:
        """Say what `apply` would change, as far as that is known without a preflight."""
        self._describe_plan()
        self._warn(*consistency.describe_inconsistent_groups(self._cluster))
        for sole_backend in outages.find_only_routed(self._cluster, self._changes.replaced):
            obstacle = successors.find_obstacle(self._cluster, sole_backend.replica, sole_backend.runner)
            self._warn(outages.describe_only_routed(sole_backend.runner, obstacle))

    def _describe_plan(self) -> None:
        changes = self._changes
        client_warnings = self._describe_for_clients()
        # Unchanged replicas may still have to restart, to get the same context length and KV type as the others.
        unchanged_runners = {match.runner for match in changes.matches if not match.differences}
        lines = changes.describe()
        for runners in self._shared.list_models():
            common_settings, misaligned = alignment.find_misaligned(filter(unchanged_runners.__contains__, runners))
            lines += [f"replace {runner.name} (to give it {common_settings})" for runner in misaligned]
        for line in lines or ["nothing to change"]:
            self._shared.say(f"plan: {line}")
        self._warn(*client_warnings, *outages.describe_closed_ports(changes), *changes.describe_larger_shares())
        self._warn(*alignment.describe_context_changes(changes))
        self._warn(*outages.describe_restarts(self._cluster, changes.replaced))

    def _warn(self, *warnings: str) -> None:
        for warning in warnings:
            self._shared.say(f"warning: {warning}")

    async def apply(self) -> None:
        """Add, replace and remove replicas until the cluster matches its file."""
        changes = self._changes
        self._describe_plan()
        async with self._prepared_hosts(changes.starting, "nothing was changed"):
            _plan_for_new_drafters(self._shared, changes, self._preflight)
            self._outdated = [*changes.removed, *(match.runner for match in changes.replaced)]
            await self._warn_of_outage(changes.replaced)
            self._rename_runners()
            for stage in _RolloutStage:
                added_replicas = [replica for replica in changes.added if _RolloutStage.of(replica) == stage]
                await self._add(added_replicas)
                await self._replace([match for match in changes.replaced if _RolloutStage.of(match.replica) == stage])
                # A new router needs backends before the groups are replaced.
                if stage == _RolloutStage.ROUTER and added_replicas:
                    for match in changes.matches:
                        await self._update_backend_id(match)
            for match in changes.matches:
                if match.runner in self._shared.runners:  # or a successor has taken its place
                    await self._update_in_place(match)
            for is_group in (True, False):  # groups first, since their last requests still need the other roles
                leaving_runners = [runner for runner in changes.removed if runner.replica.service.is_group == is_group]
                for runner in leaving_runners:
                    await self._wait_for_peers(runner)
                _raise_first_error(await asyncio.gather(*map(self._remove, leaving_runners), return_exceptions=True))
            await self._align()
        self._shared.say(f"{self._cluster.name} matches {self._cluster.file}")

    async def restart(self, role: str) -> None:
        """Replace a service or a replica. If `role` names a rank, its whole replica restarts."""
        changes = self._changes
        keeps_ports = all(
            usable_ports(self._cluster, match.replica, match.runner).keys() == match.replica.ports.keys()
            for match in changes.matches
        )
        if changes.added or changes.removed or not keeps_ports:
            file = self._cluster.file
            raise UserError(f"{file}: hosts, ranks or ports have changed: run `dspark apply {file}`")
        selected_matches = [
            match
            for match in changes.matches
            if role in (match.replica.service.name, match.runner.name, *match.runner.roles)
        ]
        if not selected_matches:
            names = dict.fromkeys([*self._cluster.services, *(runner.name for runner in self._shared.runners)])
            raise UserError(f"no role is named {role}: use {', '.join(names)}")
        has_routed = any(match.runner.backend_id is not None for match in selected_matches)
        if has_routed:
            self._warn(*self._describe_for_clients())
        self._warn(*outages.describe_restarts(self._cluster, selected_matches))
        async with self._prepared_hosts([match.replica for match in selected_matches], "nothing was restarted"):
            await self._warn_of_outage(selected_matches)
            await self._replace(selected_matches)
            restarted_services = {match.replica.service.name for match in selected_matches}
            for match in changes.matches:
                keeps_pools = match.runner.pools == match.replica.service.pools
                if keeps_pools and restarted_services.intersection(match.runner.pools):
                    _set_drafters_for_next_start(self._cluster, match)
            if has_routed:
                await self._align()

    def _describe_for_clients(self) -> list[str]:
        running_offers = [runner.offer for runner in self._shared.runners if runner.backend_id is not None]
        return offers.describe_change(running_offers, offers.routed_offers(self._cluster))

    async def _warn_of_outage(self, replaced: Sequence[ReplicaMatch]) -> None:
        """Warn if a model's only replica will have to stop before its successor starts."""
        for sole_backend in outages.find_only_routed(self._cluster, replaced):
            room = await successors.measure_room(
                self._shared, self._preflight, sole_backend.replica, sole_backend.runner
            )
            if room.obstacle:
                self._warn(outages.describe_only_routed(sole_backend.runner, room.obstacle))

    @asynccontextmanager
    async def _prepared_hosts(self, starting: Sequence[ReplicaSpec], refusal: str) -> AsyncIterator[None]:
        """Allocate and check the hosts of the replicas that will start. Afterwards, release whatever is unused.

        `refusal` begins the message of the UserError with which a failed check ends the rollout.
        """
        links = self._shared.links
        try:
            for name, host in self._cluster.hosts.items():
                if name not in links:
                    await self._backend.add_host(self._cluster, name)
                    links[name] = HostLink(host, self._backend)
            preflight = self._preflight
            preflight_run = preflight.run(self._backend.hints, self._hosts_to_check(starting), starting)
            try:
                await _run_unless_aborted(self._abort, preflight_run)  # a host may download a model for hours
            except UserError as error:
                raise UserError(f"{refusal}, because {error}") from None
            finally:
                await asyncio.gather(*(link.call("hand_over") for link in links.values()), return_exceptions=True)
            if preflight.failed:
                raise UserError(f"{refusal}:\n{preflight.text()}")
            self._warn(*preflight.warnings())
            self._check_found_names(preflight, starting)
            if self._abort.is_set():
                raise UserError(f"{refusal}, because {ABORTED}")
            self._shared.expect_models_of(self._cluster)
            yield
        finally:
            await _release_unused(self._shared, self._backend)

    def _check_found_names(self, preflight: Preflight, starting: Sequence[ReplicaSpec]) -> None:
        """Refuse a rename that the plan could not see, as when a symbolic link leads to another model now."""
        profiles = [runner.profile for runner in self._shared.runners if runner.is_routed]
        models = self._cluster.routed_models
        has_one_model = len(models) == 1 and not self._shared.tells_models_apart
        for replicas in models:
            wanted_offer = offers.RouterOffer.of(self._cluster, replicas[0])
            peers = [one for one in profiles if has_one_model or offers.count_models([one.offer, wanted_offer]) == 1]
            offers.check_rename(
                [replace(profile.offer, names=profile.names) for profile in peers if profile.names],
                [offer for replica in starting if replica in replicas and (offer := preflight.find_offer(replica))],
            )

    def _hosts_to_check(self, starting: Sequence[ReplicaSpec]) -> set[str]:
        """Return the hosts of these replicas and of the live roles linked to them.

        Any other host may be down without harm.
        """
        services = {replica.service.name for replica in starting}
        pools = {pool for replica in starting for pool in replica.service.pools}
        hosts = {host for replica in starting for host in replica.ranks}
        for match in self._changes.matches:
            service = match.replica.service
            is_partner = service.name in pools or services.intersection([*service.pools, *service.routes_to])
            is_changing = service.pools != match.runner.pools or match in self._changes.getting_new_drafter
            if (is_partner or is_changing) and match.runner.state != "waiting":
                hosts.update(host for host in match.replica.ranks if self._shared.links[host].is_up)
        return hosts

    def _rename_runners(self) -> None:
        """Give the replicas their names in the file. A replica that will be removed is renamed if its name is taken."""
        taken_names = {replica.name for replica in self._cluster.replicas}
        for runner in self._changes.removed:
            _rename_as_old(runner, taken_names)
            taken_names.add(runner.name)
        for match in self._changes.matches:
            match.runner.rename(match.replica.name)

    async def _vacate_ports(self, replica: ReplicaSpec) -> None:
        """Move or remove the roles that listen on the ports of a replica which is about to start."""
        for holder in self._changes.find_port_holders(replica):
            if holder in self._changes.removed:
                await self._remove(holder)
            else:
                await self._replace([match for match in self._changes.matches if match.runner is holder])

    async def _add(self, replicas: Sequence[ReplicaSpec]) -> None:
        for replica in replicas:
            await self._vacate_ports(replica)
        _raise_first_error(await asyncio.gather(*map(self._add_one, replicas), return_exceptions=True))

    async def _add_one(self, replica: ReplicaSpec) -> None:
        self._shared.say(f"adding {replica.name}")
        runner = add_runner(replica, self._layout, self._shared)
        runner.is_listed = False
        try:
            await _run_unless_aborted(self._abort, runner.start(_advise(self._shared, runner)))
            await _run_unless_aborted(self._abort, membership.enter_service(self._shared, runner, self._outdated))
            self._expected_up.add(runner)
        except UserError as error:
            await self._remove(runner)
            raise UserError(f"the rollout has stopped without {replica.name}, because {error}") from None

    async def _remove(self, runner: ReplicaRunner) -> None:
        if runner in self._shared.runners:  # a router may have been removed early, to free its port
            self._shared.say(f"removing {runner.name}")
            await membership.leave_service(self._shared, runner)
            self._shared.runners.remove(runner)

    async def _wait_for_peers(self, runner: ReplicaRunner, *, has_successor: bool = False) -> None:
        """Return when a replica may be stopped, because the peers that must take over its work are up."""
        timeout_s = self._cluster.deadlines.load_s
        deadline = time.monotonic() + timeout_s
        peers = [other for other in _list_peers(self._shared, runner) if other not in self._changes.removed]
        has_announced_wait = False
        while not self._abort.is_set():
            if not runner.is_serving:
                return
            down_peers = [peer for peer in peers if peer in self._expected_up and peer.state != "running"]
            if not down_peers and _is_last_routed(runner, peers):
                behind_router = [peer for peer in peers if peer.backend_id is not None]
                _refuse_held_back(runner, behind_router)
                down_peers = [peer for peer in behind_router if peer.state not in ("failed", "stopped", "waiting")]
                if behind_router and not down_peers and not has_successor:
                    self._warn(f"new requests fail once {runner.name} stops, since no other replica serves")
            if not down_peers:
                return
            names = ", ".join(peer.name for peer in down_peers)
            if time.monotonic() > deadline or any(peer.state == "failed" for peer in down_peers):
                raise UserError(f"the rollout has stopped before {runner.name}, because {names} has gone down")
            if not has_announced_wait:
                self._shared.say(f"waiting up to {timeout_s} s for {names} to come back, before {runner.name} stops")
                has_announced_wait = True
            await asyncio.sleep(POLL_S)
        raise UserError(f"{ABORTED} before {runner.name}")

    async def _replace(self, matches: Sequence[ReplicaMatch]) -> None:
        # Replicas without requests come first, so that the last healthy replica is not stopped before they are back.
        for match in sorted(matches, key=lambda match: match.runner.is_serving and not match.runner.objection):
            runner = match.runner
            if runner in self._replaced:  # it was replaced early, to free a port
                continue
            self._replaced.add(runner)
            await self._vacate_ports(match.replica)
            room = None
            if runner.is_routed and runner.is_serving:
                room = await successors.measure_room(self._shared, self._preflight, match.replica, runner)
            await self._wait_for_peers(runner, has_successor=room is not None and not room.obstacle)
            self._shared.say(f"replacing {runner.name}")
            if isinstance(runner, RouterRunner) and await self._take_over(runner, match.replica):
                continue
            if room is not None:
                obstacle = room.obstacle or await self._hand_to_successor(match, room)
                if not obstacle:
                    continue
                self._shared.say(f"{runner.name} stops before its successor starts, since {obstacle}")
            await self._restart_or_restore(runner, match.replica, self._layout, match.replica.service.pools)

    async def _hand_to_successor(self, match: ReplicaMatch, room: successors.SuccessorRoom) -> str:
        """Start a replica's successor, and remove the replica once that gets requests.

        Return the reason if the replica has to stop first after all, and "" otherwise.
        """
        runners = self._shared.runners
        predecessor = match.runner
        name = predecessor.name
        layout = await successors.reserve_spare_ports(self._shared, self._layout, match.replica, predecessor)
        _rename_as_old(predecessor, {runner.name for runner in runners})
        successor = add_runner(match.replica, layout, self._shared)
        # The next plan matches a service's replicas in this order.
        runners.insert(runners.index(predecessor), runners.pop())
        successor.is_listed = False
        successor.admitted_profile = predecessor.admitted_profile
        successor.checkpoint_record_id = predecessor.checkpoint_record_id
        advice = replace(_advise(self._shared, successor), predecessor_ram_bytes=room.predecessor_ram_bytes)
        try:
            await _run_unless_aborted(self._abort, successor.start(advice))
            if _has_shorter_context(successor, advice):
                await self._remove(successor)
                predecessor.rename(name)
                return f"its host has no RAM for a second copy with {advice.settings}"
            outdated = [*self._outdated, predecessor]
            entering = membership.enter_service(self._shared, successor, outdated, may_differ=True)
            await _run_unless_aborted(self._abort, entering)
        except UserError as error:
            await self._remove(successor)
            predecessor.rename(name)
            raise UserError(f"{name} goes on with its old process and settings, because {error}") from None
        self._expected_up.add(successor)
        try:
            await self._remove(predecessor)
        finally:  # even if their host is lost, since it then starts anew
            successor.layout = replace(successor.layout, ports=self._layout.ports, inherited_port=None)
        self._shared.say(f"{name} has taken over at {successor.address}")
        successor.backend_id = predecessor.backend_id
        await asyncio.gather(*(router.backends.try_to_update() for router in find_routers(self._shared)))
        return ""

    async def _align(self) -> None:
        """Restart the replicas with a longer context or a wider KV cache type than another replica has memory for."""
        for runners in self._shared.list_models():
            common_settings, misaligned = alignment.find_misaligned(runners)
            if misaligned:
                self._warn(alignment.describe_restart(common_settings, misaligned))
            for runner in misaligned:
                await self._wait_for_peers(runner)
                self._shared.say(f"replacing {runner.name}")
                advice = ReplicaKvAdvice(common_settings)
                await self._restart_or_restore(runner, runner.replica, runner.layout, runner.pools, advice)
            self._warn(*alignment.describe_remaining_difference(runners))

    async def _restart_or_restore(
        self,
        runner: ReplicaRunner,
        replica: ReplicaSpec,
        layout: ClusterLayout,
        pools: tuple[str, ...],
        advice: ReplicaKvAdvice | None = None,
    ) -> None:
        """Stop a replica, and start it with these settings. If that fails, it gets its old settings back."""
        old_settings = (runner.replica, runner.layout, runner.pools)
        try:
            await self._restart_with(runner, replica, layout, pools, self._abort, advice)
        except UserError as error:
            self._shared.say(f"{runner.name} did not come up: going back to its old settings")
            try:
                await self._restart_with(runner, *old_settings, abort=asyncio.Event())
            except UserError as second_error:
                if runner.state == "failed":
                    runner.keep_trying()
                raise UserError(
                    f"the rollout has stopped at {runner.name} on {', '.join(runner.replica.ranks)}, because "
                    f"{second_error}\nWhen that is resolved, run `dspark apply` or `dspark restart` again"
                ) from None
            raise UserError(f"{runner.name} runs with its old settings again, because {error}") from None
        finally:
            if not runner.is_listed:  # a host was lost midway: the other groups must not lose the worker for that
                runner.is_listed = True
                groups = membership.groups_of(self._shared, runner.replica.service.name)
                await asyncio.gather(*(group.write_workers() for group in groups), return_exceptions=True)

    async def _take_over(self, router: RouterRunner, replica: ReplicaSpec) -> bool:
        """Replace a router without closing its port, and return False if it needs an ordinary restart."""
        try:
            return await router.take_over(replica, self._layout, self._abort)
        except UserError as error:
            raise UserError(f"{router.name} goes on with its old process and settings, because {error}") from None

    async def _restart_with(
        self,
        runner: ReplicaRunner,
        replica: ReplicaSpec,
        layout: ClusterLayout,
        pools: tuple[str, ...],
        abort: asyncio.Event,
        advice: ReplicaKvAdvice | None = None,
    ) -> None:
        if isinstance(runner, RouterRunner):
            await runner.close_port()
        else:
            await membership.leave_service(self._shared, runner, self._outdated)
        runner.replica = replica
        runner.layout = layout
        runner.pools = pools
        await _run_unless_aborted(abort, runner.start(advice or _advise(self._shared, runner)))
        # A replacement is how the operator brings in new weights, so the first new replica may be inconsistent.
        entering = membership.enter_service(self._shared, runner, self._outdated, may_differ=True)
        await _run_unless_aborted(abort, entering)
        self._expected_up.add(runner)

    async def _update_in_place(self, match: ReplicaMatch) -> None:
        """Give a replica the settings that need no restart."""
        runner = match.runner
        cluster = replace(runner.layout.cluster, deadlines=self._cluster.deadlines, restart=self._cluster.restart)
        runner.layout = replace(runner.layout, cluster=cluster)
        if runner.pools != match.replica.service.pools:
            try:
                changing = membership.change_pools(self._shared, runner, match.replica.service.pools)
                await _run_unless_aborted(self._abort, changing)
            except UserError as error:
                raise UserError(f"{runner.name} goes on with its old pools, because {error}") from None
        _set_drafters_for_next_start(self._cluster, match)
        await self._update_backend_id(match)

    async def _update_backend_id(self, match: ReplicaMatch) -> None:
        runner = match.runner
        was_routed = runner.backend_id is not None
        update_backend_id(runner, self._cluster, self._shared)
        if runner.backend_id is not None and not was_routed and runner.is_serving:
            # If the replica is inconsistent now and about to be replaced, it is admitted after the replacement.
            with suppress(UserError) if match.differences else nullcontext():
                await membership.enter_service(self._shared, runner)


def _plan_for_new_drafters(shared: ClusterContext, changes: ClusterChanges, preflight: Preflight) -> None:
    """Mark a group for replacement if its new drafter reads other taps than the group keeps."""
    for match in changes.getting_new_drafter:
        taps = match.runner.engine.get("tap_layers")  # None while the group restarts
        names = changes.list_new_drafters(match)
        if taps is None or not all(preflight.can_take_drafter(match.replica, name, taps) for name in names):
            match.differences.append("drafter")
            reason = "it does not report its taps now" if taps is None else "its new drafter has other taps"
            shared.say(f"plan: replace {match.runner.name} ({reason})")
            for outage in outages.describe_restarts(changes.cluster, [match]):
                shared.say(f"warning: {outage}")


def _set_drafters_for_next_start(cluster: ClusterSpec, match: ReplicaMatch) -> None:
    """Make a group that kept running use its pools' new drafters at its next start. The old files may be gone then."""
    if match.runner.pools and not match.differences:
        drafters = tuple(cluster.expected_drafters(match.replica.service))
        match.runner.layout = replace(match.runner.layout, later_drafters=drafters)


async def _release_unused(shared: ClusterContext, backend: LaunchBackend) -> None:
    """Release the ports and the hosts that no replica uses."""
    for host, link in list(shared.links.items()):
        runners = [runner for runner in shared.runners if host in runner.replica.ranks]
        ports = (runner.layout.ports.get(runner.replica.name, {}) for runner in runners)
        link.keep_only_ports({port for by_key in ports for port in by_key.values()})
        if not runners:
            await link.close()
            del shared.links[host]
            backend.release_host(host)


def _advise(shared: ClusterContext, runner: ReplicaRunner) -> ReplicaKvAdvice:
    return advising.advise(runner, shared.list_replicas_of_model(runner), runner.layout.cluster)


def _rename_as_old(runner: ReplicaRunner, taken_names: Collection[str]) -> None:
    """Append `-old` to the name of a replica that is about to be removed, until the name is not `taken_names`."""
    while runner.name in taken_names:
        runner.rename(f"{runner.name}-old")


def _has_shorter_context(runner: ReplicaRunner, advice: ReplicaKvAdvice) -> bool:
    """Return whether a replica has chosen a shorter context than it was advised to."""
    chosen_settings = KvSettings.of(runner.engine)
    if chosen_settings is None or advice.settings is None or runner.replica.service.max_context:
        return False
    return chosen_settings.context_tokens < advice.settings.context_tokens


def _list_peers(shared: ClusterContext, runner: ReplicaRunner) -> list[ReplicaRunner]:
    """Return the replicas that get some of the work of `runner` while that is down."""
    same_model = shared.list_replicas_of_model(runner)
    service_name = runner.replica.service.name
    others = [other for other in shared.runners if other is not runner]
    return [other for other in others if other in same_model or other.replica.service.name == service_name]


def _is_last_routed(runner: ReplicaRunner, peers: Sequence[ReplicaRunner]) -> bool:
    """Return whether the router sends requests to `runner`, and to none of its peers."""
    return runner.is_routed and not any(peer.is_routed and peer.state == "running" for peer in peers)


def _refuse_held_back(runner: ReplicaRunner, peers: Sequence[ReplicaRunner]) -> None:
    """Raise UserError if stopping `runner` would leave the endpoint to an inconsistent replica."""
    for peer in peers:
        if peer.objection:
            raise UserError(
                f"the rollout has stopped before {runner.name}, the only replica that gets requests. {peer.name} gets "
                f"none, because {peer.objection}. If it is right as it is, run `dspark restart {peer.name}` first"
            )


async def _run_unless_aborted(abort: asyncio.Event, work: Coroutine[Any, Any, None]) -> None:
    """Await `work`. Cancel it and raise UserError as soon as `abort` is set."""
    if abort.is_set():
        work.close()
        raise UserError(ABORTED)
    task = asyncio.create_task(work)
    abort_wait = asyncio.create_task(abort.wait())
    try:
        await asyncio.wait([task, abort_wait], return_when=asyncio.FIRST_COMPLETED)
    finally:
        abort_wait.cancel()
        task.cancel()
    await asyncio.wait([task])
    if task.cancelled():
        raise UserError(ABORTED)
    task.result()


def _raise_first_error(results: Sequence[BaseException | None]) -> None:
    for result in results:
        if result is not None:
            raise result

"""The launch backend for Ray: a placement group with a bundle per host, and in each bundle an actor.

The actor starts the host's *agent*, the process that runs the cluster's processes there, and relays its stdio.
The launcher's process owns the placement group and the actors, so Ray removes them when it exits, even by a crash.
"""

import asyncio
from contextlib import suppress
from typing import Any

from dspark.app.launcher.backends import CLOSE_S, AgentChannel, LaunchBackend, ProcessChannel
from dspark.app.launcher.cluster import ClusterSpec, HostSpec
from dspark.errors import UserError
from dspark.process.installation.packages import install_command

try:
    import ray
    from ray.exceptions import RayError
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
except ImportError:
    raise UserError(f"backend ray: run `{install_command('ray>=2.40,<3')}`, here and on Ray's nodes") from None


RESOURCE_KINDS = ("CPU", "GPU")


class AgentActor:
    """The Ray actor that starts a host's agent, and relays its stdin and stdout."""

    async def start(self, argv: list[str]) -> str:
        """Start the agent with the command line `argv`, and return the IP address of this node."""
        self._channel = await ProcessChannel.start(argv)
        return str(ray.util.get_node_ip_address())

    async def write(self, line: bytes) -> None:
        self._channel.write(line)

    async def read(self) -> bytes:
        return await self._channel.read()

    async def close(self) -> None:
        await self._channel.close()


class ActorChannel:
    """An `AgentChannel` that reaches the agent through its `AgentActor`."""

    def __init__(self, actor: Any) -> None:
        self._actor = actor

    def write(self, line: bytes) -> None:
        self._actor.write.remote(line)

    async def read(self) -> bytes:
        return bytes(await _await_ray_result(self._actor.read.remote()))

    async def close(self) -> None:
        with suppress(UserError, TimeoutError):  # the actor waits `CLOSE_S` both before and after killing the agent
            await asyncio.wait_for(_await_ray_result(self._actor.close.remote()), 2 * CLOSE_S)
        ray.kill(self._actor)


class RayBackend(LaunchBackend):
    async def allocate(self) -> None:
        cluster = self.cluster
        try:
            ray.init(address=cluster.ray.address, logging_level="error", log_to_driver=False)
        except (OSError, ValueError, RuntimeError, RayError) as error:
            raise UserError(f"ray.address {cluster.ray.address}: {error}") from None
        self._bundle_by_host: dict[str, tuple[Any, int]] = {}
        """The placement group of each host, and the index of its bundle there."""
        await self._reserve(cluster, list(cluster.hosts))

    async def add_host(self, cluster: ClusterSpec, host: str) -> None:
        if host not in self._bundle_by_host:
            await self._reserve(cluster, [host])

    def release_host(self, host: str) -> None:
        # Ray frees only whole placement groups. The initial hosts share one, so they stay reserved for reuse.
        if host not in self.cluster.hosts:  # `add_host` gave this host its own placement group
            group, _ = self._bundle_by_host.pop(host)
            ray.util.remove_placement_group(group)

    async def _reserve(self, cluster: ClusterSpec, hosts: list[str]) -> None:
        """Create one placement group with a bundle for each of `hosts`, and wait until Ray has scheduled it."""
        bundles = [
            {"CPU": max(1, cluster.ray.cpus * len(cluster.ranks_on(host))), "GPU": cluster.gpus_on(host)}
            for host in hosts
        ]
        group = ray.util.placement_group(bundles, strategy="PACK")
        try:
            await asyncio.wait_for(_await_ray_result(group.ready()), cluster.deadlines.join_s)
        except TimeoutError:
            ray.util.remove_placement_group(group)
            free_resources = ray.available_resources()
            summaries = (
                f"{sum(bundle[kind] for bundle in bundles)} {kind} asked, {free_resources.get(kind, 0):g} free"
                for kind in RESOURCE_KINDS
            )
            raise UserError(
                f"Ray found no room in {cluster.deadlines.join_s} s ({'; '.join(summaries)}): "
                "add nodes, or lower ray.cpus"
            ) from None
        self._bundle_by_host |= {host: (group, index) for index, host in enumerate(hosts)}

    async def connect(self, host: HostSpec) -> AgentChannel:
        group, index = self._bundle_by_host[host.name]
        bundle = group.bundle_specs[index]
        strategy = PlacementGroupSchedulingStrategy(group, index)
        actor_class = ray.remote(num_cpus=bundle["CPU"], num_gpus=bundle.get("GPU", 0))(AgentActor)
        actor = actor_class.options(scheduling_strategy=strategy).remote()
        agent_command = self.words(host)
        node_ip = await _await_ray_result(actor.start.remote(agent_command))
        self.hints[host.name] = [node_ip]  # helps to choose the host's network interface
        return ActorChannel(actor)


async def _await_ray_result(reference: Any) -> Any:
    try:
        return await reference
    except RayError as error:
        raise UserError(str(error).strip().splitlines()[-1]) from None

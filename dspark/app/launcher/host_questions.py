"""Runs the host checks that need a separate process, with the exact environment of a single service."""

from collections.abc import Mapping

from dspark.app.launcher import resources
from dspark.app.launcher.cluster import ClusterSpec, ReplicaSpec, ServiceSpec
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.resources import FAIL, OK, WARN, Facts, Finding
from dspark.errors import UserError


class HostQuestions:
    """Queries the hosts for which preflight has collected `facts`."""

    def __init__(self, cluster: ClusterSpec, links: Mapping[str, HostLink], facts: Mapping[str, Facts]) -> None:
        self._cluster = cluster
        self._links = links
        self._facts = facts

    def count_weight_bytes(self, replica: ReplicaSpec, host: str) -> float:
        """Return a lower bound of a replica's weights on a host, or 0 if that is unknown."""
        found = self._facts[host]["services"][replica.service.name]
        return replica.ranks.count(host) * resources.count_weight_bytes(replica, found)

    async def measure_ram(self, replica: ReplicaSpec, host: str, pids: Mapping[str, list[int]]) -> Facts:
        """Return a host's `free_bytes` now, and the `resident_bytes` of these replicas. Raises UserError."""
        return await self._ask(replica.service, host, {"ram": {"pids": pids}})

    async def check_ucx(self, host: str) -> list[Finding]:
        """Check UCX separately for each service with a UCX link on this host, since their `env` may differ."""
        leading = [
            service
            for service in self._cluster.services.values()
            if any(ranks[0] == host for ranks in service.placements)
        ]
        services = [service for service in leading if self._cluster.uses_ucx(service)]
        answers: dict[frozenset[tuple[str, str]], Facts] = {}
        findings = []
        for service in services:
            env = frozenset(service.env.items())
            if env not in answers:
                try:
                    answers[env] = await self._ask(service, host, {"ucx": {}})
                except UserError as error:
                    answers[env] = {"error": f"UCX has crashed or hung: {error}"}
            findings.append(_judge_ucx(service, answers[env]))
        return findings

    async def _ask(self, service: ServiceSpec, host: str, question: dict[str, object]) -> Facts:
        settings = self._cluster.hosts[host]
        env = {**service.env, **settings.env}
        return dict(await self._links[host].call("inspect", python=settings.python, env=env, questions=question))


def _judge_ucx(service: ServiceSpec, answer: Facts) -> Finding:
    if "error" in answer:
        return "ucx", f"{service.name}: {answer['error']} (group and pool both need UCX's variables in `env`)", FAIL
    if "warning" in answer:
        return "ucx", f"{service.name}: {answer['warning']}", WARN
    return "ucx", answer["result"], OK

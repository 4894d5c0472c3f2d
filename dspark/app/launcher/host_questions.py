"""Checks a cluster host's RAM and UCX, each in a separate process with the exact environment of one service.

A *question* is a request to that process, which runs `inspection`, and *facts* are its JSON answer.
"""

from collections.abc import Mapping

from dspark.app.launcher import resources
from dspark.app.launcher.cluster import ClusterSpec, ReplicaSpec, ServiceSpec
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.resources import FAIL, OK, WARN, Facts, Finding
from dspark.errors import UserError


class HostQuestions:
    """Queries the hosts through their `links`. `facts` has each host's answer to the first, general inspection."""

    def __init__(self, cluster: ClusterSpec, links: Mapping[str, HostLink], facts: Mapping[str, Facts]) -> None:
        self._cluster = cluster
        self._links = links
        self._facts = facts

    def count_weight_bytes(self, replica: ReplicaSpec, host: str) -> float:
        """Return a lower bound of a replica's weights on a host, or 0 if that is unknown."""
        service_facts = self._facts[host]["services"][replica.service.name]
        return replica.ranks.count(host) * resources.count_weight_bytes(replica, service_facts)

    async def measure_ram(self, replica: ReplicaSpec, host: str, pids: Mapping[str, list[int]]) -> Facts:
        """Return a host's `free_bytes` now, and the `resident_bytes` of these replicas. Raises UserError."""
        return await self._ask(replica.service, host, {"ram": {"pids": pids}})

    async def check_ucx(self, host: str) -> list[Finding]:
        """Check UCX separately for each service with a UCX link on this host, since their `env` may differ."""
        ucx_services = [service for service in self._cluster.services.values() if self._cluster.uses_ucx(service)]
        services = [service for service in ucx_services if any(ranks[0] == host for ranks in service.placements)]
        answers_by_env: dict[frozenset[tuple[str, str]], Facts] = {}
        findings = []
        for service in services:
            env = frozenset(service.env.items())
            if env not in answers_by_env:
                try:
                    answers_by_env[env] = await self._ask(service, host, {"ucx": {}})
                except UserError as error:
                    answers_by_env[env] = {"error": f"UCX has crashed or hung: {error}"}
            findings.append(_make_ucx_finding(service, answers_by_env[env]))
        return findings

    async def _ask(self, service: ServiceSpec, host: str, question: dict[str, object]) -> Facts:
        host_spec = self._cluster.hosts[host]
        env = {**service.env, **host_spec.env}
        return dict(await self._links[host].call("inspect", python=host_spec.python, env=env, questions=question))


def _make_ucx_finding(service: ServiceSpec, answer: Facts) -> Finding:
    if "error" in answer:
        message = f"{service.name}: {answer['error']} (group and pool both need UCX's variables in `env`)"
        return Finding("ucx", message, FAIL)
    if "warning" in answer:
        return Finding("ucx", f"{service.name}: {answer['warning']}", WARN)
    return Finding("ucx", answer["result"], OK)

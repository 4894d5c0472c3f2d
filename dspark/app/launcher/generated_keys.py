"""The link secret and the API key that the launcher generates for a cluster file that names none.

The link secret protects the connections between verifiers, ranks and workers. A *group* is a service of verifiers.

A service that needs a key gets the usual option, with a path in the placeholder folder `GENERATED`. Each launch backend
maps that folder to a private place, so no secret appears in a command line, a log or a manifest:

- A running `dspark launch` keeps the originals in the cluster's folder, and sends copies to the hosts.
- systemd's units get copies of the same originals as credentials.
- On Kubernetes they are in a Secret.

Both keys outlive the cluster, so clients keep working after a new launch.
"""

import ipaddress
import posixpath
from collections.abc import Collection
from contextlib import suppress
from copy import replace
from pathlib import Path

from dspark.app.launcher import state
from dspark.app.launcher.cluster import GENERATED, LINK_PROTECTIONS, SPARK, WORKER, ClusterSpec, ServiceSpec
from dspark.errors import UserError
from dspark.process.access import secret_files
from dspark.process.access.api_keys import read_key_variable
from dspark_proto.transports.access_file import AccessFile

LINK_SECRET = "link-secret"
API_KEY = "api-key"
ROUTER_SECRET = "router-secret"
"""The secret between the router and its replicas. Only on Kubernetes is it stored with the other two keys."""
_FILE_NAMES = {"--secret-file": LINK_SECRET, "--api-key-file": API_KEY}
_ACCESS_FLAGS = ("--api-key-file", "--no-api-key")


def add_missing(cluster: ClusterSpec) -> ClusterSpec:
    """Return the cluster with a generated key for each unprotected link and endpoint beyond loopback.

    Raises UserError if only some of the router's groups would get an API key.
    """
    services = dict(cluster.services)
    for flag, names in (
        ("--secret-file", _find_services_needing_secret(cluster)),
        ("--api-key-file", _find_services_needing_api_key(cluster)),
    ):
        for name in names:
            path = f"{GENERATED}/{_FILE_NAMES[flag]}"
            services[name] = replace(services[name], options={flag: (path,), **services[name].options})
    return _guard_pools(replace(cluster, services=services))


def _guard_pools(cluster: ClusterSpec) -> ClusterSpec:
    """Return the cluster with an API key for the metrics of each pool for which the user has chosen nothing.

    A pool follows the first group that uses it, so that Prometheus needs a single key.
    """
    services = dict(cluster.services)
    for pool in cluster.services.values():
        if pool.kind != WORKER or _has_chosen_access(cluster, pool):
            continue
        group_options = next((group.options for group in services.values() if pool.name in group.pools), {})
        access = {flag: group_options[flag] for flag in _ACCESS_FLAGS if flag in group_options}
        if not access and _leaves_loopback(cluster):
            access = {"--api-key-file": (f"{GENERATED}/{API_KEY}",)}
        services[pool.name] = replace(pool, options={**access, **pool.options})
    return replace(cluster, services=services)


def is_generated(path: str | None) -> bool:
    """Return whether the value of an option stands for a generated key."""
    return path is not None and posixpath.dirname(path) == GENERATED


def list_names(services: Collection[ServiceSpec]) -> list[str]:
    """Return the file names of the generated keys that any of these services uses."""
    return [
        name for flag, name in _FILE_NAMES.items() if any(is_generated(service.option(flag)) for service in services)
    ]


def list_names_on(cluster: ClusterSpec, host: str) -> list[str]:
    """Return the file names of the generated keys that a host needs."""
    return list_names([replica.service for replica in cluster.replicas if host in replica.ranks])


def original(cluster_name: str, file_name: str) -> Path:
    """Return the file on the launcher's machine that holds a generated key."""
    return state.ClusterFolder(cluster_name).path / file_name


def read_or_create(cluster_name: str, file_name: str) -> str:
    """Return the text of a key's original file, which is generated at its first use. Raises UserError."""
    path = original(cluster_name, file_name)
    try:
        secret_files.create_if_missing(path)
        return path.read_text("utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{path}: {error}: delete that file, or set XDG_STATE_HOME to a folder of yours") from None


class OriginalKeys:
    """Follows the original files of a cluster's generated keys, for the hosts' copies."""

    def __init__(self, cluster_name: str) -> None:
        self._link_secret = original(cluster_name, LINK_SECRET)
        # The roles judge the lines, and log their flaws.
        self._api_keys = AccessFile(original(cluster_name, API_KEY), lambda lines: ([line.text for line in lines], []))

    def read(self, file_name: str) -> str | None:
        """Return the text that the copies must have, or None if they are to stay as they are."""
        if file_name == API_KEY:
            # An empty copy would begin a second grace period on its host.
            return "".join(f"{line}\n" for line in self._api_keys.current()) or "# no keys\n"
        with suppress(OSError, UnicodeDecodeError):
            return self._link_secret.read_text("utf-8") or None
        return None


def describe_access(cluster: ClusterSpec, key_place: str) -> list[str]:
    """Return the start-up messages about endpoints beyond loopback. `key_place` says where a generated API key is."""
    lines = [f"the API key: {key_place}"] if API_KEY in list_names(cluster.services.values()) else []
    router = cluster.router
    has_tls = router is not None and "--tls-certificate" in router.options
    routed_with_tls = router.routes_to if router and has_tls else ()
    groups = [service for service in cluster.services.values() if service.is_group]
    exposed_groups = [group for group in groups if _is_exposed(cluster, group)]
    if any(group.name not in routed_with_tls for group in exposed_groups):
        lines.append("the endpoint is plain HTTP, so the network can read requests: give `router` a `tls_certificate`")
    if keyless_groups := [group.name for group in exposed_groups if "--no-api-key" in group.options]:
        names = ", ".join(keyless_groups)
        lines.append(f"warning: whoever reaches {names} may use it, since the file says `no_api_key`")
    return lines


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_network(address).is_loopback
    except ValueError:
        return address == "localhost"


def _leaves_loopback(cluster: ClusterSpec) -> bool:
    """Return whether any host will listen on an address that other machines can reach."""
    given_addresses = [address for host in cluster.hosts.values() if (address := host.address or cluster.network)]
    return cluster.spans_hosts or not all(map(_is_loopback, given_addresses))


def _is_exposed(cluster: ClusterSpec, group: ServiceSpec) -> bool:
    """Return whether other machines can reach a group's endpoint, directly or through the router."""
    router = cluster.router
    services = (group, router) if router and group.name in router.routes_to else (group,)
    for service in services:
        listen_host = service.option("--host") if cluster.backend != "kubernetes" else None
        is_reachable = (not _is_loopback(listen_host)) if listen_host else _leaves_loopback(cluster)
        if is_reachable:
            return True
    return False


def _find_services_needing_api_key(cluster: ClusterSpec) -> set[str]:
    """Return the groups that need a generated API key. The router and its groups must take the same keys."""
    groups = {name: service for name, service in cluster.services.items() if service.is_group}
    exposed_names = {name for name, group in groups.items() if _is_exposed(cluster, group)}
    if cluster.router and exposed_names.intersection(cluster.router.routes_to):
        exposed_names.update(cluster.router.routes_to)
    names = {name for name in exposed_names if not _has_chosen_access(cluster, groups[name])}
    if cluster.router and (guarded_names := names.intersection(cluster.router.routes_to)):
        if open_names := set(cluster.router.routes_to) - guarded_names:
            raise UserError(
                f"behind the router, {min(guarded_names)} would ask for an API key, but not {min(open_names)}: "
                "give `no_api_key` to all of its groups, or to none"
            )
        names.add(cluster.router.name)
    return names


def _has_chosen_access(cluster: ClusterSpec, service: ServiceSpec) -> bool:
    """Return whether the user has given a group or a pool its API keys, or has set `no_api_key`."""
    if any(flag in service.options for flag in _ACCESS_FLAGS):
        return True
    return cluster.backend == "local" and read_key_variable() is not None  # its roles inherit the variable


def _find_services_needing_secret(cluster: ClusterSpec) -> set[str]:
    """Return the services that need the generated link secret, and all services linked to them."""
    services = cluster.services.values()
    names = {service.name for service in services if service.lenders and "--secret-file" not in service.options}
    if _leaves_loopback(cluster):
        for service in services:
            has_ranks = service.kind in (SPARK, WORKER) and len(service.placements[0]) > 1
            is_open_pool = service.kind == WORKER and not LINK_PROTECTIONS & service.options.keys()
            if is_open_pool or (has_ranks and "--secret-file" not in service.options):
                names.add(service.name)
    # Either both ends of a link have the secret or neither has, so add linked services until nothing changes.
    links = [
        {service.name, partner} for service in services for partner in filter(None, (*service.pools, service.lends_to))
    ]
    while linked_names := {name for ends in links if ends & names for name in ends} - names:
        names |= linked_names
    return names

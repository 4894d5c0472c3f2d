"""Finds the API key or status token of a server or cluster that this user runs here, so that clients need no option.

Invariant: either is returned with the URL at which its server listens, and must be sent only there. The URL that the
user typed is not safe: `localhost` also stands for `::1`, where another user can listen on the same port.
"""

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from dspark import system
from dspark.app.instances import recorded_keys, registry
from dspark.app.instances.children import ServerAccess

if TYPE_CHECKING:
    from dspark.app.launcher.state import ClusterFolder


def find_access(url: str) -> ServerAccess:
    """Return the URL and key of this user's server at `url`, or else `url` without a key."""
    if (instance := _find_server(url)) and (key := recorded_keys.read_for_server(instance)):
        return ServerAccess(instance.record.url, key)
    if replica := _find_replica(url):
        from dspark.app.launcher import generated_keys

        replica_url, folder = replica
        if key := recorded_keys.read_from_file(generated_keys.original(folder.name, generated_keys.API_KEY)):
            return ServerAccess(replica_url, key)
    return ServerAccess(url, None)


def find_status_token(url: str) -> tuple[str, str | None]:
    """Return the URL and status token of this user's server at `url`, or else `url` without a token."""
    if instance := _find_server(url):
        return instance.record.url, instance.record.status_token
    if replica := _find_replica(url):
        replica_url, folder = replica
        with suppress(OSError):
            return replica_url, folder.status_token_file.read_text("utf-8")
    return url, None


def _normalize_url(url: str) -> str:
    base_url = re.sub(r"(/v1)?/?$", "", url if "://" in url else f"http://{url}")
    return base_url.replace("://localhost:", "://127.0.0.1:")


def _find_server(url: str) -> registry.ServerInstance | None:
    base_url = _normalize_url(url)
    return next((instance for instance in registry.running() if _listens_at(instance.record, base_url)), None)


def _listens_at(record: registry.InstanceRecord, base_url: str) -> bool:
    if _normalize_url(record.url) == base_url:
        return True
    if not record.listens_on_all_ipv4:
        return False
    from dspark.app.pairing.network.discovery import local_addresses

    return base_url in [f"http://{ip}:{record.port}" for ip in ("0.0.0.0", *local_addresses())]


def _find_replica(url: str) -> tuple[str, ClusterFolder] | None:
    """Return the own URL of a running replica or router, and the folder of its cluster.

    In `url`, the host's name in the cluster file may replace the address.
    """
    if not system.IS_POSIX:
        return None
    from dspark.app.launcher import control

    base_url = _normalize_url(url)
    for folder in control.list_folders():
        for replica in folder.record().get("replicas", {}).values():
            replica_url = replica.get("url", "")
            rank_0: dict[str, str] = next(iter(replica.get("roles", {}).values()), {})
            named_url = re.sub(r"//.*:", f"//{rank_0.get('host')}:", replica_url)
            if base_url in (replica_url, named_url) and control.ClusterControl(folder).is_alive():
                return replica_url, folder
    return None

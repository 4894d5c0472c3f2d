"""Finds the API key of a server or cluster that this user runs here, so that dspark's clients need no option.

Invariant: a key is returned with the URL at which its server listens, and must be sent only there. The URL that the
user typed is not safe: `localhost` also stands for `::1`, where another user can listen on the same port.
"""

import re

from dspark import system
from dspark.app.instances import recorded_keys, registry
from dspark.app.instances.children import ServerAccess


def find_access(url: str) -> ServerAccess:
    """Return the URL and key of this user's server at `url`, or else `url` without a key."""
    base_url = re.sub(r"(/v1)?/?$", "", url if "://" in url else f"http://{url}")
    base_url = _replace_localhost(base_url)
    for instance in registry.running():
        if _listens_at(instance.record, base_url) and (key := recorded_keys.read_for_server(instance)):
            return ServerAccess(instance.record.url, key)
    if system.IS_POSIX and (access := _find_cluster_access(base_url)):
        return access
    return ServerAccess(url, None)


def _replace_localhost(url: str) -> str:
    return url.replace("://localhost:", "://127.0.0.1:")


def _listens_at(record: registry.InstanceRecord, base_url: str) -> bool:
    if _replace_localhost(record.url) == base_url:
        return True
    if not record.listens_on_all_ipv4:
        return False
    from dspark.app.pairing.network.discovery import local_addresses

    return base_url in [f"http://{ip}:{record.port}" for ip in ("0.0.0.0", *local_addresses())]


def _find_cluster_access(base_url: str) -> ServerAccess | None:
    """Find a replica or a router by its URL, in which the host's name in the cluster file may replace the address."""
    from dspark.app.launcher import control, generated_keys

    for folder in control.list_folders():
        for replica in folder.record().get("replicas", {}).values():
            url = replica.get("url", "")
            rank_0: dict[str, str] = next(iter(replica.get("roles", {}).values()), {})
            named_url = re.sub(r"//.*:", f"//{rank_0.get('host')}:", url)
            if base_url in (url, named_url) and control.ClusterControl(folder).is_alive():
                key = recorded_keys.read_from_file(generated_keys.original(folder.name, generated_keys.API_KEY))
                return ServerAccess(url, key) if key else None
    return None

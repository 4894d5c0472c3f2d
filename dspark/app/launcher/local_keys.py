"""Finds the API key of a server or cluster that this user runs here, so that dspark's clients need no option.

Invariant: a key is found only for the URL of the running server that has it, and so is sent to no other.
"""

import re

from dspark import system
from dspark.app.instances import recorded_keys, registry


def find_for_url(url: str) -> str | None:
    """Return a key for the server at `url`, or None if it is not this user's, or has no key that can be sent."""
    base_url = re.sub(r"(/v1)?/?$", "", url if "://" in url else f"http://{url}")
    base_url = base_url.replace("://localhost:", "://127.0.0.1:")
    for instance in registry.running():
        if instance.record.url == base_url:
            return recorded_keys.read_for_server(instance)
    return _find_for_cluster(base_url) if system.IS_POSIX else None


def _find_for_cluster(base_url: str) -> str | None:
    from dspark.app.launcher import control, generated_keys

    for folder in control.list_folders():
        urls = [replica.get("url") for replica in folder.record().get("replicas", {}).values()]
        if base_url in urls and control.Control(folder).is_alive():
            return recorded_keys.read_from_file(generated_keys.original(folder.name, generated_keys.API_KEY))
    return None

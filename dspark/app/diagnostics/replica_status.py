"""The replicas of a server with --data-parallel-size, for `dspark status`.

The router would pass a request for /ready to any one replica. So the server lists their own URLs in its folder.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dspark.app.diagnostics import load_table, pool_table
from dspark.errors import UserError
from dspark.process import shared_files

REPLICAS_FILE = "replicas.json"


def publish(folder: Path, urls: Sequence[str | None]) -> None:
    """Record the URL of each replica, with None for one that is down or loading."""
    with suppress(OSError):  # a full disk must not end the server
        shared_files.replace_text(folder / REPLICAS_FILE, json.dumps(urls))


def fetch(folder: Path, url: str) -> dict[str, Any] | None:
    """Return the facts of the endpoint at `url`, with its `replicas`. Return None if the server has no replicas."""
    try:
        replica_urls = json.loads((folder / REPLICAS_FILE).read_bytes())
    except (OSError, ValueError):
        return None
    return _fetch_facts(url) | {"replicas": [_fetch_facts(replica_url) for replica_url in replica_urls]}


def _fetch_facts(url: str | None) -> dict[str, Any]:
    if url:
        with suppress(UserError):
            return pool_table.fetch(url) | {"url": url}
    return {"ready": False, "url": url}


def is_healthy(facts: Mapping[str, Any]) -> bool:
    """Return whether the endpoint and all its replicas are healthy."""
    return all(map(pool_table.is_healthy, [facts, *facts["replicas"]])) and not have_different_weights(
        facts["replicas"]
    )


def have_different_weights(replicas: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the facts of these replicas show more than one digest of weights."""
    return len({replica["target_identity"] for replica in replicas if "target_identity" in replica}) > 1


def render(facts: Mapping[str, Any]) -> str:
    """Return the endpoint, the table of the replicas' loads, and each replica's workers and alarms."""
    replicas = facts["replicas"]
    ready_count = len([replica for replica in replicas if replica["ready"]])
    heading = f"endpoint: {facts['url']} ({ready_count} of {len(replicas)} replicas are ready)"
    if not facts["ready"]:
        heading += "\nthe endpoint takes no requests now"
    if have_different_weights(replicas):
        heading += "\nwarning: the replicas have different weights, since the model's files have changed: restart it"
        heading += "\nuntil then, a replica that has loaded the new files gets no requests while the others serve"
    loads = [load_table.ReplicaLoad(str(number), replica.get("load"), None) for number, replica in enumerate(replicas)]
    sections = [heading, load_table.render(loads)]
    for number, replica in enumerate(replicas):
        if replica["url"]:
            sections.append(f"replica {number} at {replica['url']}\n{pool_table.render(replica)}")
        else:
            sections.append(f"replica {number} is starting again: the server's log says why")
    return "\n\n".join(filter(None, sections))

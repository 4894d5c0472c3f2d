"""Reports on the replicas of a server with --data-parallel-size, for `dspark status`.

The router would pass a request for /ready to any one replica. So the server lists the replicas' own URLs in its state
folder. A replica's *facts* are the field `engine` of its /ready, and should be equal on all replicas.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dspark.app.diagnostics import load_table, pool_table
from dspark.app.router import control
from dspark.errors import UserError
from dspark.models.identity import ModelIdentity, describe_difference
from dspark.process.files import shared_files

REPLICAS_FILE = "replicas.json"
_FACTS_FROM_MEMORY = {"max_context": "contexts", "kv_cache_dtype": "KV cache types"}
"""The facts that a replica chooses by its free memory, each with its name in a warning."""


def publish(folder: Path, urls: Sequence[str | None]) -> None:
    """Record the URL of each replica, with None for one that is down or loading."""
    with suppress(OSError):  # a full disk must not end the server
        shared_files.replace_text(folder / REPLICAS_FILE, json.dumps(urls))


def fetch(folder: Path, url: str, headers: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the facts of the endpoint at `url`, with its `replicas`. Return None if the server has no replicas."""
    try:
        replica_urls = json.loads((folder / REPLICAS_FILE).read_bytes())
    except OSError, ValueError:
        return None
    facts = fetch_facts(url, headers) | {
        "replicas": [fetch_facts(replica_url, headers) for replica_url in replica_urls]
    }
    with suppress(OSError):  # the router is starting
        facts["waiting_requests"] = control.read_status(str(folder))["waiting_requests"]
    return facts


def fetch_facts(url: str | None, headers: Mapping[str, str]) -> dict[str, Any]:
    """Return the facts of the /ready route at `url`. If that does not answer, they only say that it is not ready."""
    if url:
        with suppress(UserError):
            return pool_table.fetch(url, headers) | {"url": url}
    return {"ready": False, "url": url}


def is_healthy(facts: Mapping[str, Any]) -> bool:
    """Return whether the endpoint and all its replicas are healthy."""
    replicas = facts["replicas"]
    are_alike = not (_compare_models(replicas) or _compare_memory_facts(replicas))
    return are_alike and all(map(pool_table.is_healthy, [facts, *replicas]))


def _compare_models(replicas: Sequence[Mapping[str, Any]]) -> str:
    return describe_difference(*map(ModelIdentity.from_facts, replicas))


def _compare_memory_facts(replicas: Sequence[Mapping[str, Any]]) -> str:
    """Return the titles of the `_FACTS_FROM_MEMORY` in which the replicas differ, as one phrase, or an empty text."""
    return " and ".join(
        title
        for name, title in _FACTS_FROM_MEMORY.items()
        if len({replica[name] for replica in replicas if name in replica}) > 1
    )


def render(facts: Mapping[str, Any]) -> str:
    """Return the endpoint, the table of the replicas' loads, and each replica's workers and alarms."""
    replicas = facts["replicas"]
    ready_count = len([replica for replica in replicas if replica["ready"]])
    heading = f"endpoint: {facts['url']} ({ready_count} of {len(replicas)} replicas are ready)"
    if not facts["ready"]:
        heading += "\nthe endpoint takes no requests now"
    if memory_facts := _compare_memory_facts(replicas):
        heading += (
            f"\nwarning: the replicas have different {memory_facts}: restart with --max-context and --kv-cache-dtype"
        )
    if file_facts := _compare_models(replicas):
        heading += (
            f"\nwarning: the replicas have different {file_facts}, since the model's files have changed: restart it"
        )
        heading += "\nuntil then, a replica that has loaded the new files gets no requests while the others serve"
    loads = [
        load_table.ReplicaLoad(str(number), replica.get("load"), router_status=None)
        for number, replica in enumerate(replicas)
    ]
    sections = [heading, load_table.render(loads) + load_table.describe_queue(facts.get("waiting_requests", 0))]
    for number, replica in enumerate(replicas):
        if replica["url"]:
            sections.append(f"replica {number} at {replica['url']}\n{pool_table.render(replica)}")
        else:
            sections.append(f"replica {number} is starting again: the server's log says why")
    return "\n\n".join(filter(None, sections))

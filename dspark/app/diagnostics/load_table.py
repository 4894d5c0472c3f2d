"""The load and the cache hit rate of each replica as a table, for `dspark status`."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from dspark.process.output.tables import as_columns


class ReplicaLoad(NamedTuple):
    name: str
    load: Mapping[str, float] | None
    """The field `engine.load` of its /ready route. vLLM has none."""
    router_status: Mapping[str, Any] | None
    """The router's status of this replica (`BackendStatus`), or None if no router uses it."""


def render(replicas: Iterable[ReplicaLoad]) -> str:
    """Return the table, with only the rows and columns that have figures. It may be empty."""
    rows = [_cells(replica) for replica in replicas if replica.load or replica.router_status]
    if not rows:
        return ""
    titles = list(dict.fromkeys(title for row in rows for title in row))
    return as_columns([titles, *([row.get(title, "-") for title in titles] for row in rows)], str.ljust)


def describe_queue(waiting_requests: int) -> str:
    """Return the line that follows the table if the router has a queue."""
    return f"\nrequests that wait in the router for a slot: {waiting_requests}" if waiting_requests else ""


def _cells(replica: ReplicaLoad) -> dict[str, object]:
    cells: dict[str, object] = {"REPLICA": replica.name}
    if router_status := replica.router_status:
        cells["ROUTED"] = "yes" if router_status["is_up"] else "no"
        cells["OPEN"] = router_status["open_requests"]
    if load := replica.load:
        cells["RUNNING"] = load["running"]
        cells["WAITING"] = load["waiting"]
        cells["KV CACHE"] = f"{load['kv_cache_usage']:.0%}"
        cells["CACHE HITS"] = f"{load['prefix_cache_hit_rate']:.0%}"
    return cells

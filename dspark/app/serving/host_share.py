"""Divides a host's cores and RAM among the replicas that a cluster file puts on it.

As with --data-parallel-size, they get equal parts, unless the user has chosen otherwise. `dspark launch` only
counts the replicas, and passes that number in `VARIABLE`. Each replica computes its own part, because the host's size
is unknown when a systemd unit is written. During a rolling update, a replica starts beside its *predecessor*.
"""

import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from dspark.app.console import say
from dspark.errors import UserError
from dspark.process.memory import host_memory

if TYPE_CHECKING:
    from dspark.models.engines.engine import ModelEngine

VARIABLE = "DSPARK_REPLICAS_ON_HOST"


def count_replicas(environment: Mapping[str, str] = os.environ) -> int:
    """Return the number of replicas that share this host, including this one."""
    text = environment.get(VARIABLE, "")
    return max(1, int(text)) if text.isdecimal() else 1


def compute_ram_share_bytes(replica_count: int, weight_bytes: float, inherited_bytes: int = 0) -> int:
    """Return the RAM budget of a replica with `weight_bytes` in RAM, whose predecessor will free `inherited_bytes`.

    The budget is a share of the installed RAM, because the free RAM depends on which replica has loaded first.
    """
    installed_bytes = host_memory.free_bytes(steady=True)
    share_bytes = installed_bytes / replica_count
    if weight_bytes > share_bytes:  # the host's other models must be smaller, or share the pages of one mapped file
        share_bytes = weight_bytes + max(installed_bytes - weight_bytes, 0) / replica_count
    return int(min(share_bytes, host_memory.free_bytes() + inherited_bytes))


def plan_within_share[Plan](make_plan: Callable[[], Plan], engine: ModelEngine, inherited_bytes: int = 0) -> Plan:
    """Plan for this replica's part of the RAM, or for all of it if the user's settings need more. Raises UserError.

    `inherited_bytes` count as free, since the predecessor that holds them ends as soon as this replica serves.
    """
    replica_count = count_replicas()
    if replica_count == 1 and not inherited_bytes:
        return make_plan()
    footprint = engine.footprint()
    weight_bytes = 0 if footprint.on_gpu else footprint.weight_bytes
    share_bytes = compute_ram_share_bytes(replica_count, weight_bytes, inherited_bytes)
    host_memory.assign_share(share_bytes)
    try:
        return make_plan()
    except UserError:
        pass
    finally:
        host_memory.assign_share(None)
    plan = make_plan()
    say(
        f"warning: this replica's settings need more than its {share_bytes / 2**30:.1f} GiB of RAM, so the "
        f"{replica_count} replicas of this host may run out of memory together"
    )
    return plan

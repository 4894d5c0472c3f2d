"""The messages that say why a guest does not compute, or why the target cannot be loaded.

A *layout* splits the target across the server and its guests, as tensor-parallel ranks or as pipeline stages.
"""

import math
from collections.abc import Collection, Mapping
from copy import replace

from dspark.app.pairing.compute.control import MAX_GUESTS
from dspark.app.pairing.compute.layouts import Layout, LayoutPlanner, MeasuredGuest, RankLayout, list_names
from dspark.startup.memory_use import GIB

_TO_RUN_JOIN = "to run `dspark join --compute`"


def explain_refusal(planner: LayoutPlanner, machine: MeasuredGuest) -> str:
    """Return why no layout with this guest is worthwhile, and what would help."""
    best_layout = planner.predict_best(machine)
    if best_layout is None:
        return f"no part of the model fits its {machine.usable_bytes / GIB:.1f} GiB: it needs {machine.memory_remedy}"
    remedy = planner.suggest_remedy(machine)
    return f"with {machine.link}, splitting the model would make {best_layout.speedup}: {remedy}"


def explain_standby(planner: LayoutPlanner, machine: MeasuredGuest, layout: Layout) -> str:
    """Return why `layout` does not include this guest."""
    reason = "this one would add too little"
    if isinstance(layout, RankLayout) and planner.obstacles.stages:
        reason = f"it takes no further machine, because {planner.obstacles.stages}"
    elif len(layout.guests) == MAX_GUESTS:
        reason = "that is the most"
    elif not planner.obstacles.stages and planner.plan_stages([*layout.guests, machine]) is None:
        fits_memory = planner.plan_stages([*layout.guests, replace(machine, disk_bytes=math.inf)]) is not None
        disk_reason = f"no layer fits this one's disk, as {machine.disk_note}"
        memory_limit = "--memory-gib" if machine.is_memory_capped else "free memory"
        reason = disk_reason if fits_memory else f"no layer is left that fits this one's {memory_limit}"
    return f"the model is split into {layout}, and {reason}"


def explain_shortage(
    present: Collection[MeasuredGuest], missing: Collection[MeasuredGuest], faults: Mapping[str, str]
) -> str:
    """Return why a target that fits no single machine is down.

    The `present` guests are too few, and the `missing` guests were in its last layout. `faults` says, by guest name,
    why other connected guests do not compute.
    """
    if faults:
        causes = "; ".join(f"{name} does not compute, because {fault}" for name, fault in faults.items())
        return f"{causes}. It waits for {' or '.join(faults)} to recover, or another machine {_TO_RUN_JOIN}"
    awaited_machines = f"{list_names(missing)} or another machine" if missing else "a further machine"
    reason = f"the connected machines cannot hold it, so it waits for {awaited_machines} {_TO_RUN_JOIN}"
    for remedy in dict.fromkeys(machine.memory_remedy for machine in present):
        names = list_names([machine for machine in present if machine.memory_remedy == remedy])
        reason += f", or for {remedy} on {names}"
    return reason

"""Whether memory, open files and acceptance are flat after the warm-up. What cannot be checked is a problem, no pass.

Only processes that live from the warm-up to the end are checked, since a restart hides a leak. No check looks at a rate
or a latency, so a busy machine gives the same verdict.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

from dspark.lab.chaos.acceptance import acceptance, fading, thirds
from dspark.lab.chaos.timeline import Moment, Timeline

WARM_UP_S = 20 * 60.0
BOUND_MIB = 8.0
BOUND_SHARE = 0.02
PARTS = 6
"""Workers must have drafts accepted in each of this many parts: prompt lookup alone would keep acceptance high."""
CALM_MIN = 30
ENDPOINT = "endpoint"
LONGER = "run longer, or with a shorter --pause"


def warm_up_s(timeline: Timeline) -> float:
    """Return the length of the warm-up, which is at most a third of the run."""
    return min(WARM_UP_S, timeline.seconds / 3)


def check_endurance(timeline: Timeline) -> dict[str, Any]:
    """The figures and the problems; docs/internals/chaos.md describes the keys."""
    start_s = warm_up_s(timeline)
    warm = [moment for moment in timeline.moments if moment.at_s >= start_s]
    calm = [moment for moment in warm if moment.calm]
    span = {"from_minute": round(start_s / 60, 1), "to_minute": round(max([start_s, *(m.at_s for m in warm)]) / 60, 1)}
    if len(calm) < CALM_MIN:
        problem = "too few samples between faults after the warm-up: run longer, or raise --fault-every"
        return {**span, "processes": {}, "acceptance": [], "problems": [problem]}
    lasting = [name for name in warm[0].processes if _is_alive_throughout(name, warm)]
    processes = {name: _figures(name, calm, timeline.concurrency) for name in lasting}
    totals = [moment.drafts for moment in warm]
    return {
        **span,
        "processes": processes,
        "acceptance": [round(acceptance(*third) or 0.0, 4) for third in thirds(totals)],
        "problems": [*_growing(processes), *fading(totals, LONGER), *_without_workers(warm)],
    }


def _is_alive_throughout(name: str, moments: Sequence[Moment]) -> bool:
    return all(name in m.processes and m.processes[name].pid == moments[0].processes[name].pid for m in moments)


def usual_files(counts: Sequence[int]) -> int:
    """The lower quartile: clients' connections come and go above it, and a link that is down lies below it."""
    return sorted(counts)[len(counts) // 4]


def _figures(name: str, calm: Sequence[Moment], concurrency: int) -> dict[str, float]:
    times = [moment.at_s for moment in calm]
    usages = [moment.processes[name] for moment in calm]
    sizes = [one.mib for one in usages]
    files = [one.open_files for one in usages]
    third = len(calm) // 3
    mib = statistics.fmean(sizes)
    first = usual_files(files[:third])
    last = usual_files(files[-third:])
    return {
        "mib": round(mib, 1),
        "growth_mib": round(statistics.linear_regression(times, sizes).slope * (times[-1] - times[0]), 2),
        "bound_mib": round(max(BOUND_MIB, BOUND_SHARE * mib), 1),
        "files": first,
        "growth_files": last - first,
        "bound_files": concurrency if name == ENDPOINT else 0,  # on a busy machine every client stays connected
    }


def _growing(processes: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    if ENDPOINT not in processes or len(processes) < 2:
        yield "the endpoint and one worker must live from the warm-up to the end, or a leak cannot show"
    for name, row in processes.items():
        for key, unit in (("mib", "MiB"), ("files", "open files")):
            if row[f"growth_{key}"] > row[f"bound_{key}"]:
                yield f"{name} grew by {row[f'growth_{key}']:g} {unit}; the bound is {row[f'bound_{key}']:g}"


def _without_workers(warm: Sequence[Moment]) -> Iterator[str]:
    for start, end in pairwise(warm[part * (len(warm) - 1) // PARTS] for part in range(PARTS + 1)):
        if end.from_workers <= start.from_workers:
            yield f"no draft of a worker was accepted from minute {start.at_s / 60:.1f} to {end.at_s / 60:.1f}"


def endurance_lines(values: Mapping[str, Any]) -> list[str]:
    """The figures of `check_endurance` as a table."""
    span = f"minute {values['from_minute']:g} to {values['to_minute']:g}"
    lines = [f"{span:22}{'MiB':>8}{'growth':>8}{'bound':>8}{'files':>8}{'growth':>8}{'bound':>8}"]
    lines += [f"{name:22}" + "".join(f"{v:>8g}" for v in row.values()) for name, row in values["processes"].items()]
    if values["acceptance"]:
        lines.append(
            "first drafts accepted: {:.1%} in the first third, {:.1%} in the last".format(*values["acceptance"])
        )
    return lines

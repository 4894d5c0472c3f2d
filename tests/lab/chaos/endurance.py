"""Checks that what the processes hold, the disk tier's size and acceptance are flat after the warm-up.

A restart hides a leak, so a process is checked only if it lives from the warm-up to the end, or in the case of the
joined machine for a good part of that time. What cannot be checked is a problem, and no pass. No check looks at a rate
or a latency, so a busy machine gives the same verdict as long as it answers enough requests.

`--scenario endurance` never ends the first worker, so that it lives as long as the verifier. `kill`, `drain` and
`swap_one` hit the last worker, and the faults of links hit all of them. Clients leave more of their streams, and a
fifth of the requests miss the prefix cache, so that it keeps evicting. The verifier has only 2 MiB for the prefix
cache's RAM tier, because a larger memory that fills slowly would look like a leak.

The warm-up is 20 minutes, or a third of a run that is shorter than an hour. After it, these checks hold beside those
that `report` lists:

- Lives: The verifier and at least one worker live to the end. Only such processes are checked.
- Requests: At least 2,048 requests end. The bound on memory is the same for any duration, because the allocator's
  noise is. So a shorter run needs a shorter `--pause` to show the same leak per request.
- Memory: A line fitted to the anonymous memory rises by at most 4 MiB or 2 %, whichever is larger.
- Open files: From the first third to the last, the lower quartile does not rise in a worker. In the verifier it may
  rise by one connection for each client.
- Threads: The same holds for threads.
- Child processes: Their lower quartile does not rise. Those that have ended and were not reaped count too.
- Acceptance: From the first third to the last, the share of proposals whose first draft is accepted falls by at most 5
  % of itself, or by at most four standard errors. Each third needs 100 proposals.
- Workers: In each sixth, a worker's draft is accepted, because prompt lookup alone would keep acceptance high.

What a process holds, and acceptance, count only between faults. With matplotlib installed, the run draws them into
`endurance.svg` of its folder. The samples are written once a second, so `dspark chaos --judge` can check and plot a run
again, also while it goes on.

A run that has not ended shows its figures so far, and exits with 1. In the plot, the last worker has one more open file
after each `swap_one`, because its proxy keeps the old connection until the next `reset` or `half_close`.
"""

import statistics
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import Any

from dspark.soak.acceptance import DraftTotals, acceptance, find_acceptance_drop, thirds
from tests.lab.chaos.prefix_folder import CAPACITY_BYTES
from tests.lab.chaos.process_names import ENDPOINT, IMAGE_DECODER, IMAGE_ENCODER, JOINED_MACHINE, JOINED_WORKER
from tests.lab.chaos.programs import JOINED_ENDURANCE
from tests.lab.chaos.timeline import Moment, Timeline

WARM_UP_S = 20 * 60.0
BOUND_MIB = 4.0
BOUND_SHARE = 0.02
MIN_REQUESTS = 2048
"""The number of requests after the warm-up at which a leak of 2 KiB for each request reaches `BOUND_MIB`."""
PARTS = 6
"""Workers must have drafts accepted in each of this many parts: prompt lookup alone would keep acceptance high."""
CALM_MIN = 30
MIN_JOINED_LIFE_SHARE = 1 / 3
"""The share of the time after the warm-up that the joined machine's processes must live. Later faults end them."""
UNITS = {"mib": "MiB", "files": "open files", "threads": "threads", "children": "child processes"}
"""What is checked in each process, by its key in the result."""
LONGER = "run longer, or with a shorter --pause"


def warm_up_s(timeline: Timeline) -> float:
    """Return the length of the warm-up, which is at most a third of the run."""
    return min(WARM_UP_S, timeline.seconds / 3)


def check_endurance(timeline: Timeline) -> dict[str, Any]:
    """Return the figures and the problems. `report` describes the keys."""
    start_s = warm_up_s(timeline)
    warm = [moment for moment in timeline.moments if moment.at_s >= start_s]
    calm = [moment for moment in warm if moment.calm]
    span = {"from_minute": round(start_s / 60, 1), "to_minute": round(max([start_s, *(m.at_s for m in warm)]) / 60, 1)}
    if len(calm) < CALM_MIN:
        problem = "too few samples between faults after the warm-up: run longer, or raise --fault-every"
        return {**span, "processes": {}, "acceptance": [], "problems": [problem]}
    lives = {name: _list_checked_moments(name, warm) for name in warm[0].processes}
    processes = {name: _figures(name, life, timeline) for name, life in lives.items() if life}
    totals = sum_calm_drafts(warm)
    requests = warm[-1].ended_requests - warm[0].ended_requests
    return {
        **span,
        "requests": requests,
        "processes": processes,
        "acceptance": [round(acceptance(*third) or 0.0, 4) for third in thirds(totals)],
        "problems": [
            *_unchecked(timeline, processes),
            *_underloaded(requests),
            *_growing(processes),
            *_overflowing(timeline.moments),
            *find_acceptance_drop(totals, LONGER),
            *_without_workers(warm),
        ],
    }


def sum_calm_drafts(moments: Sequence[Moment]) -> list[DraftTotals]:
    """Return the running totals of the drafts between faults.

    While no worker drafts, only prompt lookup does, whose acceptance is far higher. So the faults' share of a period
    would otherwise decide its acceptance.
    """
    totals = [DraftTotals(0, 0)]
    for start, end in pairwise(moments):
        proposals, accepted = totals[-1]
        if start.calm and end.calm:
            proposals += end.drafts.proposals - start.drafts.proposals
            accepted += end.drafts.accepted - start.drafts.accepted
        totals.append(DraftTotals(proposals, accepted))
    return totals


def _list_checked_moments(name: str, warm: Sequence[Moment]) -> list[Moment]:
    """Return the samples between faults of the process that has this name at first, or none if it ends too soon."""
    pid = warm[0].processes[name].pid
    life = list(takewhile(lambda moment: name in moment.processes and moment.processes[name].pid == pid, warm))
    min_share = MIN_JOINED_LIFE_SHARE if name in (JOINED_MACHINE, JOINED_WORKER) else 1
    calm = [moment for moment in life if moment.calm]
    return calm if len(life) >= min_share * len(warm) and len(calm) >= CALM_MIN else []


def usual_count(counts: Sequence[int]) -> int:
    """Return the lower quartile. Clients' connections come and go above it, and a link that is down lies below it."""
    return sorted(counts)[len(counts) // 4]


def _figures(name: str, calm: Sequence[Moment], timeline: Timeline) -> dict[str, float]:
    times = [moment.at_s for moment in calm]
    usages = [moment.processes[name] for moment in calm]
    sizes = [one.mib for one in usages]
    mib = statistics.fmean(sizes)
    # On a busy machine every client stays connected, and each may have had a thread of a pool at some time.
    clients = timeline.concurrency if name == ENDPOINT else 0
    connections = timeline.concurrency * timeline.survivors[name] if name in timeline.survivors else clients
    return {
        "mib": round(mib, 1),
        "growth_mib": round(statistics.linear_regression(times, sizes).slope * (times[-1] - times[0]), 2),
        "bound_mib": round(max(BOUND_MIB, BOUND_SHARE * mib), 1),
        **_compare_thirds("files", [one.open_files for one in usages], bound=connections),
        **_compare_thirds("threads", [one.threads for one in usages], bound=clients),
        **_compare_thirds("children", [one.children for one in usages], bound=0),
    }


def _compare_thirds(key: str, counts: Sequence[int], bound: int) -> dict[str, int]:
    third = len(counts) // 3
    first = usual_count(counts[:third])
    last = usual_count(counts[-third:])
    return {key: first, f"growth_{key}": last - first, f"bound_{key}": bound}


def _unchecked(timeline: Timeline, checked: Collection[str]) -> Iterator[str]:
    if timeline.survivors or timeline.program == JOINED_ENDURANCE:
        for name in timeline.survivors or (ENDPOINT, IMAGE_DECODER, IMAGE_ENCODER, JOINED_MACHINE, JOINED_WORKER):
            if name not in checked:
                yield f"{name} has too few samples between faults for a leak to show: it was restarted, or run longer"
    elif ENDPOINT not in checked or not any(name.startswith("worker") for name in checked):
        yield "the endpoint and one worker must live from the warm-up to the end, or a leak cannot show"


def _underloaded(requests: int) -> Iterator[str]:
    if requests < MIN_REQUESTS:
        yield f"{requests:,} requests ended after the warm-up, and a leak needs {MIN_REQUESTS:,} to show: {LONGER}"


def _overflowing(moments: Sequence[Moment]) -> Iterator[str]:
    peak_bytes = max(moment.prefix_folder_bytes or 0 for moment in moments)
    if peak_bytes > CAPACITY_BYTES:
        yield f"the prefix folder grew to {peak_bytes:,} bytes; its limit is {CAPACITY_BYTES:,}"


def _growing(processes: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    for name, row in processes.items():
        for key, unit in UNITS.items():
            if row[f"growth_{key}"] > row[f"bound_{key}"]:
                yield f"{name} grew by {row[f'growth_{key}']:g} {unit}; the bound is {row[f'bound_{key}']:g}"


def _without_workers(warm: Sequence[Moment]) -> Iterator[str]:
    for start, end in pairwise(warm[part * (len(warm) - 1) // PARTS] for part in range(PARTS + 1)):
        if end.from_workers <= start.from_workers:
            yield f"no draft of a worker was accepted from minute {start.at_s / 60:.1f} to {end.at_s / 60:.1f}"


def endurance_lines(values: Mapping[str, Any]) -> list[str]:
    """The figures of `check_endurance` as a table."""
    span = f"minute {values['from_minute']:g} to {values['to_minute']:g}"
    lines = [f"{span:22}" + "".join(f"{title:>10}{'growth':>7}{'bound':>6}" for title in ("MiB", *list(UNITS)[1:]))]
    for name, row in values["processes"].items():
        cells = (f"{row[key]:>10g}{row[f'growth_{key}']:>7g}{row[f'bound_{key}']:>6g}" for key in UNITS)
        lines.append(f"{name:22}" + "".join(cells))
    if "requests" in values:
        lines.append(f"requests after the warm-up: {values['requests']:,}")
    if values["acceptance"]:
        lines.append(
            "first drafts accepted: {:.1%} in the first third, {:.1%} in the last".format(*values["acceptance"])
        )
    return lines

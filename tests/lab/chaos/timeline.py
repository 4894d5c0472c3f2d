"""The samples of a run, read back from its history. The run may still be writing it."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from dspark.bench.metrics_reading import MetricsReading
from dspark.errors import UserError
from dspark.soak.acceptance import DraftTotals
from tests.lab.chaos.judge import exercised
from tests.lab.chaos.programs import ENDURANCE, JOINED_ENDURANCE


class Held(NamedTuple):
    """What a process holds. `children` counts all its descendants, also those that have ended and were not reaped."""

    pid: int
    mib: float
    open_files: int
    threads: int
    children: int


class Moment(NamedTuple):
    """One sample of the living processes, `at_s` after the load began.

    `calm` means that no fault is under way. `from_workers` is the total of accepted tokens without lookup drafts.
    `prefix_folder_bytes` is None without a disk tier. `ended_requests` is the total since the load began.
    """

    at_s: float
    calm: bool
    processes: dict[str, Held]
    drafts: DraftTotals
    from_workers: int
    prefix_folder_bytes: int | None
    ended_requests: int


@dataclass
class Timeline:
    """The samples of a load that was planned to last `seconds`. `faults_s` says when each fault began.

    `survivors` are those of the run's `Program`.
    """

    program: str
    seconds: float
    concurrency: int
    survivors: dict[str, int]
    moments: list[Moment] = field(default_factory=list)
    faults_s: list[float] = field(default_factory=list)


def read_timeline(history: Path) -> Timeline:
    """Read the samples. Raises UserError unless `history` is that of an endurance run whose load has begun."""
    remedy = f"give the --report of a run with --scenario {ENDURANCE} or {JOINED_ENDURANCE}, once its load has begun"
    try:
        with history.open(encoding="utf-8") as file:
            events = (json.loads(line) for line in file if line.endswith("\n"))  # the last may be half written
            load = next((event for event in events if event["event"] == "load"), None)
            if load is None or not (load["program"] in (ENDURANCE, JOINED_ENDURANCE) or load.get("survivors")):
                raise UserError(f"{history} has no samples to judge: {remedy}")
            survivors = dict(load.get("survivors", {}))  # earlier releases did not record them
            timeline = Timeline(load["program"], float(load["seconds"]), int(load["concurrency"]), survivors)
            under_way = 0
            ended_requests = 0
            for event in events:
                at_s = event["at"] - load["at"]
                kind = event["event"]
                if kind == "inject":
                    under_way += 1
                    timeline.faults_s.append(at_s)
                elif kind == "fault":  # logged when the fault has ended
                    under_way -= 1
                elif kind == "request":
                    ended_requests += 1
                elif kind == "sample":
                    timeline.moments.append(_moment(event, at_s, ended_requests, calm=not under_way))
                elif kind == "end":
                    break
    except OSError as error:
        raise UserError(f"{history}: {error.strerror}: {remedy}") from None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(f"{history} is damaged ({error!r}): {remedy}") from None
    return timeline


def _moment(sample: dict[str, Any], at_s: float, ended_requests: int, calm: bool) -> Moment:
    """Parse a sample. Proxies are left out, since they belong to the test and not to the deployment."""
    threads = sample.get("threads", {})  # earlier releases did not record these three
    children = sample.get("children", {})
    memory_kib = sample.get("anonymous_kib", sample["rss_kib"])
    processes = {
        name: Held(
            sample["pids"][name],
            kib / 1024,
            int(sample["open_files"][name]),
            int(threads.get(name, 0)),
            int(children.get(name, 0)),
        )
        for name, kib in memory_kib.items()
        if kib and not name.startswith("proxy")
    }
    metrics = MetricsReading(sample["drafts"])
    counts = exercised(MetricsReading({}), metrics, workers=True, copies=False)
    folder_bytes = sample.get("prefix_folder_bytes")
    from_workers = counts["accepted_from_workers"]
    return Moment(at_s, calm, processes, DraftTotals.of(metrics), from_workers, folder_bytes, ended_requests)

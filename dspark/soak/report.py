"""Judges the samples of a soak test, and formats the result. A check that could not be made counts as a problem.

The test fails on request errors, server alarms, memory growth, restarts and falling draft acceptance.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from dspark.soak.acceptance import DraftTotals, acceptance, find_acceptance_drop
from dspark.soak.memory import fit_trend

MAX_PLOT_POINTS = 24
HARMLESS_ALARMS = {"drafts_resting", "certificate_ending"}
"""The server's alarms that are no failure: speculation is paused, or a TLS certificate expires soon."""
_BARS = "▁▂▃▄▅▆▇█"


@dataclass(frozen=True, slots=True)
class SoakSample:
    """The server's running totals at one time. Each dict is keyed by the URL of a process."""

    at_s: float
    requests: int
    proposals: float  # a proposal is one request's drafts in one step
    accepted: float  # the proposals whose first draft was accepted
    rss_kib: dict[str, int]  # not judged, because the resident size can hide a leak
    memory_kib: dict[str, int]  # anonymous memory
    started: dict[str, float]  # the start time, which reveals a restart
    alarms: list[str]

    @property
    def drafts(self) -> DraftTotals:
        return DraftTotals(self.proposals, self.accepted)


def evaluate(samples: Sequence[SoakSample], failures: Mapping[str, int]) -> dict[str, Any]:
    """Judge a run, and return the result object. `failures` counts the failed requests by their error message.

    Each time series in the result's `lines` has at most `MAX_PLOT_POINTS` values, evenly spread over the run.
    """
    alarms = sorted({name for sample in samples for name in sample.alarms})
    problems = [f"{count} times: {error}" for error, count in failures.items()]
    problems += [f"alarm {name} was raised" for name in alarms if name not in HARMLESS_ALARMS]
    problems += _memory_problems(samples)
    problems += find_acceptance_drop([sample.drafts for sample in samples], "run longer, or serve with --fixed-depth")
    plotted_indexes = sorted({step * (len(samples) - 1) // MAX_PLOT_POINTS for step in range(MAX_PLOT_POINTS + 1)})
    plotted_samples = [samples[index] for index in plotted_indexes]
    lines = {"acceptance": [acceptance(start.drafts, end.drafts) for start, end in pairwise(plotted_samples)]}
    lines |= {
        f"MiB of {url}": [plotted_sample.memory_kib[url] / 1024 for plotted_sample in plotted_samples[1:]]
        for url in samples[0].memory_kib
    }
    return {
        "ok": not problems,
        "hours": round(samples[-1].at_s / 3600, 3),
        "requests": samples[-1].requests,
        "failed": sum(failures.values()),
        "lines": lines,
        "alarms": alarms,
        "problems": problems,
    }


def _memory_problems(samples: Sequence[SoakSample]) -> Iterator[str]:
    for url in samples[0].memory_kib:
        sizes = [(sample.at_s, sample.memory_kib[url]) for sample in samples if sample.memory_kib[url]]
        row = fit_trend(url, pid=0, samples=sizes) if sizes else None  # `started` detects restarts
        if len({sample.started[url] for sample in samples}) > 1:
            yield f"{url} was restarted"
        elif row is None:
            yield f"{url} reports no memory: only processes on Linux do"
        elif row.growth_mib is None:
            yield f"too short to judge the memory of {url}: run two minutes or more"
        elif not row.flat:
            yield f"{url} grew by {row.growth_mib:.0f} MiB after its warm-up; the bound is {row.bound_mib:.0f}"


def as_text(result: Mapping[str, Any]) -> str:
    """Format a result of `evaluate`. Each series is a sparkline, drawn from zero so that flat looks flat."""
    text = [f"{result['hours']} hours, {result['requests']:,} requests, {result['failed']} failed"]
    for name, values in result["lines"].items():
        measured_values = [value for value in values if value is not None] or [0.0]
        scale = (len(_BARS) - 1) / (max(measured_values) or 1)
        bars = "".join(" " if value is None else _BARS[round(value * scale)] for value in values)
        text.append(f"{measured_values[0]:9.2f} {bars} {measured_values[-1]:<9.2f} {name}")
    text += [f"PROBLEM {problem}" for problem in result["problems"]]
    return "\n".join([*text, "all right" if result["ok"] else "NOT all right"])

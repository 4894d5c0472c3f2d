"""Memory, open files and acceptance of an endurance run over time, with its warm-up and its faults."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import Any

from dspark.lab.chaos.acceptance import acceptance
from dspark.lab.chaos.endurance import ENDPOINT, usual_files, warm_up_s
from dspark.lab.chaos.timeline import Moment, Timeline
from dspark.reports import plots

POINTS, ACCEPTANCE_POINTS = 120, 24
"""Acceptance needs hundreds of proposals for a point."""
_COLOURS = {ENDPOINT: plots.BLUE, "worker 0": plots.RED}


def draw(timeline: Timeline) -> Any:
    """The figure. Every axis begins at zero, so that flat looks flat. A line breaks where its process was restarted."""
    figure = plots.new_figure(7.5, 5.4)
    memory, files, accepted = figure.subplots(3, sharex=True)
    calm = [moment for moment in timeline.moments if moment.calm]
    for name in dict.fromkeys(name for moment in calm for name in moment.processes):
        minutes, mib, counts = _lines(name, calm, timeline.seconds / POINTS)
        style = {"color": _COLOURS.get(name, plots.GREY), "zorder": 3 if name in _COLOURS else 2, "label": name}
        memory.plot(minutes, mib, **style)
        files.plot(minutes, counts, **style)
    boundaries = [part[0] for part in _parts(timeline.moments, timeline.seconds / ACCEPTANCE_POINTS)]
    if boundaries and timeline.moments[-1].at_s - boundaries[-1].at_s > timeline.seconds / ACCEPTANCE_POINTS / 2:
        boundaries.append(timeline.moments[-1])
    shares = [acceptance(start.drafts, end.drafts) for start, end in pairwise(boundaries)]
    middles = [(start.at_s + end.at_s) / 120 for start, end in pairwise(boundaries)]
    accepted.plot(middles, [math.nan if one is None else 100 * one for one in shares], ".-", color=plots.BLUE)
    faults = [at_s / 60 for at_s in timeline.faults_s]
    ticks = accepted.vlines(faults, 0, 0.08, "black", lw=0.6, transform=accepted.get_xaxis_transform(), label="fault")
    for axes, label in ((memory, "resident, MiB"), (files, "open files"), (accepted, "first drafts\naccepted, %")):
        axes.set(ylabel=label, ylim=(0, 1.15 * axes.get_ylim()[1]))
        shade = axes.axvspan(0, warm_up_s(timeline) / 60, color=plots.GREY, alpha=0.2, lw=0, label="warm-up")
        axes.spines[["top", "right"]].set_visible(False)
    accepted.set(xlabel="minutes", xlim=(0, timeline.seconds / 60))
    figure.legend(handles=[*memory.lines, shade, ticks], loc="outside upper center", ncols=5, frameon=False)
    return figure


def _parts(moments: Sequence[Moment], length_s: float) -> list[list[Moment]]:
    return [list(part) for _, part in groupby(moments, lambda moment: moment.at_s // length_s)]


def _lines(name: str, moments: Sequence[Moment], length_s: float) -> list[tuple[float, ...]]:
    """Minutes, the median size and the usual open files of each part of each life."""
    points: list[tuple[float, float, float]] = []
    for _, life in groupby((m for m in moments if name in m.processes), lambda moment: moment.processes[name].pid):
        for part in _parts(list(life), length_s):
            usages = [moment.processes[name] for moment in part]
            middle = (part[0].at_s + part[-1].at_s) / 120
            mib = statistics.median(one.mib for one in usages)
            files = usual_files([one.open_files for one in usages])
            points.append((middle, mib, files))
        points.append((math.nan, math.nan, math.nan))
    return list(zip(*points, strict=True))

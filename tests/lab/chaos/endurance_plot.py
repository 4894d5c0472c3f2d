"""Plots an endurance run over time: what each process holds, the disk tier's size, acceptance, and the faults."""

import math
import statistics
from collections.abc import Callable, Sequence
from itertools import cycle, groupby, pairwise
from typing import Any

from dspark.process.output import plots
from dspark.soak.acceptance import acceptance
from tests.lab import saved_plots
from tests.lab.chaos import process_names
from tests.lab.chaos.endurance import sum_calm_drafts, usual_count, warm_up_s
from tests.lab.chaos.timeline import Held, Moment, Timeline

POINTS = 120
ACCEPTANCE_POINTS = 24
"""Acceptance needs hundreds of proposals for a point."""
_COLOURS = {
    process_names.ENDPOINT: saved_plots.BLUE,
    "worker 0": saved_plots.RED,
    process_names.JOINED_MACHINE: saved_plots.RED,
    process_names.JOINED_WORKER: "#fb8f44",
    process_names.IMAGE_ENCODER: "#1a7f37",
    process_names.IMAGE_DECODER: "#8250df",
}
_SPARE_COLOURS = ("#1a7f37", "#8250df", "#fb8f44", "#1b9aaa", "#bf3989")
"""The colours of those survivors of a run that have none of their own."""
Summary = Callable[[Sequence[Held]], float]
_PROCESS_PANELS: dict[str, Summary] = {
    "memory, MiB": lambda usages: statistics.median(one.mib for one in usages),
    "open files": lambda usages: usual_count([one.open_files for one in usages]),
    "threads": lambda usages: usual_count([one.threads for one in usages]),
}
_FOLDER_PANEL = "prefix folder,\nMiB"
_ACCEPTANCE_PANEL = "first drafts\naccepted, %"


def draw(timeline: Timeline) -> Any:
    """Return the figure. Every axis begins at zero, so that flat looks flat."""
    has_folder = any(moment.prefix_folder_bytes is not None for moment in timeline.moments)
    labels = [*_PROCESS_PANELS, *([_FOLDER_PANEL] if has_folder else []), _ACCEPTANCE_PANEL]
    figure = plots.new_figure(7.5, 1.5 * len(labels))
    panels = dict(zip(labels, figure.subplots(len(labels), sharex=True), strict=True))
    for label, summarise in _PROCESS_PANELS.items():
        _draw_processes(panels[label], timeline, summarise)
    if has_folder:
        _draw_folder(panels[_FOLDER_PANEL], timeline)
    bottom = panels[_ACCEPTANCE_PANEL]
    _draw_acceptance(bottom, timeline)
    faults = [at_s / 60 for at_s in timeline.faults_s]
    ticks = bottom.vlines(faults, 0, 0.08, "black", lw=0.6, transform=bottom.get_xaxis_transform(), label="fault")
    for label, axes in panels.items():
        axes.set(ylabel=label, ylim=(0, 1.15 * axes.get_ylim()[1]))
        shade = axes.axvspan(0, warm_up_s(timeline) / 60, color=plots.GREY, alpha=0.2, lw=0, label="warm-up")
        axes.spines[["top", "right"]].set_visible(False)
    bottom.set(xlabel="minutes", xlim=(0, timeline.seconds / 60))
    handles = [*panels[labels[0]].lines, shade, ticks]
    figure.legend(handles=handles, loc="outside upper center", ncols=4, frameon=False)
    return figure


def _draw_processes(axes: Any, timeline: Timeline, summarise: Summary) -> None:
    """Draw a line for each name, which breaks where its process was restarted."""
    calm = [moment for moment in timeline.moments if moment.calm]
    spare_colours = cycle(_SPARE_COLOURS)
    colours = {name: next(spare_colours) for name in timeline.survivors if name not in _COLOURS} | _COLOURS
    for name in dict.fromkeys(name for moment in calm for name in moment.processes):
        points: list[tuple[float, float]] = []
        present = (moment for moment in calm if name in moment.processes)
        for _, life in groupby(present, lambda moment: moment.processes[name].pid):  # noqa: B023 (used at once)
            for part in _split(list(life), timeline.seconds / POINTS):
                usages = [moment.processes[name] for moment in part]
                points.append((_middle_minute(part[0], part[-1]), summarise(usages)))
            points.append((math.nan, math.nan))
        # The markers show a life that has a single point.
        style = {"color": colours.get(name, plots.GREY), "zorder": 3 if name in colours else 2, "markersize": 2}
        axes.plot(*zip(*points, strict=True), ".-", label=name, **style)


def _draw_folder(axes: Any, timeline: Timeline) -> None:
    parts = _split(timeline.moments, timeline.seconds / POINTS)
    peaks_mib = [max(moment.prefix_folder_bytes or 0 for moment in part) / 2**20 for part in parts]
    axes.plot([_middle_minute(part[0], part[-1]) for part in parts], peaks_mib, color=saved_plots.BLUE)


def _draw_acceptance(axes: Any, timeline: Timeline) -> None:
    length_s = timeline.seconds / ACCEPTANCE_POINTS
    boundaries = [part[0] for part in _split(timeline.moments, length_s)]
    if boundaries and timeline.moments[-1].at_s - boundaries[-1].at_s > length_s / 2:
        boundaries.append(timeline.moments[-1])
    totals = dict(zip((moment.at_s for moment in timeline.moments), sum_calm_drafts(timeline.moments), strict=False))
    shares = [acceptance(totals[start.at_s], totals[end.at_s]) for start, end in pairwise(boundaries)]
    middles = [_middle_minute(start, end) for start, end in pairwise(boundaries)]
    axes.plot(middles, [math.nan if one is None else 100 * one for one in shares], ".-", color=saved_plots.BLUE)


def _split(moments: Sequence[Moment], length_s: float) -> list[list[Moment]]:
    return [list(part) for _, part in groupby(moments, lambda moment: moment.at_s // length_s)]


def _middle_minute(start: Moment, end: Moment) -> float:
    return (start.at_s + end.at_s) / 2 / 60

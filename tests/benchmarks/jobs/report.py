"""The tables and the picture of a stored result."""

import textwrap
from collections.abc import Iterable
from pathlib import Path

from dspark.bench.record import NOTABLE_CORES
from dspark.process.output import plots, tables
from tests.benchmarks.jobs import catalogue
from tests.benchmarks.jobs.quality import QualityJob
from tests.benchmarks.jobs.results import ArmResult, JobResult, QualityResult, Results
from tests.benchmarks.jobs.testbed import OTHER_BUILD, OWN, WITHOUT_DRAFTS, Job
from tests.lab import saved_plots

_ROW_HEIGHT_INCHES = 0.25
_CAPTION_CHARACTERS = 130
TimedJobs = list[tuple[Job, JobResult]]


def select_timed(results: Results, *, on_two_machines: bool) -> TimedJobs:
    """Return the measured jobs of one table with their results, in the catalogue's order."""
    return [
        (job, result)
        for job in catalogue.JOBS
        if isinstance(job, Job)
        and isinstance(result := results.get(job.name), JobResult)
        and bool(job.layout) == on_two_machines
    ]


def tabulate_peers(results: Results) -> tables.Rows:
    """Return dspark beside the peers. Like each table, it begins with its head."""
    head = ["job", "model", "dspark", "peer", "fastest peer", "speedup", "gain of drafts", "peak MiB: dspark, peer"]
    rows = [
        [
            job.title,
            job.model.title,
            _format_speed(result.arms[OWN]),
            _format_speed(result.arms[result.baseline]),
            result.baseline,
            _format_speedup(result, result.baseline),
            _format_speedup(result, WITHOUT_DRAFTS),
            _format_peaks(result, (OWN, result.baseline)),
        ]
        for job, result in select_timed(results, on_two_machines=False)
    ]
    return [head, *rows]


def tabulate_other_build(results: Results) -> tables.Rows:
    """Return dspark beside the build of `--against`, which no page shows."""
    rows = [
        [job.name, _format_speedup(result, OTHER_BUILD), _format_peaks(result, (OWN, OTHER_BUILD))]
        for job, result in select_timed(results, on_two_machines=False)
        if OTHER_BUILD in result.arms
    ]
    return [["job", "speedup over the other build", "peak MiB: this build, the other"], *rows]


def tabulate_second_machine(results: Results) -> tables.Rows:
    """Return two machines beside one."""
    head = ["the second machine is", "job", "model", "two machines", "one", "speedup", "MiB: first of two, one"]
    rows = [
        [
            job.layout.title,
            job.title,
            job.model.title,
            _format_speed(result.arms[OWN]),
            _format_speed(result.arms[result.baseline]),
            _format_speedup(result, result.baseline),
            _format_peaks(result, (OWN, result.baseline)),
        ]
        for job, result in select_timed(results, on_two_machines=True)
        if job.layout
    ]
    return [head, *rows]


def tabulate_quality(results: Results) -> tables.Rows:
    """Return what each format costs."""
    rows = [
        [f"`{' '.join(job.options)}`", f"{result.perplexity:.2f}", f"{result.divergence:.4f}"]
        for job in catalogue.JOBS
        if isinstance(job, QualityJob) and isinstance(result := results.get(job.name), QualityResult)
    ]
    return [["options", "perplexity", "KL divergence, nats"], *rows]


def _format_peaks(result: JobResult, arm_names: Iterable[str]) -> str:
    return ", ".join(str(result.arms[name].peak_mib) for name in arm_names)


def _format_speed(arm: ArmResult) -> str:
    if any(arm.counted_tokens):
        return f"{sum(arm.counted_tokens) / sum(arm.seconds):.1f}"
    return f"{sum(arm.seconds) / len(arm.seconds):.2f} s"


def _format_speedup(result: JobResult, over: str) -> str:
    if over not in result.arms:
        return ""
    ratio, error = result.speedup(over)
    return f"{ratio:.2f}" if error is None else f"{ratio:.2f} ± {error:.2f}"


def describe_run(results: Results) -> str:
    """Say what was measured, and what disturbed it."""
    methods = dict.fromkeys(result.method for result in results.values())
    sentences = [f"Measured with {'; and with '.join(methods)}."]
    timed = {name: result for name, result in results.items() if isinstance(result, JobResult)}
    if disturbed := [name for name, result in timed.items() if result.other_programs_cores > NOTABLE_CORES]:
        sentences.append(f"Other programs used over {NOTABLE_CORES} cores during {', '.join(disturbed)}.")
    if any(result.is_trial for result in results.values()):
        sentences.append("This is a trial, whose figures mean nothing.")
    return " ".join(sentences)


def as_text(results: Results) -> str:
    """Format the tables that have figures for a terminal."""
    tabulations = (tabulate_peers, tabulate_other_build, tabulate_second_machine, tabulate_quality)
    texts = [tables.as_columns(rows, str.ljust) for tabulate in tabulations if len(rows := tabulate(results)) > 1]
    return "\n\n".join([*texts, describe_run(results)])


def draw(results: Results, file: Path) -> None:
    """Draw each job's speedup over its peer as a bar, with the largest first. Raises UserError."""
    rows = select_timed(results, on_two_machines=False)
    if not rows:
        return
    rows.sort(key=lambda row: row[1].speedup(row[1].baseline)[0], reverse=True)
    figure = plots.new_figure(9, 1.6 + _ROW_HEIGHT_INCHES * len(rows))
    axes = figure.subplots()
    for place, (_, result) in enumerate(rows):
        ratio, error = result.speedup(result.baseline)
        axes.barh(place, ratio, xerr=error, height=0.7, color=saved_plots.BLUE if ratio >= 1 else plots.GREY)
        axes.annotate(f"{ratio:.2f}", (1, place), xycoords=("axes fraction", "data"), va="center", weight="bold")
    axes.axvline(1, color="black", linewidth=0.9, linestyle="--", label="the peer")
    axes.set_yticks(range(len(rows)), [f"{job.title.replace('`', '')}, {job.model.title}" for job, _ in rows])
    axes.set_ylim(len(rows) - 0.4, -0.6)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower right", frameon=False)
    figure.suptitle("dspark's speedup over the fastest peer of each job", weight="bold")
    caption = f"{describe_run(results)} Whiskers are standard errors."
    figure.supxlabel(textwrap.fill(caption, _CAPTION_CHARACTERS), size=8.5)
    saved_plots.save(figure, file)

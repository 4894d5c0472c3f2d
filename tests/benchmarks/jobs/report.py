"""The table and the picture of a stored result, and their place in a page of the manual."""

import re
import textwrap
from collections.abc import Mapping
from pathlib import Path

from dspark.bench.record import NOTABLE_CORES
from dspark.errors import UserError
from dspark.process.output import plots, tables
from tests.benchmarks.jobs.catalogue import JOBS, MODEL_FORMATS
from tests.benchmarks.jobs.results import ArmResult, JobResult
from tests.benchmarks.jobs.testbed import OTHER_BUILD, OWN, Job
from tests.lab import saved_plots

_GENERATED_PART = re.compile(r"(?<=<!-- dspark bench jobs -->\n).*(?=<!-- end of dspark bench jobs -->)", re.DOTALL)
_HEAD = (
    "job",
    "model",
    "dspark",
    "peer",
    "fastest peer",
    "speedup over the peer",
    "over the earlier build",
    "repetitions",
    "peak MiB: dspark, earlier, peer",
)
_MISSING = "-"
_LEGEND = (
    "A figure without a unit is in tokens per second. Speedups are total ratios, and the earlier build is the second "
    "that is named above. A dash means that it cannot do the job."
)
_ROW_HEIGHT_INCHES = 0.25
_CAPTION_CHARACTERS = 130
PICTURE_REPETITIONS = 5
"""The repetitions that a job needs to be in the published picture, which the README shows without the table."""
Results = Mapping[str, JobResult]


def _pair_with_jobs(results: Results) -> list[tuple[Job, JobResult]]:
    return [(job, results[job.name]) for job in JOBS if job.name in results]


def select_for_picture(results: Results) -> Results:
    """Return the jobs that the published picture shows."""
    return {name: result for name, result in results.items() if len(result.arms[OWN].seconds) >= PICTURE_REPETITIONS}


def list_rows(results: Results) -> tables.Rows:
    """Return the table, with its head."""
    return [_HEAD, *(_list_cells(job, result) for job, result in _pair_with_jobs(results))]


def _list_cells(job: Job, result: JobResult) -> list[str]:
    arms = result.arms
    peaks_mib = [str(arms[name].peak_mib) if name in arms else _MISSING for name in (OWN, OTHER_BUILD, result.peer)]
    return [
        job.title,
        job.model.title,
        _format_speed(arms[OWN]),
        _format_speed(arms[result.peer]),
        result.peer,
        _format_speedup(result, result.peer),
        _format_speedup(result, OTHER_BUILD) if OTHER_BUILD in arms else _MISSING,
        str(len(arms[OWN].seconds)),
        ", ".join(peaks_mib),
    ]


def _format_speed(arm: ArmResult) -> str:
    if any(arm.counted_tokens):
        return f"{sum(arm.counted_tokens) / sum(arm.seconds):.1f}"
    return f"{sum(arm.seconds) / len(arm.seconds):.2f} s"


def _format_speedup(result: JobResult, over: str) -> str:
    ratio, error = result.speedup(over)
    return f"{ratio:.2f}" if error is None else f"{ratio:.2f} ± {error:.2f}"


def describe_run(results: Results) -> str:
    """Say what was measured, and what disturbed it."""
    methods = dict.fromkeys(result.method for result in results.values())
    sentences = [f"Measured with {'; and with '.join(methods)}."]
    if disturbed := [name for name, result in results.items() if result.other_programs_cores > NOTABLE_CORES]:
        sentences.append(f"Other programs used over {NOTABLE_CORES} cores during {', '.join(disturbed)}.")
    if any(result.is_trial for result in results.values()):
        sentences.append("This is a trial, whose figures mean nothing.")
    return " ".join(sentences)


def draw(results: Results, file: Path) -> None:
    """Draw each job's speedup over its peer as a bar, with the largest first. Raises UserError."""
    rows = sorted(_pair_with_jobs(results), key=lambda row: row[1].speedup(row[1].peer)[0], reverse=True)
    figure = plots.new_figure(9, 1.6 + _ROW_HEIGHT_INCHES * len(rows))
    axes = figure.subplots()
    for place, (_, result) in enumerate(rows):
        ratio, error = result.speedup(result.peer)
        axes.barh(place, ratio, xerr=error, height=0.7, color=saved_plots.BLUE if ratio >= 1 else plots.GREY)
        axes.annotate(f"{ratio:.2f}", (1, place), xycoords=("axes fraction", "data"), va="center", weight="bold")
    earlier = [
        (result.speedup(result.peer, of=OTHER_BUILD)[0], place)
        for place, (_, result) in enumerate(rows)
        if OTHER_BUILD in result.arms
    ]
    if earlier:
        axes.scatter(
            *zip(*earlier, strict=True), marker="D", s=18, color=saved_plots.RED, zorder=3, label="the earlier build"
        )
    axes.axvline(1, color="black", linewidth=0.9, linestyle="--", label="the peer")
    axes.set_yticks(range(len(rows)), [f"{job.title.replace('`', '')}, {job.model.title}" for job, _ in rows])
    axes.set_ylim(len(rows) - 0.4, -0.6)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower right", frameon=False)
    figure.suptitle("dspark's speedup over the fastest peer of each job", weight="bold")
    caption = f"{describe_run(results)} Whiskers are standard errors."
    figure.supxlabel(textwrap.fill(caption, _CAPTION_CHARACTERS), size=8.5)
    saved_plots.save(figure, file)


def fill_page(page: Path, results: Results, picture: Path) -> str:
    """Return the page's text with the picture and the table between its markers. Raises UserError."""
    if not results or any(result.is_trial for result in results.values()):
        raise UserError("the result is empty or a trial's: measure without --trial first")
    text = page.read_text("utf-8")
    if not _GENERATED_PART.search(text):
        raise UserError(f"{page} lacks the comments between which the table belongs: see docs/reference/benchmarks.md")
    speedups = [result.speedup(result.peer)[0] for result in select_for_picture(results).values()]
    if not speedups:
        raise UserError(f"no job has {PICTURE_REPETITIONS} repetitions: measure --again, with more --minutes")
    summary = (
        f"Over {len(speedups)} jobs, dspark is {min(speedups):.2f} to {max(speedups):.2f} times as fast as the peer."
    )
    link = picture.resolve().relative_to(page.resolve().parent, walk_up=True).as_posix()
    notes = [
        describe_run(results),
        _LEGEND,
        MODEL_FORMATS,
        *(job.note for job, _ in _pair_with_jobs(results) if job.note),
    ]
    bullets = "\n".join(f"- {note}" for note in notes)
    paragraphs = (f"![{summary}]({link})", tables.as_markdown(list_rows(results)), bullets)
    return _GENERATED_PART.sub(lambda _: "\n" + "\n\n".join(paragraphs) + "\n\n", text)

"""Writes a stored result into the pages of the manual.

A page marks each generated *part* with `<!-- dspark bench jobs: NAME -->` and `<!-- end of dspark bench jobs -->`.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from dspark.errors import UserError
from dspark.process.output import tables
from tests.benchmarks.jobs import catalogue, report
from tests.benchmarks.jobs.measuring import REPETITIONS
from tests.benchmarks.jobs.results import Results

_PART = re.compile(
    r"(?P<start><!-- dspark bench jobs: (?P<name>\S+) -->\n).*?(?=<!-- end of dspark bench jobs -->)", re.DOTALL
)
_MARK = re.compile(r"<!-- (?:end of )?dspark bench jobs\b")
_BENCHMARKS_PAGE = Path(__file__).parents[3] / "docs/reference/benchmarks.md"


@dataclass(frozen=True, slots=True)
class _Parts:
    """Makes the paragraphs of each part of one page."""

    page: Path
    results: Results
    picture: Path

    def link(self, file: Path) -> str:
        return file.resolve().relative_to(self.page.resolve().parent, walk_up=True).as_posix()

    def method(self) -> list[str]:
        return [f"**{report.describe_run(self.results)}**"]

    def peers(self) -> list[str]:
        notes = [f"- {job.note}" for job, _ in report.select_timed(self.results, on_two_machines=False) if job.note]
        return [*self._picture(), *_as_markdown(report.tabulate_peers(self.results)), "\n".join(notes)]

    def second_machine(self) -> list[str]:
        return _as_markdown(report.tabulate_second_machine(self.results))

    def quality(self) -> list[str]:
        return _as_markdown(report.tabulate_quality(self.results))

    def summary(self) -> list[str]:
        speedups = defaultdict(list)
        for job, result in report.select_timed(self.results, on_two_machines=False):
            speedups[job.headline].append(result.speedup(result.baseline)[0])
        if not speedups:
            return []
        lines = [
            f"{report.describe_run(self.results)} Each [job]({self.link(_BENCHMARKS_PAGE)}) has {REPETITIONS} "
            "repetitions. The *peers* are llama.cpp and ik_llama.cpp, with tuned settings and the same model file, and "
            "ONNX Runtime for embeddings."
        ]
        if chats := speedups["chat"]:
            lines.append(f"A short chat is {_format_range(chats)} times as fast as on the fastest peer.")
        if served := speedups["served"]:
            lines.append(f"Other served work is {_format_range(served)} times as fast.")
        if starts := speedups["start"]:
            lines.append(f"**A start takes {_format_range([1 / speedup for speedup in starts])} times as long.**")
        return [*self._picture(), "\n".join(lines)]

    def second_machine_summary(self) -> list[str]:
        gains = defaultdict(list)
        for job, result in report.select_timed(self.results, on_two_machines=True):
            assert job.layout is not None
            gains[job.layout.title].append(f"{result.speedup(result.baseline)[0]:.2f} in {job.title}")
        if not gains:
            return []
        rows = [[title, ", and ".join(of_layout)] for title, of_layout in gains.items()]
        link = f"{self.link(_BENCHMARKS_PAGE)}#what-does-a-second-machine-gain"
        return [
            tables.as_markdown([["The second machine is", "Speed relative to one machine"], *rows]),
            f'In [these measurements]({link}), each "machine" is half of the same computer\'s cores.',
        ]

    def _picture(self) -> list[str]:
        timed = report.select_timed(self.results, on_two_machines=False)
        if not timed:
            return []
        speedups = _format_range([result.speedup(result.baseline)[0] for _, result in timed])
        description = f"Over {len(timed)} jobs, dspark is {speedups} times as fast as the fastest peer."
        return [f"![{description}]({self.link(self.picture)})"]


_MAKERS: dict[str, Callable[[_Parts], list[str]]] = {
    "method": _Parts.method,
    "peers": _Parts.peers,
    "second-machine": _Parts.second_machine,
    "quality": _Parts.quality,
    "summary": _Parts.summary,
    "second-machine-summary": _Parts.second_machine_summary,
}


def _as_markdown(rows: tables.Rows) -> list[str]:
    return [tables.as_markdown(rows)] if len(rows) > 1 else []


def _format_range(ratios: list[float]) -> str:
    return " to ".join(dict.fromkeys(f"{ratio:.1f}" for ratio in (min(ratios), max(ratios))))


def check_page(page: Path) -> None:
    """Raise UserError unless the page has parts, all of them are known, and each has both of its marks."""
    text = page.read_text("utf-8")
    names = [part["name"] for part in _PART.finditer(text)]
    if not names or set(names) - _MAKERS.keys() or len(_MARK.findall(text)) != 2 * len(names):
        raise UserError(f"{page} must mark its parts as {_BENCHMARKS_PAGE} does, with the names {', '.join(_MAKERS)}")


def fill_page(page: Path, results: Results, picture: Path) -> str:
    """Return the page's text with the result in each of its parts. Raises UserError."""
    check_page(page)
    if any(result.is_trial for result in results.values()):
        raise UserError("the result is a trial's: measure without --trial first")
    if len({result.method for result in results.values()}) > 1:
        raise UserError("the result mixes commits or machines: measure without --job, which repeats the outdated jobs")
    if missing := [job.name for job in catalogue.JOBS if job.name not in results]:
        raise UserError(f"the result lacks {', '.join(missing)}, so no page is written: measure those jobs first")
    parts = _Parts(page, results, picture)

    def fill(part: re.Match[str]) -> str:
        paragraphs = "\n\n".join(filter(None, _MAKERS[part["name"]](parts)))
        return f"{part['start']}\n{paragraphs}\n\n" if paragraphs else part["start"]

    return _PART.sub(fill, page.read_text("utf-8"))

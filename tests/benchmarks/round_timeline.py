"""Shows where the time of a round goes, on the verifier's machine and on the drafter's.

The verifier's stages come from its trace. The drafter's passes are timed from outside (`pass_log`), so a round counts
as a hit if no pass really ran while the verifier waited, whatever the worker believes. Both emulated machines have
the same clock.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from dspark.bench.streamed_completions import TimedCompletion, call
from dspark.process.output import plots
from dspark_spark.engine.step import DRAFTING_LAPS
from tests.lab import saved_plots

STAGES = (*DRAFTING_LAPS, "verify", "sample")


@dataclass(slots=True)
class TracedStep:
    """One engine step. `stage_s` has the duration of each of its `STAGES`."""

    start_s: float
    end_s: float
    verified: int
    accepted: int
    stage_s: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))

    @property
    def drafts_arrived_s(self) -> float:
        return self.start_s + sum(self.stage_s[stage] for stage in DRAFTING_LAPS)

    @property
    def asked_worker(self) -> bool:
        return self.stage_s["drafter"] > 0

    def select_awaited(self, passes: np.ndarray) -> np.ndarray:
        """Return the drafter's passes that lie within this step's wait. `passes` holds starts and ends."""
        starts, ends = passes.T
        return passes.compress((starts >= self.start_s) & (ends <= self.drafts_arrived_s), axis=0)

    def count_awaited_passes(self, passes: np.ndarray) -> int:
        return len(self.select_awaited(passes))


def read_steps(url: str, answers: Sequence[TimedCompletion]) -> list[TracedStep]:
    """Return the steps after the first token of these answers, as far as the server's trace still holds them."""
    steps: list[TracedStep] = []
    for event in call(url, "/trace")["traceEvents"]:
        if event["name"] == "round":
            start_s = event["ts"] / 1e6
            counts = event["args"]
            steps.append(TracedStep(start_s, start_s + event["dur"] / 1e6, counts["verified"], counts["accepted"]))
        elif event["name"] in STAGES:
            steps[-1].stage_s[event["name"]] += event["dur"] / 1e6

    def is_decoding(step: TracedStep) -> bool:
        middle_s = (step.start_s + step.end_s) / 2
        return any(answer.ttft_s < middle_s - answer.began_s < answer.total_s for answer in answers)

    return list(filter(is_decoding, steps))


def summarize_verifier(steps: Sequence[TracedStep]) -> dict[str, float]:
    """Return the mean milliseconds of each stage in a step."""
    if not steps:
        return {}
    return {stage: round(1e3 * fmean(step.stage_s[stage] for step in steps), 2) for stage in STAGES}


def compare_target_passes(steps: Sequence[TracedStep], reference: Sequence[TracedStep]) -> float | None:
    """Return the time of the target's passes over that of the reference's passes with as many drafts."""
    reference_times_s = defaultdict[int, list[float]](list)
    for step in reference:
        reference_times_s[step.verified].append(step.stage_s["verify"])
    comparable = [step for step in steps if step.verified in reference_times_s]
    expected_s = sum(fmean(reference_times_s[step.verified]) for step in comparable)
    return round(sum(step.stage_s["verify"] for step in comparable) / expected_s, 3) if expected_s else None


def summarize_drafter(steps: Sequence[TracedStep], passes: np.ndarray) -> dict[str, float]:
    """Return the remote drafter's hit rate, and the mean milliseconds of its passes in a step.

    `awaited` passes ran while the verifier waited. `overrun` is the part of an earlier pass that reached into that
    wait, and `ahead` is the time of all passes during verification.
    """
    rounds = [step for step in steps if step.asked_worker]
    if not rounds or not len(passes):
        return {}
    starts = passes[:, 0]
    awaited_s = [_overlap_s(step.select_awaited(passes), step.start_s, step.drafts_arrived_s) for step in steps]
    overrun_s = [_overlap_s(passes[starts < step.start_s], step.start_s, step.drafts_arrived_s) for step in steps]
    ahead_s = [_overlap_s(passes, step.drafts_arrived_s, step.end_s) for step in steps]
    hits = [step for step in rounds if not step.count_awaited_passes(passes)]
    return {
        "hit_rate": round(len(hits) / len(rounds), 3),
        "awaited": round(1e3 * fmean(awaited_s), 2),
        "overrun": round(1e3 * fmean(overrun_s), 2),
        "ahead": round(1e3 * fmean(ahead_s), 2),
    }


def _overlap_s(passes: np.ndarray, start_s: float, end_s: float) -> float:
    starts, ends = passes.clip(start_s, end_s).T
    return float((ends - starts).sum())


def find_miss_and_hit(steps: Sequence[TracedStep], passes: np.ndarray) -> dict[str, Any] | None:
    """Return the timeline in milliseconds of a miss that a hit follows. Of all such pairs it has the median wait."""
    pairs = [
        (first, second)
        for first, second in pairwise(steps)
        if first.count_awaited_passes(passes) and second.asked_worker and not second.count_awaited_passes(passes)
    ]
    if not pairs:
        return None
    pairs.sort(key=lambda pair: pair[0].drafts_arrived_s - pair[0].start_s)
    miss, hit = pairs[len(pairs) // 2]

    def as_ms(*times_s: float) -> list[float]:
        return [round(1e3 * (time_s - miss.start_s), 1) for time_s in times_s]

    return {
        "steps": [
            {
                "wait": as_ms(step.start_s, step.drafts_arrived_s),
                "verification": as_ms(step.drafts_arrived_s, step.end_s),
                "verified": step.verified,
                "accepted": step.accepted,
            }
            for step in (miss, hit)
        ],
        "passes": [as_ms(start_s, end_s) for start_s, end_s in passes.tolist() if miss.start_s <= start_s < hit.end_s],
    }


def draw(timeline: Mapping[str, Any], title: str, file: Path) -> None:
    """Draw a result of `find_miss_and_hit`. Raises UserError."""
    figure = plots.new_figure(8.5, 2.7)
    axes = figure.subplots()

    def draw_bars(spans: Sequence[Sequence[float]], row: int, colour: str, label: str | None = None) -> None:
        bars = [(start, end - start) for start, end in spans]
        axes.broken_barh(bars, (row - 0.3, 0.6), facecolor=colour, edgecolor="white", label=label)

    for name, step in zip(("miss", "hit"), timeline["steps"], strict=True):
        start_ms, arrived_ms = step["wait"]
        draw_bars([step["verification"]], 1, plots.GREY)
        text = "verifies {verified} drafts, accepts {accepted}".format(**step)
        axes.text(fmean(step["verification"]), 1, text, ha="center", va="center")
        axes.text(start_ms, 1.4, f" {name}: waits {arrived_ms - start_ms:.0f} ms")
    _, miss_answered_ms = timeline["steps"][0]["wait"]
    passes = timeline["passes"]
    draw_bars(
        [span for span in passes if span[1] <= miss_answered_ms], 0, saved_plots.RED, "a pass that the target waits for"
    )
    draw_bars(
        [span for span in passes if span[1] > miss_answered_ms], 0, saved_plots.BLUE, "a pass over likely outcomes"
    )
    axes.set_yticks([0, 1], ["drafter's machine", "target's machine"])
    axes.set(xlabel="milliseconds", ylim=(-0.5, 1.8), xlim=(0, None))
    axes.set_title(title, loc="left", fontweight="bold")
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside lower center", ncols=2, frameon=False)
    saved_plots.save(figure, file)

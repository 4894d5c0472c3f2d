"""The measurements of a serving benchmark, and the statistics that all its reports share.

A *case* is a workload, and an *arm* is one of the configurations that are compared on it. In each *repetition*, every
arm answers the same requests. A *pooled* figure divides the sums over all repetitions, such as tokens by seconds.
"""

import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from dspark.bench.streamed_completions import TimedCompletion

NOTABLE_CORES = 0.1
"""The CPU use, in cores, of an idle server or of other programs above which the report warns."""
Shares = Sequence[tuple[float, float]]
"""A (numerator, denominator) pair for each repetition, such as (tokens, seconds)."""


@dataclass(frozen=True, slots=True)
class Repetition:
    """One arm's measurements in one repetition.

    `rate` is tokens per second from sending to the end; in a prefill case it is prompt tokens over TTFT. `ttft_s` is
    the median TTFT. `decode_rate` is tokens per second after the first token, or 0 if there are none. `counts` says how
    much each series of the server's `/metrics` grew.
    """

    rate: float
    ttft_s: float
    decode_rate: float = 0.0
    seconds: float = 0.0
    answers: Sequence[TimedCompletion] = ()
    counts: Mapping[str, float] = field(default_factory=dict)

    @staticmethod
    def of(
        seconds: float,
        answers: Sequence[TimedCompletion],
        counts: Mapping[str, float] | None = None,
        *,
        prefill: bool = False,
    ) -> Repetition:
        """Compute the rates of `answers` that took `seconds` in all. With `prefill`, `rate` counts prompt tokens."""
        output_tokens = sum(answer.completion_tokens for answer in answers)
        ttfts_s = [answer.ttft_s for answer in answers]
        rate = sum(answer.prompt_tokens for answer in answers) / max(ttfts_s) if prefill else output_tokens / seconds
        decode_rate = (output_tokens - len(answers)) / (seconds - min(ttfts_s))
        return Repetition(rate, statistics.median(ttfts_s), decode_rate, seconds, answers, counts or {})

    @property
    def work(self) -> tuple[float, float]:
        """The (tokens, seconds) that this repetition adds to a pooled rate."""
        return self.rate * self.seconds, self.seconds

    def speculation_total(self, key: str) -> int:
        """Sum one counter of the `speculation` field over the answers of a dspark server."""
        return sum(answer.speculation[key] for answer in self.answers)

    @property
    def decoded(self) -> int:
        """The tokens from decode steps. That leaves out each answer's first token, which comes from its prefill."""
        return sum(answer.completion_tokens - 1 for answer in self.answers)

    @property
    def steps(self) -> int:
        """The number of decode steps, with or without drafts. Only a dspark server reports them."""
        return self.speculation_total("rounds") + self.speculation_total("target_only_steps")


@dataclass
class CpuTimeUsage:
    """Accumulates CPU time and the wall time in which it was used."""

    cpu_s: float = 0.0
    wall_s: float = 0.0

    def add(self, cpu_s: float, wall_s: float) -> None:
        self.cpu_s += cpu_s
        self.wall_s += wall_s

    @property
    def used(self) -> float:
        """Cores in use, on average."""
        return round(max(0.0, self.cpu_s) / self.wall_s, 3) if self.wall_s else 0.0


@dataclass
class BenchRecord:
    """Everything that a benchmark has measured.

    Attributes:
        repetitions: the measurements, by case and arm.
        idle: the CPU use of each server while another server worked.
        others: the CPU use of unrelated programs.
        compared: the number of each arm's greedy answers that were compared with their case's first arm.
        differences: the greedy answers that differ from their case's first arm.
    """

    repetitions: dict[str, dict[str, list[Repetition]]] = field(default_factory=dict)
    idle: dict[str, CpuTimeUsage] = field(default_factory=dict)
    others: CpuTimeUsage = field(default_factory=CpuTimeUsage)
    compared: Counter[str] = field(default_factory=Counter)
    differences: list[dict[str, Any]] = field(default_factory=list)

    def compare_texts(self, case: str, repetition: int) -> None:
        """Compare each arm's answers in `repetition` (from 0) with the first arm's."""
        (first_arm, first_arm_repetitions), *other_arms = self.repetitions[case].items()
        for arm, repetitions in other_arms:
            for expected_answer, answer in zip(
                first_arm_repetitions[repetition].answers, repetitions[repetition].answers, strict=True
            ):
                self.compared[arm] += 1
                # Some tokenizers begin a completion with a space, and a chat's answer without.
                texts = [expected_answer.text.lstrip(), answer.text.lstrip()]
                if texts[0] != texts[1]:
                    character_index = next(index for index, (a, b) in enumerate(zip_longest(*texts)) if a != b)
                    self.differences.append(
                        {"case": case, "turn": repetition + 1, "arm": arm, "from": first_arm, "at": character_index}
                    )

    def shared_keys(self) -> dict[str, object]:
        """Return the keys that every result has: text differences, other CPU use, and the raw measurements."""
        return {
            "greedy_texts_compared": self.compared.total(),
            "text_differences": self.differences,
            "idle_cores": {name: cores.used for name, cores in self.idle.items()},
            "other_programs_cores": self.others.used,
            "raw": {
                case: {arm: _list_raw_figures(repetitions) for arm, repetitions in arms.items()}
                for case, arms in self.repetitions.items()
            },
        }


def _list_raw_figures(repetitions: Sequence[Repetition]) -> dict[str, list[float]]:
    return {
        "tok_s": [round(repetition.rate, 2) for repetition in repetitions],
        "decode_tok_s": [round(repetition.decode_rate, 2) for repetition in repetitions],
        "ttft_ms": [round(1000 * repetition.ttft_s, 1) for repetition in repetitions],
    }


def ratios(ours: Sequence[Repetition], theirs: Sequence[Repetition], figure: str) -> list[float]:
    """Return ours over theirs for the field `figure`, in each repetition in which both sides have a value."""
    pairs = ((getattr(a, figure), getattr(b, figure)) for a, b in zip(ours, theirs, strict=True))
    return [a / b for a, b in pairs if a and b]


def pooled(shares: Shares) -> float | None:
    """Return the sum of the numerators over the sum of the denominators, rounded, or None if the latter is 0."""
    numerator, denominator = map(sum, zip(*shares, strict=True))
    return round(numerator / denominator, 3) if denominator else None


def pooled_ratio(ours: Shares, theirs: Shares) -> tuple[float | None, float | None]:
    """Return the ratio of two pooled figures and its standard error, or None for what is undefined.

    The error is the delta method's. Whatever affects both sides of a repetition alike, such as its prompt or the
    machine's speed, cancels in it.
    """
    # In each repetition, our figure is a / b and theirs is c / d.
    repetitions = [(*our_share, *their_share) for our_share, their_share in zip(ours, theirs, strict=True)]
    sums = [sum(column) for column in zip(*repetitions, strict=True)]
    if not all(sums):
        return None, None
    ratio = sums[0] / sums[1] / (sums[2] / sums[3])
    if len(repetitions) < 2:
        return round(ratio, 3), None
    influences = [a / sums[0] - b / sums[1] - c / sums[2] + d / sums[3] for a, b, c, d in repetitions]
    return round(ratio, 3), round(ratio * statistics.stdev(influences) * math.sqrt(len(repetitions)), 3)


def median(values: Sequence[float]) -> float | None:
    """Return the median, rounded for a report, or None if there are no values."""
    return round(statistics.median(values), 3) if values else None


def format_optional(value: float | None, digits: int = 2) -> str:
    """Format a figure for a table, with "-" for None."""
    return "-" if value is None else f"{value:.{digits}f}"


def remarks(result: Mapping[str, Any]) -> list[str]:
    """Return the report's closing lines on differing texts and other CPU use, from `BenchRecord.shared_keys`."""
    differences = result["text_differences"]
    other_programs_cores = result["other_programs_cores"]
    lines = [f"greedy texts: {result['greedy_texts_compared']} compared, {len(differences)} differ"]
    lines += [
        "  {case}, repetition {turn}: '{arm}' leaves '{from}' at character {at}".format(**difference)
        for difference in differences
    ]
    lines += [
        f"{name} used {cores:.2f} cores while it had nothing to do: the other side was slowed down"
        for name, cores in result["idle_cores"].items()
        if cores > NOTABLE_CORES
    ]
    if other_programs_cores > NOTABLE_CORES:
        lines.append(f"other programs used {other_programs_cores:.2f} cores meanwhile: repeat this on a quiet machine")
    return lines

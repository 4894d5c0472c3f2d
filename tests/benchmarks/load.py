"""`dspark bench load`: latencies over HTTP at several numbers of streams, with speculation on and off.

Two `dspark serve` alternate (see `runner`). Each stream sends its next request when the last has ended. A speculative
step sends several tokens at once, so there are two measures: the gaps between arrivals, and each request's mean time
per token.

A machine's speed drifts within seconds, so the servers alternate often: with one stream, after every request. The
speedup is pooled over the whole run, since the planner's trials and lucky lookup drafts fall into few requests.

The default loads are 1, 4, 16 and 64 streams, and a repetition has at least eight requests. The result has the answered
requests, the tokens per second, and the 50th and 99th percentile of the TTFT and of the two measures above. `speedup`
is the speed with speculation over that without, `speedup_error` is its standard error, and `worst` marks the load with
the lowest.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.peer_servers import NO_DRAFTS, ComparedCapacity, DsparkServer
from dspark.bench.record import Repetition, format_optional, pooled, pooled_ratio
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.process.output import tables
from dspark.targets.source import open_target
from dspark.training.held_out import PROMPT_SETS

MIN_REQUESTS = 8
"""The minimum number of requests for each of `--repetitions`."""
_LATENCIES = {"first_token_ms": "TTFT", "gap_ms": "between chunks", "per_token_ms": "per token"}


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """The workload of the benchmark. `arguments` go to both servers."""

    streams: Sequence[int]
    repetitions: int
    max_tokens: int
    temperature: float
    arguments: Sequence[str] = ()


def run(target: str, speculative: str, options: LoadOptions, log: Callable[[str], None]) -> list[dict[str, Any]]:
    """One row for each number of streams and each server."""
    tokenizer = open_target(target).tokenizer()
    longest = max(len(tokenizer.encode_chat([{"role": "user", "content": text}])) for text in PROMPT_SETS["people"])
    capacity = ComparedCapacity(max(options.streams), longest + options.max_tokens)
    configs = {"on": speculative, "off": NO_DRAFTS}
    arms = [
        BenchArm(n, DsparkServer(f"speculation {n}", target, c, capacity, options.arguments))
        for n, c in configs.items()
    ]
    levels = {}
    with BenchRunner(log, counts_failures=True) as runner:
        runner.start(*(arm.server for arm in arms))
        prompts = BenchPrompts(arms[0].server.tokenize, PROMPT_SETS["people"], options.max_tokens, ignore_eos=True)
        for streams in dict.fromkeys(options.streams):
            requests, count = (1, MIN_REQUESTS) if streams == 1 else (max(MIN_REQUESTS, streams), 1)
            case = BenchCase(f"{streams} streams", streams, options.temperature, requests=requests)
            levels[streams] = runner.measure(case, arms, prompts, count * options.repetitions)
    return rows_of(levels)


def rows_of(levels: Mapping[int, Mapping[str, Sequence[Repetition]]]) -> list[dict[str, Any]]:
    """Return the report's rows. Those with speculation also have the speedup, and mark the worst load."""
    rows = {(n, name): _row(n, name, repetitions) for n, arms in levels.items() for name, repetitions in arms.items()}
    ratios = {n: pooled_ratio(*([t.work for t in arms[name]] for name in ("on", "off"))) for n, arms in levels.items()}
    worst = min(ratios, key=lambda streams: ratios[streams][0] or 0.0)
    for streams, (speedup, error) in ratios.items():
        rows[streams, "on"] |= {"speedup": speedup, "speedup_error": error, "worst": streams == worst}
    return list(rows.values())


def _row(streams: int, name: str, repetitions: Sequence[Repetition]) -> dict[str, Any]:
    answers = [a for repetition in repetitions for a in repetition.answers]
    failures = [f for repetition in repetitions for f in repetition.failures]
    return {
        "speculation": name,
        "streams": streams,
        "answered": len(answers),
        "requests": len(answers) + len(failures),
        "failures": sorted(set(failures)),
        "tok_s": pooled([repetition.work for repetition in repetitions]),
        "first_token_ms": _percentiles([a.ttft_s for a in answers]),
        "gap_ms": _percentiles([gap for a in answers for gap in a.gaps_s]),
        "per_token_ms": _percentiles([(a.total_s - a.ttft_s) / (a.completion_tokens - 1) for a in answers]),
    }


def _percentiles(seconds: Sequence[float]) -> dict[str, float | None]:
    return {f"p{q}": round(1000 * float(np.percentile(seconds, q)), 1) if seconds else None for q in (50, 99)}


def as_table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Format the result as text."""
    cells = [["streams", "speculation", "requests", "tok/s", *_LATENCIES.values(), "speedup", "standard error", ""]]
    for row in rows:
        counts = (
            row["streams"],
            row["speculation"],
            f"{row['answered']}/{row['requests']}",
            format_optional(row["tok_s"], 1),
        )
        latencies = ("{p50} / {p99}".format(**row[name]) for name in _LATENCIES)
        speedup = format_optional(row.get("speedup"), 3), format_optional(row.get("speedup_error"), 3)
        cells.append([*counts, *latencies, *speedup, "the worst load" if row.get("worst") else ""])
    failures = (failure for row in rows for failure in row["failures"])
    return "\n".join(["latencies in ms, p50 / p99", tables.as_columns(cells), *failures])

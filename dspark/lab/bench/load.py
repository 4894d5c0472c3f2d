"""`dspark bench load`: latencies over HTTP at several numbers of streams, with speculation on and off.

Two `dspark serve` take turns with the same requests. Each stream sends its next request when the last has ended. A
speculative step sends several tokens at once, so there are two measures: the gaps between arrivals, and each request's
mean time per token.

A machine's speed drifts within seconds, so turns are short: with one stream, a turn is one request. The speedup is
that of all turns together, since trials and lucky copies fall into few of them.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from dspark.lab.bench.held_out import PROMPT_SETS
from dspark.lab.bench.peer_servers import NO_DRAFTS, DsparkServer, Room
from dspark.lab.bench.streamed_completions import Answer, RequestFailed, ask
from dspark.lab.chaos.processes import left_on_signals
from dspark.models.files.source import open_target

FEWEST_REQUESTS = 8
_LATENCIES = {"first_token_ms": "first token", "gap_ms": "between chunks", "per_token_ms": "per token"}


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """arguments: further ones for both servers."""

    streams: Sequence[int]
    repetitions: int
    max_tokens: int
    temperature: float
    arguments: Sequence[str] = ()


@dataclass
class Level:
    """What one server did at one number of streams. turns_s: how long each of its turns took."""

    streams: int
    turns_s: list[float] = field(default_factory=list)
    answers: list[Answer] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def load(self, url: str, bodies: Sequence[Mapping[str, object]]) -> None:
        def send(body: Mapping[str, object]) -> None:
            try:
                self.answers.append(ask(url, body))
            except RequestFailed as error:
                self.failures.append(str(error))

        started = time.perf_counter()
        with ThreadPoolExecutor(self.streams) as pool:
            list(pool.map(send, bodies))
        self.turns_s.append(time.perf_counter() - started)

    def figures(self) -> dict[str, Any]:
        answers = self.answers
        return {
            "streams": self.streams,
            "answered": len(answers),
            "requests": len(answers) + len(self.failures),
            "failures": sorted(set(self.failures)),
            "tok_s": round(sum(a.completion_tokens for a in answers) / sum(self.turns_s), 1),
            "first_token_ms": _percentiles([a.first_s for a in answers]),
            "gap_ms": _percentiles([gap for a in answers for gap in a.gaps_s]),
            "per_token_ms": _percentiles([(a.total_s - a.first_s) / (a.completion_tokens - 1) for a in answers]),
        }

    def versus(self, plain: Level) -> dict[str, float | None]:
        """Its speed over that of a server with the same turns, and the standard error of that; None for one turn."""
        seconds, count = sum(self.turns_s), len(self.turns_s)
        speedup = sum(plain.turns_s) / seconds
        residuals = [other - speedup * own for own, other in zip(self.turns_s, plain.turns_s, strict=True)]
        error = round(statistics.stdev(residuals) * math.sqrt(count) / seconds, 3) if count > 1 else None
        return {"speedup": round(speedup, 3), "speedup_error": error}


def _percentiles(seconds: Sequence[float]) -> dict[str, float | None]:
    return {f"p{q}": round(1000 * float(np.percentile(seconds, q)), 1) if seconds else None for q in (50, 99)}


def run(target: str, speculative: str, options: LoadOptions, log: Callable[[str], None]) -> list[dict[str, Any]]:
    """One row for each number of streams and each server."""
    tokenizer = open_target(target).tokenizer()
    prompts = [tokenizer.encode_chat([{"role": "user", "content": text}]) for text in PROMPT_SETS["people"]]
    sampling = {"max_tokens": options.max_tokens, "temperature": options.temperature, "ignore_eos": True}
    bodies = [{"prompt": prompt, **sampling} for prompt in prompts]
    room = Room(max(options.streams), max(map(len, prompts)) + options.max_tokens)
    configs = {"on": speculative, "off": NO_DRAFTS}
    servers = {n: DsparkServer(f"speculation {n}", target, c, room, options.arguments) for n, c in configs.items()}
    levels = {(streams, name): Level(streams) for streams in options.streams for name in servers}
    with left_on_signals(), ExitStack() as stack:
        for server in servers.values():
            stack.callback(server.stop)
            server.start()
            server.ask(bodies[-1:])
        for repetition in range(options.repetitions):
            for streams in dict.fromkeys(options.streams):
                count = max(FEWEST_REQUESTS, streams)
                chosen = [bodies[(repetition * count + i) % len(bodies)] for i in range(count)]
                for number, turn in enumerate([[body] for body in chosen] if streams == 1 else [chosen], repetition):
                    for name in list(servers)[:: -1 if number % 2 else 1]:
                        levels[streams, name].load(servers[name].url, turn)
                log(f"repetition {repetition + 1}/{options.repetitions}: {streams} streams")
    return rows_of(levels)


def rows_of(levels: Mapping[tuple[int, str], Level]) -> list[dict[str, Any]]:
    """The rows with speculation also say how it compares with none, and which of them is the worst load."""
    rows = {key: {"speculation": key[1], **level.figures()} for key, level in levels.items()}
    compared = {n: levels[n, name].versus(levels[n, "off"]) for n, name in levels if name == "on"}
    worst = min(compared, key=lambda streams: compared[streams]["speedup"] or 0.0)
    for streams, figures in compared.items():
        rows[streams, "on"] |= {**figures, "worst": streams == worst}
    return list(rows.values())


def as_table(rows: Sequence[Mapping[str, Any]]) -> str:
    """The same figures for people."""
    line = "{:>7}{:>13}{:>10}{:>9}{:>20}{:>20}{:>20}".format
    lines = ["latencies in ms, p50 / p99", line("streams", "speculation", "requests", "tok/s", *_LATENCIES.values())]
    for row in rows:
        latencies = ("{p50} / {p99}".format(**row[name]) for name in _LATENCIES)
        answered = f"{row['answered']}/{row['requests']}"
        lines.append(line(row["streams"], row["speculation"], answered, row["tok_s"], *latencies))
    lines.append("\nspeculation over none, with the standard error")
    for row in (row for row in rows if "speedup" in row):
        error = "" if row["speedup_error"] is None else f" ± {row['speedup_error']:.3f}"
        lines.append(f"{row['streams']:>7}{row['speedup']:>8.3f}{error}" + "  the worst load" * row["worst"])
    return "\n".join([*lines, *(failure for row in rows for failure in row["failures"])])

"""Formats the result of `dspark bench spec --requests`, which compares drafters on a user's own requests.

A *choice* is a drafter, with or without `--remember-answers`, by which a server also drafts from its earlier answers.
"Today's choice" is the drafter that `dspark serve` uses now. `traffic` measures them, and lists the result's keys.
"""

import math
from collections.abc import Mapping
from typing import Any

from dspark.bench.record import NOTABLE_CORES, format_optional
from dspark.process.output.tables import as_columns

TARGET_ALONE = "no drafts"
TODAY = "today's choice"
PRIVACY = (
    "With --remember-answers, whoever shares an API key and a cache_salt can test guesses at the answers of others, "
    "by how many drafts are accepted and how fast. Give each user a key or a cache_salt of their own, unless they may "
    "read each other's answers. Each then gains only from their own answers, while here all requests shared theirs."
)
_COLUMNS = {
    "speedup": ("speedup", 2),
    "error": ("standard error", 2),
    "decode_tok_s": ("tok/s", 1),
    "target_only_tok_s": ("without drafts", 1),
    "tokens_per_step": ("tokens per step", 2),
    "ttft_ms": ("TTFT, ms", 0),
}
"""The heading and the decimal places of each figure."""


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text, which ends with the winner's command."""
    choices = result["choices"]
    rows = [["", *(heading for heading, _ in _COLUMNS.values())]]
    for name, figures in choices.items():
        rows.append([name, *(format_optional(figures.get(key), digits) for key, (_, digits) in _COLUMNS.items())])
    today = choices[TODAY]
    remembered_count = max(figures["remembered"] for figures in choices.values())
    lines = [
        f"{today['answers']} held-out requests of {result['file']}, one at a time; speeds are after the first token",
        "",
        as_columns(rows),
        "",
        f"A server that remembers had first answered {remembered_count} other requests of the file.",
    ]
    if today["cut"]:
        lines.append(f"{today['cut']} answers ended at their own limit, or at --max-tokens {result['max_tokens']}.")
    lines += [f"Left out, because the server refuses it: {problem}" for problem in result["refused"]]
    if (other_programs_cores := result["other_programs_cores"]) > NOTABLE_CORES:
        lines.append(f"Other programs used {other_programs_cores:.2f} cores meanwhile: repeat this on a quiet machine.")
    return "\n".join([*lines, PRIVACY, "", *_advise(choices, result["winner"])])


def _advise(choices: Mapping[str, Mapping[str, Any]], winner: str) -> list[str]:
    winner_figures = choices[winner]
    lines = []
    if tied_names := [
        name for name, figures in choices.items() if name != winner and _is_within_error(figures, winner_figures)
    ]:
        lines.append(f"Too close to the fastest to tell from so few requests: {'; '.join(tied_names)}")
    if winner_figures["remembered"]:
        names_without_memory = [name for name, figures in choices.items() if not figures["remembered"]]
        runner_up = max(names_without_memory, key=lambda name: choices[name]["speedup"])
        lines += [f"Fastest without remembering: {runner_up}", f"  {choices[runner_up]['command']}"]
    return [*lines, f"Fastest: {winner}", f"  {winner_figures['command']}"]


def _is_within_error(figures: Mapping[str, Any], other_figures: Mapping[str, Any]) -> bool:
    """Return whether two speedups differ by less than two standard errors. A single request gives no error at all."""
    if figures["error"] is None or other_figures["error"] is None:
        return True
    return bool(
        abs(figures["speedup"] - other_figures["speedup"]) < 2 * math.hypot(figures["error"], other_figures["error"])
    )

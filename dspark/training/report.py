"""Writes a drafter's training report as one HTML page with plots, and its learning curve as CSV.

`log` has an entry for each evaluation, with the keys that `evaluation.py` describes. `t0` is greedy, and `t1` sampled.
"""

import csv
import html
import io
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.process.output import plots, tables
from dspark.training.whole_files import replace_text

_INTRO_HTML = """<p>Held-out figures under teacher forcing: acceptance at T = 1 is the mean overlap with the target's
likeliest tokens, given that all earlier positions were accepted; at T = 0 the share of drafts that equal the target's
greedy token.</p>"""
_MODES = {"T = 1": "t1", "T = 0": "t0"}
_COST_COLUMNS = ("step", "core_hours", "answer_tokens", "held_out")


def write_curve(path: Path, log: Sequence[dict[str, Any]]) -> None:
    """Write the training curve as CSV, with a line for each evaluation. Logs of dspark 0.1.0 lack some columns."""
    text = io.StringIO()
    table = csv.writer(text, lineterminator="\n")
    table.writerow(
        [*_COST_COLUMNS, "first_accepted_t0", "first_accepted_t1", "tokens_per_step_t0", "tokens_per_step_t1"]
    )
    for entry in log:
        figures = (
            entry["accept_t0"][0],
            entry["accept_t1"][0],
            entry["tokens_per_step_t0"],
            entry["tokens_per_step_t1"],
        )
        table.writerow([*map(entry.get, _COST_COLUMNS), *figures])
    replace_text(path, text.getvalue())


def write_report(path: Path, log: Sequence[dict[str, Any]], config: DrafterConfig) -> Path:
    """Write the HTML report from a `Trainer`'s log, and return its path. Raises UserError without matplotlib."""
    plots.require("the training report")
    last_entry = log[-1]
    tokens_per_step_keys = {name: f"tokens_per_step_{mode}" for name, mode in _MODES.items()}
    figures = {
        "Loss": _plot_curves([entry for entry in log if "loss" in entry], {"training loss": "loss"}, "loss"),
        "Tokens per step, held out": _plot_curves(log, tokens_per_step_keys, "tokens per step"),
        "Acceptance per position, held out": _plot_acceptance_by_position(last_entry),
        "Confidence against acceptance, held out": _plot_calibration(last_entry),
    }
    sections = [(title, plots.inline(axes.figure, title)) for title, axes in figures.items()]
    sections.append(("Configuration", f"<pre>{html.escape(json.dumps(config.to_json(), indent=1))}</pre>"))
    rows = [
        [name, *(f"{value:.3f}" for value in (*last_entry[f"accept_{mode}"], last_entry[tokens_per_step_keys[name]]))]
        for name, mode in _MODES.items()
    ]
    table = tables.as_html([["position", *range(1, len(last_entry["accept_t1"]) + 1), "tokens per step"], *rows])
    replace_text(path, tables.html_page("DSpark drafter: training report", _INTRO_HTML + table, sections))
    return path


def _plot_curves(log: Sequence[dict[str, Any]], series: dict[str, str], label: str) -> Any:
    axes = plots.new_figure(8, 3.2).subplots()
    x_key = "core_hours" if all("core_hours" in entry for entry in log) else "step"
    for name, key in series.items():
        axes.plot([entry[x_key] for entry in log], [entry[key] for entry in log], marker=".", label=name)
    axes.set(xlabel="step" if x_key == "step" else "core-hours of writing and training", ylabel=label)
    axes.grid(alpha=0.3)
    axes.legend()
    return axes


def _plot_acceptance_by_position(entry: dict[str, Any]) -> Any:
    axes = plots.new_figure(8, 3.2).subplots()
    for offset, (name, mode) in enumerate(_MODES.items()):
        values = entry[f"accept_{mode}"]
        axes.bar([i + 1 + 0.38 * offset for i in range(len(values))], values, width=0.36, label=name)
    axes.set(xlabel="position in the block", ylabel="acceptance, given the earlier ones", ylim=(0, 1))
    axes.legend()
    return axes


def _plot_calibration(entry: dict[str, Any]) -> Any:
    confidence, acceptance = entry["calibration"]
    nonempty_bins = [i for i, count in enumerate(entry["counts"]) if count > 0]
    axes = plots.new_figure(4.5, 4).subplots()
    axes.plot([0, 1], [0, 1], color=plots.GREY, linewidth=1)
    axes.plot([confidence[i] for i in nonempty_bins], [acceptance[i] for i in nonempty_bins], marker="o")
    axes.set(xlabel="mean confidence of the bin", ylabel="mean acceptance of the bin", xlim=(0, 1), ylim=(0, 1))
    return axes

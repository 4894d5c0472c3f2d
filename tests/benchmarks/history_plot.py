"""The plot of `dspark bench spec`: tokens per step against the length of the chat history before a question."""

import json
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dspark.bench.cases import named_case
from dspark.bench.speculation_report import SPECULATIVE, WHOLE_TEXT
from dspark.errors import UserError
from dspark.process.output import plots
from tests.lab import saved_plots

_LINES = {
    SPECULATIVE: ("the drafter reads its window", saved_plots.BLUE),
    WHOLE_TEXT: ("it reads the whole text", saved_plots.RED),
}


def figures_in(file: Path) -> dict[str, Any] | None:
    """Read the curves from a saved result or from what `draw` wrote.

    Return None for any other file. Raises UserError if it has nothing to draw.
    """
    try:
        found = json.loads(file.read_bytes())
        if "peer_version" in found or not ("curves" in found or "speculative_config" in found):
            return None
    except OSError, ValueError, TypeError:
        return None
    try:
        figures = found if "curves" in found else _figures_of(found)
        curves = {
            arm: [[int(length), float(tokens)] for length, tokens in points]
            for arm in _LINES
            if (points := figures["curves"].get(arm))
        }
        if SPECULATIVE in curves:
            return {"model": str(figures["model"]), "method": str(figures["method"]), "curves": curves}
    except ValueError, LookupError, TypeError, AttributeError:
        pass
    raise UserError(f"{file} has nothing to draw: measure it with `dspark bench spec --case behind_TOKENS --json`")


def _figures_of(result: Mapping[str, Any]) -> dict[str, Any]:
    cases = [case for case in map(named_case, result["arms"]) if case.history is not None and not case.about]
    cases.sort(key=lambda case: case.history or 0)
    arms = [(case.history, result["arms"][case.name]) for case in cases]
    return {
        "model": Path(result["model"]).name,
        "method": f"dspark bench spec: {result['prompts']} questions of the set '{result['prompt_set']}' behind a chat "
        f"on another subject, greedy, with answers of up to {result['max_tokens']} tokens. "
        f"Measured with dspark {result['version']}.",
        "curves": {arm: [[n, by_arm[arm]["tokens_per_step"]] for n, by_arm in arms if arm in by_arm] for arm in _LINES},
    }


def draw(figures: Mapping[str, Any], file: Path, figures_file: Path | None) -> None:
    """Draw the curves into `file`, and save their data in `figures_file`. Raises UserError."""
    figure = plots.new_figure(7.5, 4.0)
    axes = figure.subplots()
    for arm, points in figures["curves"].items():
        label, colour = _LINES[arm]
        is_default = arm == SPECULATIVE
        axes.plot(*zip(*points, strict=True), "o-", color=colour, label=label, zorder=3 if is_default else 2)
        place = {"xytext": (0, 8 if is_default else -15), "textcoords": "offset points", "ha": "center"}
        for point in points:
            axes.annotate(f"{point[1]:.2f}", point, color=colour, **place)
    axes.set(xlabel="tokens of history before the question", ylabel="acceptance length (1 without drafts)")
    axes.set_ylim(1, 1.12 * max(tokens for points in figures["curves"].values() for _, tokens in points))
    axes.set_title(figures["model"], loc="left", fontweight="bold")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower left", frameon=False)
    figure.supxlabel(textwrap.fill(figures["method"], 130), x=0.01, ha="left", fontsize=8)
    saved_plots.save(figure, file)
    if figures_file:
        saved_plots.save_figures(figures, figures_file)

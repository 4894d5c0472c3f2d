"""The plot of `dspark bench long-context`: the speeds of decoding and of prefill against the context's length."""

import json
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dspark.errors import UserError
from dspark.process.output import plots
from tests.benchmarks.long_context import OWN
from tests.lab import saved_plots

_TITLES = {"decoding": "Decoding after that context", "prefill": "Prefill of the step that ends there"}
_PEER_COLOR = "#59636e"


def figures_in(file: Path) -> dict[str, Any] | None:
    """Read the curves from a saved result, or from what `draw` wrote.

    Return None for any other file. Raises UserError if it cannot be drawn.
    """
    try:
        saved = json.loads(file.read_bytes())
        if "peer" not in saved or "curves" not in saved:
            return None
    except OSError, ValueError, TypeError:
        return None
    try:
        return figures_of(saved)
    except (ValueError, LookupError, TypeError) as error:
        raise UserError(f"{file} is not what `dspark bench long-context --json` prints ({error!r})") from None


def figures_of(result: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the data that the plot shows, which is small enough to commit with it."""
    peer = str(result["peer"])
    curves = {
        work: [
            {"context": int(point["context"]), "tok_s": {name: float(point["tok_s"][name]) for name in (OWN, peer)}}
            for point in result["curves"][work]
        ]
        for work in _TITLES
    }
    if not all(curves.values()):
        raise ValueError("a curve has no points")
    method = str(result["method"]) if "method" in result else _describe_method(result)
    return {"model": str(result["model"]), "peer": peer, "method": method, "curves": curves}


def _describe_method(result: Mapping[str, Any]) -> str:
    own = " ".join([OWN, result["version"], *result["serve_arguments"]])
    peer = f"{result['peer']} {result['peer_version']}".rstrip()
    return f"{result['cores']} cores of {result['processor']}; {own}, {peer}. One request, and nobody drafts."


def draw(figures: Mapping[str, Any], file: Path, figures_file: Path | None = None) -> None:
    """Draw the curves into `file`, and save their data in `figures_file`. Raises UserError."""
    figure = plots.new_figure(9.0, 4.0)
    for axes, (work, title) in zip(figure.subplots(ncols=len(_TITLES)), _TITLES.items(), strict=True):
        axes.set_title(title, loc="left")
        _draw_curves(axes, figures["curves"][work], figures["peer"])
    figure.suptitle(figures["model"], x=0.01, ha="left", fontweight="bold", parse_math=False)
    figure.supxlabel(textwrap.fill(figures["method"], 150), x=0.01, ha="left", fontsize=8, parse_math=False)
    saved_plots.save(figure, file)
    if figures_file:
        saved_plots.save_figures(figures, figures_file)


def _draw_curves(axes: Any, points: Sequence[Mapping[str, Any]], peer: str) -> None:
    contexts = [point["context"] for point in points]
    for name, color, label_offset in ((OWN, saved_plots.BLUE, 8), (peer, _PEER_COLOR, -15)):
        rates = [point["tok_s"][name] for point in points]
        axes.plot(contexts, rates, "o-", color=color, label=name)
        for context, rate in zip(contexts, rates, strict=True):
            text = f"{rate:.0f}" if rate >= 20 else f"{rate:.1f}"
            axes.annotate(
                text, (context, rate), (0, label_offset), textcoords="offset points", ha="center", color=color
            )
    fastest = max(rate for point in points for rate in point["tok_s"].values())
    axes.set(xlabel="tokens of context", ylabel="tokens/s", ylim=(0, 1.15 * fastest))
    axes.set_xlim(-0.04 * contexts[-1], 1.06 * contexts[-1])
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower left", frameon=False)

"""The picture of `dspark bench peers`: a panel for each model, and in it a group of bars for each case.

Panels with the same cases stand side by side. Otherwise they are stacked, so that each workload has one row.

Prefill is many times as fast as decoding, so bars are scaled to the peer's and labelled with their rates.

`dspark bench plot` draws saved results, and needs matplotlib. Runs of different cases with the same model and options
share a panel. The caption of stacked panels gives each run's repetitions.
"""

import json
import math
import textwrap
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import asdict, dataclass, field
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any

from dspark.bench.record import NOTABLE_CORES
from dspark.bench.report import three_quartiles
from dspark.errors import UserError
from dspark.process.output import plots
from tests.benchmarks.llama_servers import IK, LLAMA, Kind
from tests.benchmarks.peers import chosen_cases
from tests.benchmarks.peers_report import DEFAULTS, OWN, OWN_ALONE, TUNED, describe_sampling, peer_builds
from tests.lab import saved_plots

_OURS = saved_plots.BLUE
_THEIRS = plots.GREY
_SLOWER = "#d1d9e0"
_INK = "#1f2328"
_FAINT = "#59636e"
_MIN_WIDTH = 9.0
_MIN_PANEL_WIDTH = 3.3
_LABEL_WIDTH = 1.5
_BAR_HEIGHT = 0.235
_TITLE_HEIGHT = 0.5
_HEADING_HEIGHT = 0.5
_LINE_HEIGHT = 0.19
"""The widths and heights above are in inches."""
_CAPTION_CHARACTERS_PER_INCH = 14.5
_TITLE_CHARACTERS = 36
_STYLE: Any = {"font.size": 10, "text.color": _INK}


@dataclass(frozen=True, slots=True)
class Pair:
    """The bars of one case.

    `ours` and `theirs` are quartiles of tokens per second. `peer` says how the fastest peer differs from a plain server
    on our file. If two engines took part, `slower` has the quartiles of the other one's fastest server, by its name.
    After `--tune` it has those of each engine both tuned and with its defaults, except for the fastest of all.
    """

    ours: Sequence[float]
    theirs: Sequence[float]
    ratio: float
    peer: str
    slower: Mapping[str, Sequence[float]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Panel:
    """One result, with its `pairs` by case name. `method` describes the machine, versions and settings."""

    model: str
    pairs: Mapping[str, Pair]
    method: str

    @classmethod
    def of(cls, result: Mapping[str, Any]) -> Panel:
        model = result["peer_models"][0] if result["target"] == "embedded" else Path(result["target"]).name
        if "tuning" in result:
            pairs = {case: _tuned_pair(result, case) for case in result["raw"]}
        else:
            pairs = {case: _untuned_pair(result, case, model) for case in result["raw"]}
        return cls(model, pairs, _method(result))

    def __post_init__(self) -> None:
        """Reject figures that cannot be drawn now, while the error can still name their file."""
        chosen_cases(list(self.pairs))
        if not (isinstance(self.model, str) and isinstance(self.method, str) and self.pairs):
            raise ValueError("it has no model, method or cases")
        for case, pair in self.pairs.items():
            bars = pair.ours, pair.theirs, *pair.slower.values()
            ordered = all(0 < low <= median <= high < math.inf for low, median, high in bars)
            if not (ordered and pair.ratio > 0 and isinstance(pair.peer, str)):
                raise ValueError(f"{case} lacks ascending quartiles, a ratio or a peer")


def _untuned_pair(result: Mapping[str, Any], case: str, model: str) -> Pair:
    """Return the bars of dspark and of each engine's fastest server."""
    arms = _counted_arms(result, case)
    best = result[f"peer_{case}"]
    server, _, how = best.partition(" with ")
    how = _without_common_start(how.removeprefix(model).removeprefix(", "), model)
    slower = {
        kind.engine: rates for kind in (LLAMA, IK) if kind.server != server and (rates := _fastest_rates(kind, arms))
    }
    engine = (LLAMA.engine if slower else "") if server == LLAMA.server else server
    peer = ", ".join(filter(None, (engine, how)))
    return Pair(_own_rates(arms), three_quartiles(arms[best]["tok_s"]), float(result[f"ratio_{case}"]), peer, slower)


def _tuned_pair(result: Mapping[str, Any], case: str) -> Pair:
    """Return the bars of dspark, and of each engine both tuned and with its defaults."""
    arms = _counted_arms(result, case)
    bars = {
        f"{kind.engine}, {label}": rates
        for label in (TUNED, DEFAULTS)
        for kind in (LLAMA, IK)
        if (rates := _fastest_rates(kind, arms, label))
    }
    fastest, *slower = sorted(bars, key=lambda name: bars[name][1], reverse=True)
    ratio = float(result[f"ratio_{case}"])
    return Pair(_own_rates(arms), bars[fastest], ratio, fastest, {name: bars[name] for name in slower})


def _counted_arms(result: Mapping[str, Any], case: str) -> dict[str, Any]:
    """Return the case's arms without the excluded peers, unless it has no other peer."""
    excluded = set(result.get("excluded_peers", ())) - {result[f"peer_{case}"]}
    return {name: arm for name, arm in result["raw"][case].items() if name not in excluded}


def _own_rates(arms: Mapping[str, Any]) -> Sequence[float]:
    return three_quartiles((arms.get(OWN) or arms[OWN_ALONE])["tok_s"])


def _fastest_rates(kind: Kind, arms: Mapping[str, Any], name_ending: str = "") -> Sequence[float] | None:
    """Return the quartiles of the engine's fastest server among those whose names end so, or None if there is none."""
    rates = [
        three_quartiles(arm["tok_s"])
        for name, arm in arms.items()
        if name.startswith(f"{kind.server} with ") and name.endswith(name_ending)
    ]
    return max(rates, key=lambda quartiles: quartiles[1], default=None)


def merge_panels(panels: Sequence[Panel]) -> list[Panel]:
    """Put the cases of runs with the same model and method into one panel, unless they have a case in common."""
    merged: list[Panel] = []
    for panel in panels:
        previous = merged[-1] if merged else None
        is_same_run = previous is not None and (previous.model, previous.method) == (panel.model, panel.method)
        if previous is not None and is_same_run and previous.pairs.keys().isdisjoint(panel.pairs):
            merged[-1] = replace(previous, pairs={**previous.pairs, **panel.pairs})
        else:
            merged.append(panel)
    return merged


def read(file: Path) -> list[Panel]:
    """Read the panels from a saved result, or from what `write_figures` wrote. Raises UserError."""
    try:
        found = json.loads(file.read_bytes())  # also in UTF-16, as PowerShell redirects it
        if "panels" not in found:
            return [Panel.of(found)]
        first, *others = (
            Panel(**one | {"pairs": {case: Pair(**pair) for case, pair in one["pairs"].items()}})
            for one in found["panels"]
        )
        return [first, *others]
    except OSError as error:
        raise UserError(f"{file}: {error.strerror}") from None
    except (ValueError, LookupError, TypeError, AttributeError, UserError) as error:
        raise UserError(
            f"{file} is not what `dspark bench peers --json` prints or `--figures` writes ({error!r})"
        ) from None


def write_figures(panels: Sequence[Panel], file: Path) -> None:
    """Save only the data that the plot shows, which is small enough to commit with it. Raises UserError."""
    saved_plots.save_figures({"panels": [asdict(panel) for panel in panels]}, file)


def draw(panels: Sequence[Panel], file: Path) -> None:
    """Draw the panels into `file`. Raises UserError."""
    import matplotlib
    from matplotlib.patches import Patch

    columns = _count_columns(panels)
    figure_width = max(_MIN_WIDTH, _LABEL_WIDTH + columns * _MIN_PANEL_WIDTH)
    caption = _caption(panels, round(figure_width * _CAPTION_CHARACTERS_PER_INCH))
    rows = [panels[first : first + columns] for first in range(0, len(panels), columns)]
    names = [list(dict.fromkeys(case for panel in row for case in panel.pairs)) for row in rows]
    heights = [_BAR_HEIGHT * _bars_per_case(row) * len(cases) for row, cases in zip(rows, names, strict=True)]
    width = (figure_width - _LABEL_WIDTH) / columns
    # A stacked panel that continues the one above it does not name the model again.
    continues = [False, *(columns == 1 and above[0].model == row[0].model for above, row in pairwise(rows))]
    title_heights = [0.0 if is_continued else _TITLE_HEIGHT for is_continued in continues]
    total = _HEADING_HEIGHT + sum(title_heights) + sum(heights) + _LINE_HEIGHT * (len(caption) + 1.5)
    longest = max(max(pair.ours[2], pair.theirs[2]) / pair.theirs[1] for one in panels for pair in one.pairs.values())
    with matplotlib.rc_context(_STYLE):
        figure = plots.new_figure(figure_width, total, layout=None)
        inches = figure.dpi_scale_trans
        for number, panel in enumerate(panels):
            row, column = divmod(number, columns)
            cases = names[row]
            height = heights[row]
            left = _LABEL_WIDTH + column * width
            bottom = total - _HEADING_HEIGHT - sum(title_heights[: row + 1]) - sum(heights[: row + 1])
            axes = figure.add_axes((left / figure_width, bottom / total, (width - 0.25) / figure_width, height / total))
            if not continues[row]:
                title = textwrap.fill(panel.model, _TITLE_CHARACTERS if columns > 1 else 2 * _TITLE_CHARACTERS)
                axes.set_title(title, loc="left", size=10.5, weight="bold", parse_math=False)
            _draw_panel(axes, panel, cases, longest * (width - 0.25) / (width - 1.5))
            axes.set_yticks(range(len(cases)), [""] * len(cases) if column else [*map(_label, cases)], color=_INK)
        heading = f"Tokens per second, and the lead over {_rival(panels)}"
        figure.text(0.2, total - 0.36, heading, size=12.5, weight="bold", transform=inches)
        sides = [Patch(color=_OURS, label="dspark"), Patch(color=_THEIRS, label=_rival(panels))]
        figure.legend(handles=sides, loc="upper right", ncols=2, frameon=False, borderaxespad=1.0)
        figure.text(0.2, 0.15, "\n".join(caption), size=8.5, color=_FAINT, linespacing=1.5, transform=inches)
        saved_plots.save(figure, file)


def _count_columns(panels: Sequence[Panel]) -> int:
    if any(panel.pairs.keys() != panels[0].pairs.keys() for panel in panels):
        return 1
    return len(panels) if len(panels) <= 3 else 2


def _draw_panel(axes: Any, panel: Panel, cases: Sequence[str], limit: float) -> None:
    axes.set(xlim=(0, limit), ylim=(len(cases) - 0.5, -0.5), xticks=[])
    axes.tick_params(length=0, pad=8)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    for case, pair in panel.pairs.items():
        row = cases.index(case)
        bars = [(pair.ours, _OURS, ""), (pair.theirs, _THEIRS, pair.peer)]
        bars += [(rates, _SLOWER, name) for name, rates in pair.slower.items()]
        step = 0.76 / len(bars)
        for number, (rates, color, note) in enumerate(bars):
            y = row - 0.38 + (number + 0.5) * step
            low, median, high = (rate / pair.theirs[1] for rate in rates)
            axes.barh(y, median, height=0.92 * step, color=color)
            axes.errorbar(median, y, xerr=[[median - low], [high - median]], color=_INK, linewidth=0.9, capsize=2)
            text = f"{rates[1]:,.{0 if rates[1] >= 100 else 1}f}" + (f"  {textwrap.shorten(note, 36)}" if note else "")
            axes.annotate(text, (high, y), (4, 0), textcoords="offset points", va="center", size=8.5)
        ratio = f"{pair.ratio:.2f}\N{MULTIPLICATION SIGN}"
        axes.text(limit, row - 0.38 + step / 2, ratio, ha="right", va="center", weight="bold")


def _bars_per_case(panels: Sequence[Panel]) -> int:
    """Return the height of a case in bars. A line of its label is nearly as high as a bar."""
    pairs = [item for panel in panels for item in panel.pairs.items()]
    return max(max(2 + len(pair.slower), len(_label(case).splitlines())) for case, pair in pairs)


def _rival(panels: Sequence[Panel]) -> str:
    return "the faster peer" if any(IK.engine in panel.method for panel in panels) else LLAMA.engine


def _label(name: str) -> str:
    (case,) = chosen_cases([name])
    if case.prefill:
        return f"reading a prompt\nof {case.prefill:,} tokens"
    if case.source_tokens:
        return f"an agent reads\n{case.source_tokens:,} tokens\nand writes {case.answer_tokens:,}"
    requests = f"{case.streams} requests" if case.streams > 1 else "1 request"
    how = f"temperature {case.temperature:g}" if case.temperature else "greedy"
    if case.uses_chat_sampling:
        how = "default sampling"
    if case.prompt_set == "foreign":
        return f"{requests} in\nChinese or Hindi,\n{how}"
    return f"{requests}{f' ({case.prompt_set})' if case.prompt_set else ''},\n{'no drafts' if case.alone else how}"


def _without_common_start(peer: str, model: str) -> str:
    """Shorten the peer's file name to what differs: NAME-Q4_0.gguf next to NAME-Q8_0.gguf becomes Q4_0."""
    return peer.removeprefix(model.rpartition("-")[0] + "-").replace(".gguf", "")


def _method(result: Mapping[str, Any]) -> str:
    """Describe the machine, versions and settings for the caption. Results of earlier releases lack some keys."""
    machine = f"{result['cores']} cores of {result.get('processor') or 'one CPU'}"
    sets = " ".join(result["instruction_sets"]).upper() or "unknown instruction set"
    own = f"dspark {result.get('version', '')}".rstrip()
    if not result.get("dtype", "packed").startswith("packed"):
        own += f" in {result['dtype']}"
    prompts = f", prompts of the set '{result['prompt_set']}'" if result.get("prompt_set") else ""
    answers = f", answers of {result['max_tokens']} tokens{prompts}"
    if all(case.source_tokens for case in chosen_cases(list(result["raw"]))):
        answers = ""
    if "chat_sampling" in result:
        answers += f", default sampling with {describe_sampling(result['chat_sampling'])}"
    repetitions = "1 repetition" if result["turns"] == 1 else f"{result['turns']} repetitions"
    others: float = result["other_programs_cores"]
    disturbance = f" Other programs used {others:.1f} cores meanwhile." if others > NOTABLE_CORES else ""
    excluded = dict.fromkeys(name.partition(" with ")[0] for name in result.get("excluded_peers", ()))
    exclusions = "".join(f" Servers of {server} that wrote other text are left out." for server in excluded)
    return f"{machine} ({sets}); {own}, {peer_builds(result)}; {repetitions}{answers}.{exclusions}{disturbance}"


def _describe_methods(panels: Sequence[Panel]) -> list[str]:
    """Return what the panels' methods begin with alike, and then the rest of each."""
    if len({panel.method for panel in panels}) == 1:
        return [panels[0].method]
    parts = [panel.method.split("; ") for panel in panels]
    common = [first for first, *_ in takewhile(lambda column: len(set(column)) == 1, zip(*parts, strict=False))]
    lines = ["; ".join(common) + "."] if common else []
    for panel, own_parts in zip(panels, parts, strict=True):
        lines.append(f"{panel.model} ({', '.join(panel.pairs)}): {'; '.join(own_parts[len(common) :])}")
    return lines


def _caption(panels: Sequence[Panel], line_characters: int) -> list[str]:
    methods = _describe_methods(panels)
    reading = (
        f"Time counts from sending the request. Bars are medians, scaled to {_rival(panels)}'s; whiskers span the "
        "middle half of the repetitions. A ratio is the median of those within each repetition."
    )
    return [line for text in (*methods, reading) for line in textwrap.wrap(text, line_characters)]

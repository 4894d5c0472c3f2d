"""The report of a proof: a markdown summary, and a page of HTML that needs no other file.

Invariants: both show the same figures, all from ``Proof``; plots are in the page where matplotlib is installed (the
extra ``train``) and left out where it is not.
"""

import html
from pathlib import Path
from typing import Any

from dspark.process.output import plots, tables
from tests.lab import saved_plots
from tests.lab.proof.verdicts import ALPHA, Proof

MARKDOWN = "losslessness.md"
PAGE = "losslessness.html"
Rows = list[tuple[str, ...]]
Table = tuple[str, tuple[str, ...], Rows]


def write(proof: Proof, directory: Path) -> list[Path]:
    """Write both files, and return their paths."""
    directory.mkdir(parents=True, exist_ok=True)
    markdown = directory / MARKDOWN
    page = directory / PAGE
    markdown.write_text(as_markdown(proof), "utf-8")
    page.write_text(as_page(proof), "utf-8")
    return [markdown, page]


def as_text(proof: Proof) -> str:
    """A short summary for the terminal."""
    lines = [
        f"tier {t.tier}  {t.title:<34}{t.passed:>5} passed {t.failed:>4} failed {t.seconds:>8.1f} s"
        for t in proof.tiers
    ]
    if proof.mutants:
        killed = len(proof.mutants) - len(proof.survivors)
        lines.append(
            f"zoo     {killed} of {len(proof.mutants)} mutants caught, "
            f"{len(proof.flagged)} of {len(proof.equivalents)} equivalents flagged"
        )
    lines += [f"  - {problem}" for problem in proof.problems()]
    return "\n".join([*lines, f"{_verdict(proof)} ({proof.seconds:.0f} s)"])


def _verdict(proof: Proof) -> str:
    if proof.planted is not None:
        caught = "was caught" if proof.failed else "WAS NOT CAUGHT"
        return f"planted mutant {proof.planted} {caught}"
    return "lossless: everything holds" if proof.holds else "NOT PROVED: see the problems above"


# --- tables ----------------------------------------------------------------------------------------------------------


def _tables(proof: Proof) -> list[Table]:
    yes_no = {True: "yes", False: "no", None: "does not apply"}
    tiers: Rows = [
        (t.tier, t.title, str(t.passed + t.failed), str(t.cases), str(t.failed), f"{t.seconds:.1f}")
        for t in proof.tiers
    ]
    mutants: Rows = [
        (
            r.mutant.name,
            r.mutant.bug,
            r.killed_by or "SURVIVED",
            f"{r.claims_failed} of {r.claims}",
            r.finding,
            yes_no[r.first_token],
        )
        for r in proof.mutants
    ]
    equivalents: Rows = [(r.mutant.name, r.mutant.bug, r.killed_by or "not flagged") for r in proof.equivalents]
    facts: Rows = [(fact.tier, fact.name, "holds" if fact.holds else "FAILS", fact.detail) for fact in proof.facts]
    rates: Rows = [(str(r.place), str(r.drafts), f"{r.seen:.4f}", f"{r.expected:.4f}") for r in proof.rates]
    found: list[Table] = [
        ("Tiers", ("tier", "what", "claims", "cases", "failed", "seconds"), tiers),
        ("Tests", ("tier", "test", "samples", "statistic", "df", "p", "Holm threshold", "result"), _test_rows(proof)),
        ("Facts", ("tier", "fact", "result", "detail"), facts),
        ("Acceptance against sum min(p, q)", ("draft", "reached", "accepted", "sum min(p, q)"), rates),
        ("Mutants", ("mutant", "mistake", "caught by", "claims that fail", "finding", "seen by first token"), mutants),
        ("Equivalents", ("name", "why", "result"), equivalents),
        ("Problems", ("problem",), [(problem,) for problem in proof.problems()]),
    ]
    return [table for table in found if table[2]]


def _test_rows(proof: Proof) -> Rows:
    rows: Rows = []
    for test in proof.tests:
        trial = test.trial
        outcome = test.trial.outcome
        statistic = f"{outcome.kind} = {outcome.statistic:.2f}" if outcome else trial.error
        df = str(outcome.df) if outcome and outcome.df else ""
        result = "passed" if test.passed else "FAILED"
        rows.append(
            (
                trial.tier,
                trial.name,
                str(trial.samples),
                statistic,
                df,
                f"{trial.p:.3g}",
                f"{test.threshold:.3g}",
                result,
            )
        )
    return rows


def _intro(proof: Proof) -> list[str]:
    command = f"dspark prove{' --quick' if proof.mode == 'quick' else ''} --seed {proof.seed}"
    served = (
        f"Tiers 2 and 3 served a tiny pair of random weights, using {proof.configuration}. The engine planned depths "
        "on fixed step times, paused only in the series that says so, and drafted the long texts of the token-by-token "
        "rule at a fixed depth. A test of another source of drafts has that source in its name."
    )
    return [
        f"This report says whether speculation leaves the target's distribution unchanged. `{command}` wrote it, with "
        f"`dspark {proof.version}`, in {proof.seconds:.0f} s.",
        f"**{_verdict(proof)}.**",
        "Tiers 0 and 1 compare fractions and integers exactly. Tiers 2 and 3 are statistical tests, which were chosen "
        f"before the run. They are judged together by Holm's rule at {ALPHA:g}, so a test passes if its p-value is "
        "above its threshold. The facts confirm that the run had something to test, such as rejected drafts. "
        "Outside the column of p-values, p is the target distribution, and q the draft distribution.",
        *([served] if proof.configuration else []),
        "A mutant is the sampler with one deliberate mistake, and the run must catch every one. An equivalent is other "
        "code with the same distribution, and the run must flag none.",
    ]


def as_markdown(proof: Proof) -> str:
    """The summary as markdown."""
    parts = ["# Losslessness", *_intro(proof)]
    for title, head, rows in _tables(proof):
        parts += [f"## {title}", tables.as_markdown([head, *rows])]
    return "\n\n".join(parts) + "\n"


def as_page(proof: Proof) -> str:
    """The report as one HTML page, plots inside."""
    intro = "".join(f"<p>{html.escape(text).replace('**', '').replace('`', '')}</p>" for text in _intro(proof))
    sections = [(title, tables.as_html([head, *rows])) for title, head, rows in _tables(proof)]
    return tables.html_page(f"Losslessness of dspark {proof.version}", intro + _plots(proof), sections)


# --- plots -----------------------------------------------------------------------------------------------------------


def _plots(proof: Proof) -> str:
    """Return the plots as HTML, or nothing if matplotlib or the data is missing."""
    if not plots.available() or not proof.tests:
        return ""
    figure = plots.new_figure(11, 4)
    left, right = figure.subplots(1, 2)
    _plot_p_values(left, [test.trial.p for test in proof.tests])
    _plot_rates(right, proof)
    return plots.inline(figure, "p-values of all tests in order, and acceptance against sum min(p, q)")


def _plot_p_values(axes: Any, p_values: list[float]) -> None:
    """Ordered p-values against the uniform distribution that they have when everything is exact."""
    count = len(p_values)
    axes.plot([0, 1], [0, 1], color=plots.GREY, linewidth=1)
    axes.plot(
        [(rank + 0.5) / count for rank in range(count)], sorted(p_values), "o", color=saved_plots.BLUE, markersize=4
    )
    axes.set(title="p-values of all tests", xlabel="expected quantile", ylabel="p-value", xlim=(0, 1), ylim=(0, 1))


def _plot_rates(axes: Any, proof: Proof) -> None:
    places = [rate.place for rate in proof.rates]
    spread = [2 * (r.expected * (1 - r.expected) / r.drafts) ** 0.5 for r in proof.rates]
    axes.errorbar(
        places, [rate.seen for rate in proof.rates], yerr=spread, fmt="o", color=saved_plots.BLUE, label="accepted"
    )
    axes.plot(
        places,
        [rate.expected for rate in proof.rates],
        "_",
        color=saved_plots.RED,
        markersize=18,
        label="sum min(p, q)",
    )
    axes.set(title="acceptance by place in the round", xlabel="draft", xticks=places, ylim=(0, 1))
    axes.legend()

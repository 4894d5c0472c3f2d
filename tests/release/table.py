"""The results as a Markdown table, and its place in the manual."""

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import astuple, dataclass, replace
from pathlib import Path

from tests.release.checks import Check
from tests.release.results import Checkout, Result, ResultStore, Status

BEGIN_MARKER = "<!-- release-check: begin -->"
END_MARKER = "<!-- release-check: end -->"
ON_OTHER_CODE = " on other code"
ROW_PATTERN = re.compile(r"^\| `([^`]+)` \| (.*) \|$", re.MULTILINE)


@dataclass(frozen=True)
class Row:
    """The cells that follow a check's name, in Markdown."""

    verdict: str
    commit: str = ""
    duration: str = ""
    note: str = ""


def format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"


def render(
    checks: list[Check], store: ResultStore, checkout: Checkout, published_rows: Mapping[str, Row] | None = None
) -> str:
    """Return a sentence with the counts for `checkout`, and a row for each check.

    A check that has not run in this clone keeps its row of `published_rows`.
    """
    lines = ["| Check | Result | Commit | Duration | Notes |", "|---|---|---|---|---|"]
    counts: Counter[str] = Counter(dict.fromkeys(Status, 0))
    for check in checks:
        row = make_row(check, store, checkout)
        if row.verdict == Status.NOT_RUN and published_rows:
            row = published_rows.get(check.name, row)
        counts[row.verdict] += 1
        lines.append(f"| `{check.name}` | {' | '.join(astuple(row))} |")
    summary = ", ".join(f"{count} {verdict}" for verdict, count in counts.items())
    return f"`make release-check` at commit {checkout}: {summary}.\n\n" + "\n".join(lines) + "\n"


def make_row(check: Check, store: ResultStore, checkout: Checkout) -> Row:
    result = store.find_result(check.name, checkout)
    if result is None or result.status is Status.NOT_RUN:
        return Row(Status.NOT_RUN, note=escape(result.note) if result else "")
    verdict = result.status if result.counts_for(checkout) else result.status + ON_OTHER_CODE
    note = describe(result, store.read_history(check.name))
    return Row(verdict, str(result.checkout), format_duration(result.duration_s), escape(note))


def describe(result: Result, history: list[Result]) -> str:
    """Return the result's note. A check that is repeated until it passes must not look like one that always passes."""
    statuses = [other.status for other in history if other.counts_for(result.checkout)]
    if result.status is Status.FAILED or Status.FAILED not in statuses:
        return result.note
    warning = f"it failed in {statuses.count(Status.FAILED)} of {len(statuses)} runs on this commit"
    return "; ".join(filter(None, [result.note, warning]))


def escape(cell: str) -> str:
    return " ".join(cell.split()).replace("|", r"\|")


def parse_rows(table: str, checkout: Checkout) -> dict[str, Row]:
    """Return the rows of the checks that have run, by their names, with the verdicts that they have for `checkout`."""
    rows = {}
    for name, cells in ROW_PATTERN.findall(table):
        row = Row(*cells.split(" | "))
        if row.verdict == Status.NOT_RUN:
            continue
        if row.commit != str(checkout):
            row = replace(row, verdict=row.verdict.removesuffix(ON_OTHER_CODE) + ON_OTHER_CODE)
        rows[name] = row
    return rows


def write_into_page(page: Path, checks: list[Check], store: ResultStore, checkout: Checkout) -> None:
    """Update the table between the page's markers.

    The saved results are not in git, so the page is the only record of checks that ran on another machine.
    """
    before, _, rest = page.read_text("utf-8").partition(BEGIN_MARKER)
    old_table, end_marker, after = rest.partition(END_MARKER)
    if not end_marker:
        raise SystemExit(f"{page} needs the lines {BEGIN_MARKER} and {END_MARKER} where the table belongs.")
    table = render(checks, store, checkout, parse_rows(old_table, checkout))
    page.write_text(f"{before}{BEGIN_MARKER}\n\n{table}\n{END_MARKER}{after}", "utf-8")

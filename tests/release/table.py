"""The results as a Markdown table, and its place on the status page."""

from collections import Counter
from pathlib import Path

from tests.release.checks import Check
from tests.release.results import Checkout, Result, ResultStore, Status

BEGIN_MARKER = "<!-- release-check: begin -->"
END_MARKER = "<!-- release-check: end -->"


def format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"


def render(checks: list[Check], store: ResultStore, checkout: Checkout) -> str:
    """Return a sentence with the counts for `checkout`, and a row for each check."""
    rows = ["| Check | Result | Commit | Duration | Notes |", "|---|---|---|---|---|"]
    counts: Counter[str] = Counter(dict.fromkeys(Status, 0))
    for check in checks:
        result = store.find_result(check.name, checkout)
        if result is None or result.status is Status.NOT_RUN:
            counts[Status.NOT_RUN] += 1
            cells = [Status.NOT_RUN, "", "", result.note if result else ""]
        else:
            verdict = result.status if result.counts_for(checkout) else f"{result.status} on other code"
            counts[verdict] += 1
            note = describe(result, store.read_history(check.name))
            cells = [verdict, str(result.checkout), format_duration(result.duration_s), note]
        rows.append(f"| `{check.name}` | {' | '.join(map(escape, cells))} |")
    summary = ", ".join(f"{count} {verdict}" for verdict, count in counts.items())
    return f"`make release-check` at commit {checkout}: {summary}.\n\n" + "\n".join(rows) + "\n"


def describe(result: Result, history: list[Result]) -> str:
    """Return the result's note. A check that is repeated until it passes must not look like one that always passes."""
    statuses = [other.status for other in history if other.counts_for(result.checkout)]
    if result.status is Status.FAILED or Status.FAILED not in statuses:
        return result.note
    warning = f"it failed in {statuses.count(Status.FAILED)} of {len(statuses)} runs on this commit"
    return "; ".join(filter(None, [result.note, warning]))


def escape(cell: str) -> str:
    return " ".join(cell.split()).replace("|", r"\|")


def write_into_page(page: Path, table: str) -> None:
    """Replace what lies between the page's markers."""
    before, _, rest = page.read_text("utf-8").partition(BEGIN_MARKER)
    _, end_marker, after = rest.partition(END_MARKER)
    if not end_marker:
        raise SystemExit(f"{page} needs the lines {BEGIN_MARKER} and {END_MARKER} where the table belongs.")
    page.write_text(f"{before}{BEGIN_MARKER}\n\n{table}\n{END_MARKER}{after}", "utf-8")

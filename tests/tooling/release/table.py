"""The results as Markdown tables, one for each subject, and their published form: JSON, and a verdict in the manual."""

import json
from collections import Counter
from collections.abc import Mapping
from copy import replace
from dataclasses import asdict, astuple, dataclass
from pathlib import Path

from tests.tooling.release import product
from tests.tooling.release.check import Check
from tests.tooling.release.results import RESULTS_DATA, RESULTS_PAGE, Checkout, Result, ResultStore, Status

BEGIN_MARKER = "<!-- release-check: begin -->"
END_MARKER = "<!-- release-check: end -->"
ON_OTHER_CODE = " on other code"
UNCOMMITTED = "uncommitted"
FAILURE_WARNING = "it failed in"
TABLE_HEADER = "| Check | Result | Commit | Product | Duration | Notes |\n|---|---|---|---|---|---|\n"


@dataclass(frozen=True)
class Row:
    """The cells that follow a check's name, in Markdown."""

    verdict: str
    commit: str = ""
    product_digest: str = ""
    """With it, any clone can judge a published row, even one that lacks the row's commit."""
    duration: str = ""
    note: str = ""

    @property
    def commit_hash(self) -> str:
        return self.commit.partition(" ")[0]

    @property
    def status(self) -> str:
        return self.verdict.removesuffix(ON_OTHER_CODE)

    @property
    def shows_failure(self) -> bool:
        return self.status == Status.FAILED or FAILURE_WARNING in self.note


def format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"


def render(checks: list[Check], store: ResultStore, checkout: Checkout) -> str:
    """Return the tables of this clone's results."""
    return format_tables({check: make_row(check, store, checkout) for check in checks}, checkout)


def format_tables(rows: Mapping[Check, Row], checkout: Checkout) -> str:
    """Return a sentence with the counts for `checkout`, and a table for each subject."""
    lines_by_subject: dict[str, list[str]] = {}
    for check, row in rows.items():
        lines_by_subject.setdefault(check.subject, []).append(format_row(check.name, row))
    tables = [f"\n### {subject}\n\n{TABLE_HEADER}{''.join(lines)}" for subject, lines in lines_by_subject.items()]
    return f"{summarize(rows, checkout)}\n{''.join(tables)}"


def format_verdict(rows: Mapping[Check, Row], checkout: Checkout) -> str:
    """Return a sentence with the counts for `checkout`, and a table of the checks that did not simply pass."""
    lines = [
        format_row(check.name, row) for check, row in rows.items() if row.status != Status.PASSED or row.shows_failure
    ]
    exceptions = f"\n{TABLE_HEADER}{''.join(lines)}" if lines else ""
    return f"{summarize(rows, checkout)}\n{exceptions}"


def format_row(check_name: str, row: Row) -> str:
    return f"| `{check_name}` | {' | '.join(astuple(row))} |\n"


def summarize(rows: Mapping[Check, Row], checkout: Checkout) -> str:
    counts_by_verdict: Counter[str] = Counter(dict.fromkeys(Status, 0))
    counts_by_verdict.update(row.verdict for row in rows.values())
    product = f", whose product has the digest {checkout.product_digest}" if checkout.product_digest else ""
    counts = ", ".join(f"{count} {verdict}" for verdict, count in counts_by_verdict.items())
    return f"`make release-check` at commit {checkout}{product}: {counts}."


def make_row(check: Check, store: ResultStore, checkout: Checkout) -> Row:
    result = store.find_result(check.name, checkout)
    if result is None or result.status is Status.NOT_RUN:
        return Row(Status.NOT_RUN, note=escape(result.note) if result else "")
    verdict = result.status if result.counts_for(checkout) else result.status + ON_OTHER_CODE
    product_digest = result.checkout.product_digest or UNCOMMITTED
    note = describe(result, store.read_history(check.name))
    return Row(verdict, str(result.checkout), product_digest, format_duration(result.duration_s), escape(note))


def describe(result: Result, history: list[Result]) -> str:
    """Return the result's note. A check that is repeated until it passes must not look like one that always passes."""
    runs = [other for other in history if other.counts_for(result.checkout) and other.status is not Status.NOT_RUN]
    failures = [run for run in runs if run.status is Status.FAILED]
    if result.status is Status.FAILED or not failures:
        return result.note
    # The commits tell a flaky check from one whose test has been fixed since.
    commits = ", ".join(dict.fromkeys(str(failure.checkout) for failure in failures))
    return join_notes(
        result.note, f"{FAILURE_WARNING} {len(failures)} of {len(runs)} runs on this product, at {commits}"
    )


def merge_rows(local: Row, published: Row, checkout: Checkout, root: Path) -> Row:
    """Return the row that says more about the product in `checkout`. A failure of it in either row stays visible."""
    if local.verdict == Status.NOT_RUN:
        return published
    if local.product_digest != published.product_digest:
        return choose_between_products(local, published, checkout, root)
    if may_replace(local, published, checkout, root):
        return carry_failure_over(dropped=published, kept=local)
    return carry_failure_over(dropped=local, kept=published)


def choose_between_products(local: Row, published: Row, checkout: Checkout, root: Path) -> Row:
    """Return the row of the product in `checkout`, or else that of the later committed product."""
    if checkout.has_product(local.product_digest):
        return local
    if checkout.has_product(published.product_digest) or local.product_digest == UNCOMMITTED:
        return published
    return local if is_as_recent(local, published, checkout, root) else published


def may_replace(local: Row, published: Row, checkout: Checkout, root: Path) -> bool:
    """Say whether the local row takes the place of a published one of the same product."""
    if published.status == Status.PASSED:
        return True
    if local.status == Status.FAILED and published.status == Status.PARTLY_RUN:
        return not product.is_strict_ancestor(root, local.commit_hash, published.commit_hash)
    # A later commit may have stricter or further tests, so an earlier result does not answer for them.
    return is_as_recent(local, published, checkout, root)


def carry_failure_over(dropped: Row, kept: Row) -> Row:
    """Return `kept`, with a warning if only `dropped` shows a failure."""
    if dropped.shows_failure and not kept.shows_failure:
        return replace(kept, note=join_notes(kept.note, f"{FAILURE_WARNING} another clone on this product"))
    return kept


def is_as_recent(local: Row, published: Row, checkout: Checkout, root: Path) -> bool:
    """Say whether the local result is known to be no older than the published one. A rebase leaves that unknown."""
    # Two trees with uncommitted changes to one commit have the same label, but may have different tests.
    is_committed = local.commit == local.commit_hash
    if is_committed and local.commit in (published.commit, str(checkout)):
        return True
    return product.is_strict_ancestor(root, published.commit_hash, local.commit_hash)


def join_notes(*notes: str) -> str:
    return "; ".join(filter(None, notes))


def escape(cell: str) -> str:
    return " ".join(cell.split()).replace("|", r"\|")


def read_published_rows(data_file: Path, checkout: Checkout) -> dict[str, Row]:
    """Return the rows of the checks that have run, by their names, with the verdicts that they have for `checkout`."""
    if not data_file.exists():
        return {}
    rows = {}
    for name, cells in json.loads(data_file.read_text("utf-8")).items():
        row = Row(**cells)
        if row.verdict == Status.NOT_RUN:
            continue
        verdict = row.status if checkout.has_product(row.product_digest) else row.status + ON_OTHER_CODE
        rows[name] = replace(row, verdict=verdict)
    return rows


def write_into_page(root: Path, checks: list[Check], store: ResultStore) -> None:
    """Update the published rows, and the verdict between the page's markers.

    The saved results are not in git, so those rows are the only record of checks that ran on another machine.
    """
    page = root / RESULTS_PAGE
    before, _, rest = page.read_text("utf-8").partition(BEGIN_MARKER)
    _, end_marker, after = rest.partition(END_MARKER)
    if not end_marker:
        raise SystemExit(f"{page} needs the lines {BEGIN_MARKER} and {END_MARKER} where the verdict belongs.")
    checkout = Checkout.read(root)
    data_file = root / RESULTS_DATA
    published_rows = read_published_rows(data_file, checkout)
    rows = {check: make_row(check, store, checkout) for check in checks}
    for check in checks:
        if published := published_rows.get(check.name):
            rows[check] = merge_rows(rows[check], published, checkout, root)
    data = {check.name: asdict(row) for check, row in rows.items()}
    data_file.parent.mkdir(parents=True, exist_ok=True)
    data_file.write_text(json.dumps(data, indent=2) + "\n", "utf-8")
    verdict = format_verdict(rows, checkout)
    page.write_text(f"{before}{BEGIN_MARKER}\n\n{verdict}\n{END_MARKER}{after}", "utf-8")

"""The results of one commit, and their table.

Every run of a check has a folder of its own, which gets `result.json` when the run has ended. Nothing is overwritten,
so an interruption loses only the running check, and a pass does not hide an earlier failure.
"""

import json
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from tests.tooling.release.checks import Check

REPORT_PAGE = "tests/reports/release-checks.md"
BEGIN_MARKER = "<!-- release-check: begin -->"
END_MARKER = "<!-- release-check: end -->"


@dataclass(frozen=True)
class Result:
    duration_s: float
    failure: str | None
    """Why the check has failed, or None if it has passed."""

    @property
    def verdict(self) -> str:
        return f"failed: {self.failure}" if self.failure else "passed"


class ResultStore:
    """The folders `runs/release-check/COMMIT/CHECK/TIME/` of one commit. No other commit reads them."""

    def __init__(self, root: Path, commit: str) -> None:
        self.commit = commit
        self._folder = root / "runs" / "release-check" / commit

    def make_run_folder(self, check: Check) -> Path:
        run_folder = self._folder / check.name / datetime.now(UTC).strftime("%Y%m%d-%H%M%S-%f")
        run_folder.mkdir(parents=True)
        return run_folder

    def save(self, run_folder: Path, result: Result) -> None:
        unfinished = run_folder / "result.tmp"
        unfinished.write_text(json.dumps(asdict(result), indent=2) + "\n", "utf-8")
        unfinished.replace(run_folder / "result.json")

    def read_history(self, check: Check) -> list[Result]:
        """Return all results of a check, the oldest first."""
        files = sorted((self._folder / check.name).glob("*/result.json"))
        return [Result(**json.loads(file.read_text("utf-8"))) for file in files]

    def has_passed(self, check: Check) -> bool:
        """Return whether the check's last run has passed."""
        history = self.read_history(check)
        return bool(history) and history[-1].failure is None


def format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"


def format_table(checks: list[Check], store: ResultStore) -> str:
    """Return a sentence with the gate's verdict and time, and a Markdown table of the checks."""
    lines = ["| Check | Verdict | Duration |", "|---|---|---|"]
    total_s = 0.0
    for check in checks:
        history = store.read_history(check)
        if not history:
            lines.append(f"| `{check.name}` | not run | |")
            continue
        *earlier_results, result = history
        verdict = result.verdict
        # A check that is repeated until it passes must not look like one that always passes.
        if failures := [earlier for earlier in earlier_results if earlier.failure]:
            verdict += f"; {len(failures)} of {len(earlier_results)} earlier runs failed"
        lines.append(f"| `{check.name}` | {verdict} | {format_duration(result.duration_s)} |")
        total_s += result.duration_s
    passed = [check for check in checks if store.has_passed(check)]
    summary = f"At commit {store.commit}, {len(passed)} of {len(checks)} checks have passed."
    return "\n".join([f"{summary} The runs took {format_duration(total_s)} in all.", "", *lines])


def write_report(root: Path, table: str) -> None:
    """Put `table` between the markers of the report's page."""
    page = root / REPORT_PAGE
    before, _, rest = page.read_text("utf-8").partition(BEGIN_MARKER)
    _, end_marker, after = rest.partition(END_MARKER)
    if not end_marker:
        raise SystemExit(f"{page} needs the lines {BEGIN_MARKER} and {END_MARKER} where the table belongs.")
    page.write_text(f"{before}{BEGIN_MARKER}\n\n{table}\n\n{END_MARKER}{after}", "utf-8")

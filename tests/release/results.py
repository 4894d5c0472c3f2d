"""The results of checks, and the state of the checkout that each belongs to.

Every run of a check has a folder of its own, which gets `result.json` when the run has ended. Nothing is overwritten,
so an interruption loses only the running checks, and several runners can share the folders.
"""

import json
import subprocess
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path

RESULTS_PAGE = "docs/internals/release-checks.md"


class Status(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    PARTLY_RUN = "partly run"
    """Some tests passed, and the others were skipped."""
    NOT_RUN = "not run"


@dataclass(frozen=True)
class Checkout:
    commit: str
    is_dirty: bool

    @classmethod
    def read(cls, root: Path) -> "Checkout":
        def git(*arguments: str) -> str:
            # In the terminal's session, a Ctrl-C would end git, and lose the result that is about to be saved.
            command = ["git", "--no-optional-locks", *arguments]
            return subprocess.check_output(command, cwd=root, text=True, start_new_session=True).strip()

        # The page of results does not count, because the runner writes its table there.
        changes = git("status", "--porcelain", "--untracked-files=normal", "--", f":(exclude){RESULTS_PAGE}")
        return cls(git("rev-parse", "HEAD"), is_dirty=bool(changes))

    def __str__(self) -> str:
        return self.commit[:8] + (" with changes" if self.is_dirty else "")


@dataclass(frozen=True)
class Result:
    status: Status
    note: str
    checkout: Checkout
    duration_s: float

    def counts_for(self, checkout: Checkout) -> bool:
        """Say whether this result is of exactly the code in `checkout`. Two dirty trees may differ in anything."""
        return self.checkout == checkout and not checkout.is_dirty


class ResultStore:
    """The folders `CHECK/TIME/` under `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def make_run_folder(self, check_name: str) -> Path:
        run_folder = self.folder / check_name / datetime.now(UTC).strftime("%Y%m%d-%H%M%S-%f")
        run_folder.mkdir(parents=True)
        return run_folder

    def save(self, run_folder: Path, result: Result) -> None:
        unfinished = run_folder / "result.tmp"
        unfinished.write_text(json.dumps(asdict(result), indent=2) + "\n", "utf-8")
        unfinished.replace(run_folder / "result.json")

    def read_history(self, check_name: str) -> list[Result]:
        """Return all results of a check, the oldest first."""
        history = []
        for file in sorted((self.folder / check_name).glob("*/result.json")):
            saved = json.loads(file.read_text("utf-8"))
            checkout = Checkout(**saved["checkout"])
            history.append(Result(Status(saved["status"]), saved["note"], checkout, saved["duration_s"]))
        return history

    def find_result(self, check_name: str, checkout: Checkout) -> Result | None:
        """Return the check's last result for `checkout`, or else its last result of any other code."""
        history = self.read_history(check_name)
        candidates = [result for result in history if result.counts_for(checkout)] or history
        return candidates[-1] if candidates else None

"""The results of checks, and the state of the checkout that each belongs to.

Every run of a check has a folder of its own, which gets `result.json` when the run has ended. Nothing is overwritten,
so an interruption loses only the running checks, and several runners can share the folders.
"""

import json
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path

from tests.tooling.release import product

RESULTS_PAGE = "tests/reports/release-checks.md"
RESULTS_DATA = "tests/reports/release-checks.json"


class Status(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    PARTLY_RUN = "partly run"
    """Some tests passed, and the others were skipped or failed as expected."""
    NOT_RUN = "not run"


@dataclass(frozen=True)
class Checkout:
    commit: str
    is_dirty: bool
    """Some file differs from the commit, if only a test or a document."""
    product_digest: str | None
    """None if the product itself has uncommitted changes. Two such trees may differ in anything."""

    @classmethod
    def read(cls, root: Path) -> Checkout:
        commit = product.run_git(root, "rev-parse", "HEAD").strip()
        # The published results do not count, because the runner writes them.
        published_paths = (RESULTS_PAGE, RESULTS_DATA)
        changed_paths = [path for path in product.list_uncommitted_paths(root) if path not in published_paths]
        is_product_changed = any(map(product.is_product_file, changed_paths))
        product_digest = None if is_product_changed else product.compute_digest(root, commit)
        return cls(commit, bool(changed_paths), product_digest)

    def has_product(self, digest: str | None) -> bool:
        return digest is not None and digest == self.product_digest

    def merge(self, later: Checkout) -> Checkout:
        """Return the state that a check has seen, if it began on this checkout and ended on `later`."""
        if later == self:
            return self
        product_digest = self.product_digest if later.has_product(self.product_digest) else None
        return Checkout(self.commit, is_dirty=True, product_digest=product_digest)

    def __str__(self) -> str:
        return self.commit[:8] + (" with changes" if self.is_dirty else "")


@dataclass(frozen=True)
class Result:
    status: Status
    note: str
    checkout: Checkout
    duration_s: float

    def counts_for(self, checkout: Checkout) -> bool:
        """Say whether this result is of the product in `checkout`, whatever its tests and documents are."""
        return checkout.has_product(self.checkout.product_digest)

    def settles(self, checkout: Checkout) -> bool:
        """Say whether the check need not run again in `checkout`.

        A failure may be the test's own fault, so any change to the checkout makes the check due again.
        """
        if self.status is Status.FAILED:
            return self.checkout == checkout and not checkout.is_dirty
        return self.status is not Status.NOT_RUN and self.counts_for(checkout)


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
            if "product_digest" not in saved["checkout"]:
                continue  # An older runner wrote it.
            checkout = Checkout(**saved["checkout"])
            history.append(Result(Status(saved["status"]), saved["note"], checkout, saved["duration_s"]))
        return history

    def find_result(self, check_name: str, checkout: Checkout) -> Result | None:
        """Return the check's last result for the product in `checkout`, or else its last result of any other code.

        An attempt that could not run does not hide a real result for the same product.
        """
        history = self.read_history(check_name)
        of_this_product = [result for result in history if result.counts_for(checkout)]
        really_run = [result for result in of_this_product if result.status is not Status.NOT_RUN]
        candidates = really_run or of_this_product or history
        return candidates[-1] if candidates else None

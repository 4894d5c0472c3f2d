"""Runs a few checks at a time, with those of the background beside them, and saves each result at once."""

import shutil
import sys
import time
from pathlib import Path

from tests.tooling.release import installation
from tests.tooling.release.check import Check
from tests.tooling.release.check_run import CheckRun
from tests.tooling.release.results import Checkout, Result, ResultStore, Status
from tests.tooling.release.table import format_duration

POLL_S = 0.5
ERASE_LINE = "\r\x1b[K"


def order_checks(checks: list[Check], jobs: int) -> list[Check]:
    """Return the checks in the order in which they should start: those of the background first."""
    if jobs > 1:
        # Checks of one resource run one by one. If they began last, the other jobs would be idle meanwhile.
        checks = sorted(checks, key=lambda check: check.resource is None)
    return sorted(checks, key=lambda check: not check.in_background)


class Runner:
    """Runs up to `jobs` checks in the foreground, and never two checks of the same resource."""

    def __init__(self, checks: list[Check], root: Path, store: ResultStore, jobs: int) -> None:
        self._root = root
        self._store = store
        self._jobs = jobs
        self._waiting = order_checks(checks, jobs)
        self._running: list[CheckRun] = []
        self._check_count = len(checks)
        self._finished_count = 0
        self.is_interrupted = False

    def interrupt(self) -> None:
        """Ask `run` to end. A signal handler may call this, and cannot cut the saving of a result short."""
        self.is_interrupted = True

    def run(self) -> None:
        try:
            while (self._waiting or self._running) and not self.is_interrupted:
                if check := next(filter(self._can_start, self._waiting), None):
                    self._waiting.remove(check)
                    self._start(check)
                    continue
                time.sleep(POLL_S)
                self._collect_results()
                self._show_progress()
        finally:
            for run in self._running:
                run.end()
        for run in self._running:
            self._say(f"{run.check.name} was interrupted, and has no result")

    def _can_start(self, check: Check) -> bool:
        if check.resource and any(run.check.resource == check.resource for run in self._running):
            return False
        foreground_runs = [run for run in self._running if not run.check.in_background]
        return check.in_background or len(foreground_runs) < self._jobs

    def _start(self, check: Check) -> None:
        folder = self._store.make_run_folder(check.name)
        obstacles = check.find_obstacles()
        # The checkout may have got new C sources since the run began.
        if mismatch := installation.find_mismatch(self._root):
            obstacles.append(mismatch)
        if obstacles:
            self._save(check, folder, Result(Status.NOT_RUN, "; ".join(obstacles), Checkout.read(self._root), 0))
            return
        # The jobs share the processor, so each may take that many times as long.
        run = CheckRun(check, self._root, folder, check.timeout_s * self._jobs)
        self._running.append(run)
        self._say(f"{check.name} started, for about {check.minutes:g} min: {run.log_file}")

    def _collect_results(self) -> None:
        for run in list(self._running):
            if result := run.poll():
                self._running.remove(run)
                self._save(run.check, run.folder, result)

    def _save(self, check: Check, folder: Path, result: Result) -> None:
        self._store.save(folder, result)
        self._finished_count += 1
        note = f": {result.note}" if result.note else ""
        self._say(f"{check.name} {result.status.upper()} ({format_duration(result.duration_s)}){note}")

    def _say(self, message: str) -> None:
        start = ERASE_LINE if sys.stdout.isatty() else ""
        print(f"{start}[{self._finished_count}/{self._check_count}] {message}", flush=True)

    def _show_progress(self) -> None:
        if sys.stdout.isatty() and self._running:
            running = ", ".join(f"{run.check.name} {format_duration(run.elapsed_s)}" for run in self._running)
            waiting_s = 60 * sum(check.minutes for check in self._waiting)
            line = f"{running}; waiting: about {format_duration(waiting_s)} of work"
            # A line that wraps could not be erased.
            print(ERASE_LINE + line[: shutil.get_terminal_size().columns - 1], end="", flush=True)

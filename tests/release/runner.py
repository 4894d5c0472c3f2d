"""Runs checks one after the other, with those of the background beside them, and saves each result at once."""

import sys
import time
from collections import deque
from pathlib import Path

from tests.release.check_run import CheckRun
from tests.release.checks import Check
from tests.release.results import Checkout, Result, ResultStore, Status
from tests.release.table import format_duration

POLL_S = 0.5
ERASE_LINE = "\r\x1b[K"


class Runner:
    def __init__(self, checks: list[Check], root: Path, store: ResultStore) -> None:
        self._root = root
        self._store = store
        self._waiting = deque(sorted(checks, key=lambda check: not check.in_background))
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
                if self._waiting and all(run.check.in_background for run in self._running):
                    self._start(self._waiting.popleft())
                    continue
                time.sleep(POLL_S)
                self._collect_results()
                self._show_progress()
        finally:
            for run in self._running:
                run.end()
        for run in self._running:
            self._say(f"{run.check.name} was interrupted, and has no result")

    def _start(self, check: Check) -> None:
        folder = self._store.make_run_folder(check.name)
        if obstacles := [obstacle for need in check.needs if (obstacle := need())]:
            self._save(check, folder, Result(Status.NOT_RUN, "; ".join(obstacles), Checkout.read(self._root), 0))
            return
        run = CheckRun(check, self._root, folder)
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
            print(f"{ERASE_LINE}{running}; then about {format_duration(waiting_s)}", end="", flush=True)

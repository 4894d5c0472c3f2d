"""Run the checks of the release gate that have not passed on this commit yet.

A result counts only for the commit on which it ran, and the checkout must have no changes. Each result is saved at
once, so after Ctrl-C the next run goes on from there. Logs and reports are in runs/release-check/COMMIT/CHECK/TIME/.

The exit code is 0 if every chosen check has passed, 130 after an interruption, and otherwise 1.
"""

import argparse
import signal
import sys
import time
from pathlib import Path

from tests.tooling.release import checkout, checks, results
from tests.tooling.release.check_run import CheckRun
from tests.tooling.release.checks import Check
from tests.tooling.release.results import ResultStore

ROOT = Path(__file__).resolve().parents[3]
POLL_S = 0.5
INTERRUPTED = 130


def parse_options(arguments: list[str], all_checks: list[Check]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tooling.release",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = [check.name for check in all_checks]
    parser.add_argument("names", nargs="*", choices=names, metavar="CHECK", help=f"only these of: {', '.join(names)}")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--again", action="store_true", help="also run the checks that have passed")
    mode.add_argument("--list", action="store_true", help="run nothing, and show each check's command")
    mode.add_argument("--write-report", action="store_true", help=f"run nothing, and update {results.REPORT_PAGE}")
    return parser.parse_args(arguments)


class Runner:
    """Runs one check after the other, and saves each result at once."""

    def __init__(self, root: Path, store: ResultStore) -> None:
        self._root = root
        self._store = store
        self.is_interrupted = False

    def run(self, due_checks: list[Check]) -> None:
        handlers = {number: signal.signal(number, self._interrupt) for number in list_interrupting_signals()}
        try:
            self._require_commit()
            for check in due_checks:
                if not self.is_interrupted:
                    self._run_check(check)
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def _interrupt(self, *_: object) -> None:
        """Only set a flag, so that a signal cannot cut the saving of a result short."""
        self.is_interrupted = True

    def _require_commit(self) -> None:
        if mismatch := checkout.find_mismatch(self._root, self._store.commit):
            raise SystemExit(f"No result would count: {mismatch}. Run `make release-check` in a clean clone.")

    def _run_check(self, check: Check) -> None:
        folder = self._store.make_run_folder(check)
        run = CheckRun(check, self._root, folder)
        try:
            print(f"{check.name} started, for about {check.minutes:g} min: {run.log_file}", flush=True)
            while not (result := run.poll()) and not self.is_interrupted:
                time.sleep(POLL_S)
        finally:
            run.end()
        if result:
            self._require_commit()
            self._store.save(folder, result)
            print(f"{check.name} {result.verdict} ({results.format_duration(result.duration_s)})", flush=True)


def list_interrupting_signals() -> list[signal.Signals]:
    """Return the signals that end a run. A closed terminal is one of them, except under `nohup`."""
    hang_up = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGINT, signal.SIGTERM, *hang_up]


def main(arguments: list[str], all_checks: list[Check] = checks.CHECKS, root: Path = ROOT) -> int:
    options = parse_options(arguments, all_checks)
    chosen_checks = [check for check in all_checks if check.name in options.names] or all_checks
    store = ResultStore(root, checkout.read_commit(root))
    if options.list:
        for check in chosen_checks:
            print(f"{check.name}, about {check.minutes:g} min\n    $ {check.command}")
        return 0
    if options.write_report:
        # The page always gets all checks, so that it cannot leave a failure out.
        results.write_report(root, results.format_table(all_checks, store))
        return 0
    if obstacles := checks.find_obstacles():
        raise SystemExit(f"The gate cannot run here: {'; '.join(obstacles)}.")

    runner = Runner(root, store)
    runner.run([check for check in chosen_checks if options.again or not store.has_passed(check)])
    print(f"\n{results.format_table(all_checks, store)}")
    if runner.is_interrupted:
        print("Interrupted. Without --again, the same command goes on from here.")
        return INTERRUPTED
    return 0 if all(map(store.has_passed, chosen_checks)) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Run the checks that `make ci` leaves out, except those that already have a result for this product.

The exit code is 0 if every chosen check has passed in this clone, 130 after an interruption, and otherwise 1.
"""

import argparse
import signal
import sys
from fnmatch import fnmatchcase
from pathlib import Path

from tests.tooling.release import installation, manual, table
from tests.tooling.release.check import Check
from tests.tooling.release.checks import CHECKS
from tests.tooling.release.results import RESULTS_PAGE, Checkout, Result, ResultStore, Status
from tests.tooling.release.runner import Runner

ROOT = Path(__file__).resolve().parents[3]


def parse_options(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tooling.release",
        description=__doc__,
        epilog=manual.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", default=["*"], metavar="CHECK", help="a name, or a pattern like 'slow-*'")
    parser.add_argument("--results", type=Path, metavar="FOLDER", help="for results and logs (runs/release-check)")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="run up to N checks at once, besides soaks")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--again", action="store_true", help="also run the checks that have a result")
    mode.add_argument(
        "--keep-older", action="store_true", help="do not repeat the checks that have passed on other code"
    )
    mode.add_argument("--list", action="store_true", help="run nothing, and show each check's command and needs")
    mode.add_argument("--table", action="store_true", help="run nothing, and show the results")
    mode.add_argument(
        "--write-status", action="store_true", help=f"run nothing, and publish the results for {RESULTS_PAGE}"
    )
    options = parser.parse_intermixed_args(arguments)
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    return options


def choose(checks: list[Check], patterns: list[str]) -> list[Check]:
    """Return the checks whose names match, in the order of the patterns."""
    chosen: dict[str, Check] = {}
    for pattern in patterns:
        matches = {check.name: check for check in checks if fnmatchcase(check.name, pattern)}
        if not matches:
            raise SystemExit(f"No check is named {pattern}. --list shows all.")
        chosen |= matches
    return list(chosen.values())


def list_checks(checks: list[Check]) -> None:
    for check in checks:
        print(f"{check.name}, about {check.minutes:g} min{' in the background' if check.in_background else ''}")
        print(f"    $ {check.command}")
        if check.resource:
            print(f"    holds the resource: {check.resource}")
        for obstacle in check.find_obstacles():
            print(f"    cannot run: {obstacle}")


def is_kept(result: Result, checkout: Checkout, keep_older: bool) -> bool:
    """Say whether a saved result stands for this run."""
    has_succeeded = result.status in (Status.PASSED, Status.PARTLY_RUN)
    is_of_committed_product = result.checkout.product_digest is not None
    return result.settles(checkout) or (keep_older and has_succeeded and is_of_committed_product)


def run_checks(checks: list[Check], root: Path, store: ResultStore, options: argparse.Namespace) -> int:
    if mismatch := installation.find_mismatch(root):
        raise SystemExit(f"The checks would run other code: {mismatch}. Run `make release-check` in {root}.")
    checkout = Checkout.read(root)
    if checkout.product_digest is None:
        print("The product has uncommitted changes, so these results will not count for any commit.")

    def find_status(check: Check) -> Status:
        """Return the status of the check's standing result, where NOT_RUN means that the check is still due."""
        result = store.find_result(check.name, checkout)
        return result.status if result and is_kept(result, checkout, options.keep_older) else Status.NOT_RUN

    due = [check for check in checks if options.again or find_status(check) is Status.NOT_RUN]
    if len(due) < len(checks):
        print(f"{len(checks) - len(due)} of {len(checks)} checks already have a result. --again repeats them.")
    runner = Runner(due, root, store, options.jobs)
    handlers = {number: signal.signal(number, lambda *_: runner.interrupt()) for number in interrupting_signals()}
    try:
        runner.run()
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)

    print(f"\n{table.render(checks, store, checkout)}")
    if runner.is_interrupted:
        print("Interrupted. Without --again, the same command goes on from here.")
        return 130
    return 0 if all(find_status(check) is Status.PASSED for check in checks) else 1


def interrupting_signals() -> list[signal.Signals]:
    """Return the signals that end a run. A closed terminal is one of them, except under `nohup`."""
    hang_up = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGINT, signal.SIGTERM, *hang_up]


def main(arguments: list[str], all_checks: list[Check] = CHECKS, root: Path = ROOT) -> int:
    options = parse_options(arguments)
    checks = choose(all_checks, options.names)
    store = ResultStore((options.results or root / "runs" / "release-check").resolve())
    if options.list:
        list_checks(checks)
    elif options.table:
        print(table.render(checks, store, Checkout.read(root)), end="")
    elif options.write_status:
        # The page always gets all checks, so that it cannot leave a failure out.
        table.write_into_page(root, all_checks, store)
    else:
        return run_checks(checks, root, store, options)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

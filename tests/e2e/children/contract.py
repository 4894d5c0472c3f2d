"""Applies one fault to one parent, and observes what follows, in the words of the manual's table.

    python -m tests.e2e.children.contract [--python PYTHON] [--parents NAME...] [--faults NAME...]

prints that table with the default deadlines, for this build or for the one that PYTHON runs. After a freeze, it adds
the time until the client had its error, or the longest pause of an answer that went on.
`--parents` also takes the set-ups of split models. It needs root.
"""

import argparse
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import psutil

from tests.conftest import write_pair
from tests.dspark.app.multi_model.families import list_survivors
from tests.dspark.app.router.routers import private_network
from tests.e2e.children.parents import PARENTS, START_TIMEOUT_S, Background
from tests.e2e.children.split_models import SPLIT_MODELS
from tests.support.processes import wait_until

SIGNALLED_TWICE_S = 2.0
"""The time within which a parent that has got SIGTERM passes it on to its children."""


def holds_within(condition, timeout_s, interval_s=0.1):
    with suppress(AssertionError):
        return bool(wait_until(condition, timeout_s, interval_s))
    return False


@dataclass
class Trial:
    """One parent with an open request. `patience_s` bounds each wait for something that should happen."""

    parent: object
    patience_s: float
    silence_s: float | None = None

    def kill_child(self):
        return self._hurt_child(lambda child: child.kill())

    def freeze_child(self):
        return self._hurt_child(lambda child: child.suspend())

    def freeze_engine(self):
        return self._hurt_child(lambda child: (self.parent.folder / f"freeze-{child.pid}").touch())

    def fail_respawn(self):
        flag = self.parent.folder / "fail-spawn"
        flag.touch()
        outcome = self.kill_child()
        assert flag.exists() != self.parent.restarts, "the fault has not been applied to a restart"
        return outcome

    def close_log(self):
        self.parent.command.close_log()
        if isinstance(self.parent, Background):
            for log in self.parent.folder.glob("state/dspark/_servers/*/server.log"):
                log.unlink()
        # The death of a child makes a parent write to its log.
        return self.kill_child() if self.parent.restarts else self._finish_request()

    def kill_parent(self):
        parent = self.parent
        if isinstance(parent, Background):
            parent.kill_parent()
            return self._finish_request()
        family = parent.list_family()
        parent.process.kill()
        return "children end" if holds_within(lambda: not list_survivors(family), self.patience_s) else "children stay"

    def signal_all(self):
        """Send SIGTERM to the parent and all its descendants at once, as systemd does."""
        family = self.parent.list_family()
        for process in family:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGTERM)
        time.sleep(SIGNALLED_TWICE_S)
        outcome = self._finish_request()
        return outcome if holds_within(lambda: not list_survivors(family), self.patience_s) else f"{outcome}, no end"

    def _finish_request(self):
        (self.parent.folder / "slow").unlink()
        return self.parent.outcome if holds_within(lambda: self.parent.outcome, self.patience_s) else "hang"

    def _hurt_child(self, hurt):
        parent = self.parent
        child = parent.find_child()
        earlier_children = parent.list_children()
        parent.list_family()
        hurt_at_s = time.monotonic()
        hurt(child)
        holds_within(lambda: not list_survivors([child]) or parent.exit_status, self.patience_s)
        has_ended = not list_survivors([child])
        if not parent.may_answer and not holds_within(lambda: parent.outcome, self.patience_s if has_ended else 0):
            return "hang"
        outcome = self._finish_request()
        times_s = [hurt_at_s, *(time_s for time_s in parent.list_event_times_s() if time_s > hurt_at_s)]
        if parent.may_answer:
            self.silence_s = max((later - earlier for earlier, later in pairwise(times_s)), default=0)
        else:  # a stream's keep-alives are events too
            self.silence_s = times_s[-1] - hurt_at_s

        def is_replaced():
            # The request comes first, since the gateway starts a model only for one.
            return parent.is_serving() and any(one not in earlier_children for one in parent.list_children())

        def is_settled():
            return parent.exit_status or is_replaced()

        is_restarted = parent.restarts and has_ended and holds_within(is_settled, self.patience_s, interval_s=0.3)
        if parent.exit_status:
            return f"{outcome}, status {parent.exit_status}"
        return f"{outcome}, restart" if is_restarted else outcome


FAULTS = {
    "child killed": Trial.kill_child,
    "child frozen": Trial.freeze_child,
    "engine frozen": Trial.freeze_engine,
    "restart fails once": Trial.fail_respawn,
    "parent killed": Trial.kill_parent,
    "SIGTERM to all": Trial.signal_all,
    "log closed": Trial.close_log,
}
"""The faults, by the names of their columns in the manual."""


def observe(parent_name, fault_name, pair, *, python=sys.executable, deadline_s=None, patience_s=120):
    """Return the outcome of one fault, and the client's longest silence if a child was hurt."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, private_network():
        folder = Path(name)
        with closing((PARENTS | SPLIT_MODELS)[parent_name](python, pair, folder, deadline_s)) as parent:
            parent.start()
            (folder / "slow").touch()
            parent.begin_request()
            wait_until(lambda: any(folder.glob("busy-*")) or parent.outcome, START_TIMEOUT_S)
            assert parent.outcome is None, parent.command.log
            trial = Trial(parent, patience_s)
            outcome = FAULTS[fault_name](trial)
            print(*(command.log[-3000:] for command in parent.commands), sep="\n", file=sys.stderr)
            return outcome, trial.silence_s


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable)
    parser.add_argument("--parents", nargs="+", choices=PARENTS | SPLIT_MODELS, default=list(PARENTS))
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--jobs", type=int, default=4, help="how many trials run at once")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(given.jobs) as pool:
        pair = write_pair(Path(folder), head_dim=32, max_position_embeddings=2048)

        def describe(parent, fault):
            outcome, silence_s = observe(parent, fault, pair, python=given.python, patience_s=90)
            return outcome if silence_s is None or "frozen" not in fault else f"{outcome} ({silence_s:.0f} s)"

        rows = {parent: [pool.submit(describe, parent, fault) for fault in given.faults] for parent in given.parents}
        print("| parent |", " | ".join(given.faults), "|")
        for parent, cells in rows.items():
            texts = [repr(cell.exception())[:80] if cell.exception() else cell.result() for cell in cells]
            print(f"| {parent} |", " | ".join(texts), "|", flush=True)


if __name__ == "__main__":
    main()

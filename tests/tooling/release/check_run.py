"""One run of one check: its processes, its log and its verdict."""

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil

from tests.tooling.release import installation, product, pytest_output
from tests.tooling.release.check import Check
from tests.tooling.release.results import Checkout, Result, Status

CLEAN_UP_S = 5
"""How long an interrupted check may take to end its servers and to say where it was."""


class CheckRun:
    """A check that runs in a session of its own, so that only the runner signals it."""

    def __init__(self, check: Check, root: Path, folder: Path, timeout_s: float) -> None:
        self.check = check
        self.folder = folder
        self.log_file = folder / "log.txt"
        self._root = root
        self._timeout_s = timeout_s
        self._checkout = Checkout.read(root)
        self._started_at = time.monotonic()
        self._descendants: set[psutil.Process] = set()
        (folder / "out").mkdir()
        environment = installation.make_clean_environment()
        environment |= {"OUT": str(folder / "out"), "PYTHONUNBUFFERED": "1", "PY_COLORS": "0"}
        self._save_changes("changes-at-start.txt")
        with self.log_file.open("w", encoding="utf-8") as log:
            print(f"$ {check.command}", file=log, flush=True)
            self._process = subprocess.Popen(
                check.command,
                shell=True,
                cwd=root,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_at

    def poll(self) -> Result | None:
        """Return the result if the check has ended or has used up its time. None of its processes is then left."""
        self._find_descendants()
        exit_code = self._process.poll()
        duration_s = self.elapsed_s
        if exit_code is None and duration_s < self._timeout_s:
            return None
        self.end()
        self._save_changes("changes-at-end.txt")
        status, note = self._judge(exit_code)
        return Result(status, note, self._checkout.merge(Checkout.read(self._root)), duration_s)

    def end(self) -> None:
        """Interrupt the check as Ctrl-C would, and then kill whatever is left of it."""
        self._find_descendants()
        self._signal_group(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(CLEAN_UP_S)
        self._signal_group(signal.SIGKILL)
        for process in self._descendants:
            with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
                process.kill()
        self._process.wait()

    def _save_changes(self, file_name: str) -> None:
        """Keep what differs from the result's commit, so that a result "with changes" can be audited."""
        if changes := product.describe_changes(self._root, self._checkout.commit):
            (self.folder / file_name).write_text(changes, "utf-8")

    def _judge(self, exit_code: int | None) -> tuple[Status, str]:
        if exit_code is None:
            return Status.FAILED, "it did not end in time"
        if self.check.runs_pytest:
            return pytest_output.judge(self.log_file.read_text("utf-8", errors="replace"), exit_code)
        return (Status.PASSED, "") if exit_code == 0 else (Status.FAILED, f"the exit code was {exit_code}")

    def _find_descendants(self) -> None:
        """Remember the check's processes, because servers leave its process group and can outlive their parents."""
        self._descendants = {process for process in self._descendants if process.is_running()}
        if self._process.returncode is None:
            with suppress(psutil.NoSuchProcess):
                self._descendants.update(psutil.Process(self._process.pid).children(recursive=True))

    def _signal_group(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, number)

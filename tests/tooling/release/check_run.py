"""One run of one check: its processes, its log and its verdict."""

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil

from tests.tooling.release import checkout
from tests.tooling.release.checks import Check
from tests.tooling.release.results import Result

CLEAN_UP_S = 5
"""How long an interrupted check may take to end its servers and to say where it was."""


class CheckRun:
    """A check that runs in a session of its own, so that only the runner signals it."""

    def __init__(self, check: Check, root: Path, folder: Path) -> None:
        self.log_file = folder / "log.txt"
        self._timeout_s = check.timeout_s
        self._started_at = time.monotonic()
        self._descendants: set[psutil.Process] = set()
        (folder / "out").mkdir()
        environment = checkout.make_clean_environment()
        environment |= {"OUT": str(folder / "out"), "PYTHONUNBUFFERED": "1", "PY_COLORS": "0"}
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

    def poll(self) -> Result | None:
        """Return the result if the check has ended or has used up its time."""
        self._find_descendants()
        exit_code = self._process.poll()
        duration_s = time.monotonic() - self._started_at
        if exit_code is not None:
            return Result(duration_s, f"the exit code was {exit_code}" if exit_code else None)
        return Result(duration_s, "it did not end in time") if duration_s >= self._timeout_s else None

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

    def _find_descendants(self) -> None:
        """Remember the check's processes, because servers leave its process group and can outlive their parents."""
        self._descendants = {process for process in self._descendants if process.is_running()}
        if self._process.returncode is None:
            with suppress(psutil.NoSuchProcess):
                self._descendants.update(psutil.Process(self._process.pid).children(recursive=True))

    def _signal_group(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, number)

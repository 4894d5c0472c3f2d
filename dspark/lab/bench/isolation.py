"""Calls a function in a process of its own, so that its memory is freed afterwards and its crash can be reported.

This file is also the child's script. The call and its result travel as pickles through a private temporary folder,
which leaves the standard streams to progress lines and to the messages of native libraries.
"""

from __future__ import annotations

import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar, cast

from dspark import system
from dspark.errors import UserError

Result = TypeVar("Result")


class CrashError(UserError):
    """The child has ended without a result. The text says how, and holds nothing private."""


def call_isolated(function: Callable[[], Result], timeout_s: float | None = None) -> Result:
    """Call a picklable function in a new process, and return its result once that process has ended.

    Raises the function's UserError, CrashError for any other failure, and `subprocess.TimeoutExpired`.
    """
    with TemporaryDirectory(prefix="dspark-call-", ignore_cleanup_errors=True) as folder:
        call_file = Path(folder) / "call"
        result_file = Path(folder) / "result"
        call_file.write_bytes(pickle.dumps(function))
        command = [sys.executable, "-P", "-m", __name__, str(call_file), str(result_file)]
        with system.Child(command, stdin=subprocess.DEVNULL) as child:
            try:
                status = child.wait(timeout_s)
            finally:
                child.kill()
        if status != 0 or not result_file.exists():
            cause = system.describe_crash(status) or f"exit status {status}"
            raise CrashError(f"the measuring process crashed ({cause})")
        result = pickle.loads(result_file.read_bytes())
    if isinstance(result, UserError):
        raise result
    return cast(Result, result)


def _answer_call(call_file: Path, result_file: Path) -> None:
    system.prepare_process()
    system.disable_crash_reports()  # a core dump would be as large as the model
    try:
        result = pickle.loads(call_file.read_bytes())()
    except UserError as error:
        result = UserError(str(error))  # a subclass may not be picklable
    result_file.write_bytes(pickle.dumps(result))


if __name__ == "__main__":
    _answer_call(Path(sys.argv[1]), Path(sys.argv[2]))

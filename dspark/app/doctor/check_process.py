"""Runs one GPU check of `dspark doctor` in a child with a time limit, so a crash or hang ends only that check.

One illegal memory access makes every later CUDA call of a process fail, so no two checks share a process.

Invariants:

- However a check ends, its process and the processes that it has started are killed, and its temporary files deleted.
- Only a check that has returned can pass.

The child is `dspark doctor --check-folder`, since the tests install their mock CUDA device only in dspark's commands.
"""

import faulthandler
import time
import traceback
from collections import deque
from contextlib import suppress
from copy import replace
from dataclasses import asdict
from itertools import takewhile
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import NoReturn

import psutil

from dspark.app import interrupts
from dspark.app.doctor.checks import CannotCheckError, DoctorCheck, DoctorOutcome, DoctorVerdict, MismatchError
from dspark.errors import UserError
from dspark.process.calls.child import serve
from dspark.process.calls.messages import CallReply
from dspark.process.calls.parent import ChildConnection, ChildEndedError, ChildError, ChildTimeoutError

_STACKS_FILE = "stacks.txt"
_DESCENDANTS_INTERVAL_S = 0.5
_STACK_DUMP_LEAD_S = 1.0
"""How long before its time limit a child dumps its stacks, to show where it hangs."""
_SHOWN_FRAMES = 8
_SHOWN_OUTPUT_LINES = 15


def run_check(check: DoctorCheck) -> DoctorOutcome:
    """Run a check in a new process, and return its outcome once that process has ended."""
    last_output: deque[str] = deque(maxlen=_SHOWN_OUTPUT_LINES)
    with TemporaryDirectory(prefix="dspark-check-", ignore_cleanup_errors=True) as folder:
        command = ("dspark.cli", "doctor", "--check-folder", folder)
        environment = {"TMPDIR": folder, "PYTHONUNBUFFERED": "1"}
        try:
            child = ChildConnection("its process", *command, environment=environment, on_log=last_output.append)
            outcome = _call_and_kill(child, check)
        except ChildTimeoutError:
            summary = f"it hangs or is too slow, and was stopped after {check.limit_s:.0f} s"
            outcome = DoctorOutcome(
                DoctorVerdict.FAILED, summary, _read_stack(Path(folder, _STACKS_FILE)), has_timed_out=True
            )
        except ChildEndedError as error:
            stack = _read_stack(Path(folder, _STACKS_FILE))
            outcome = DoctorOutcome(DoctorVerdict.FAILED, f"its process crashed ({error.cause})", stack)
        except ChildError as error:
            outcome = DoctorOutcome(DoctorVerdict.FAILED, str(error))
    if outcome.verdict is DoctorVerdict.PASSED:
        return outcome
    details = [outcome.details.strip(), "\n".join(last_output).strip()]
    return replace(outcome, details="\n\n".join(filter(None, details)))


def _call_and_kill(child: ChildConnection, check: DoctorCheck) -> DoctorOutcome:
    """Run a check in the child. Then, and on Ctrl-C, kill the child and all that it has started. Raises ChildError.

    The child's descendants are recorded while it runs, because after its crash they can no longer be found.
    """
    descendants: set[psutil.Process] = set()
    noted_at_s = time.monotonic()

    def note_descendants() -> None:
        nonlocal noted_at_s
        if child.is_alive and time.monotonic() - noted_at_s >= _DESCENDANTS_INTERVAL_S:
            descendants.update(_list_descendants(child.pid))
            noted_at_s = time.monotonic()

    arguments = (check.function, dict(check.arguments), time.time() + check.limit_s - _STACK_DUMP_LEAD_S)
    try:
        fields = child.call("check", *arguments, timeout_s=check.limit_s, while_waiting=note_descendants).value
    finally:
        with interrupts.ignored():
            child.kill()
            # `is_running` is False if the process id has been reused, so no unrelated process is killed.
            for orphan in [descendant for descendant in descendants if descendant.is_running()]:
                for process in (orphan, *_list_descendants(orphan.pid)):
                    with suppress(psutil.Error):
                        process.kill()
            child.close()
    return DoctorOutcome(**fields | {"verdict": DoctorVerdict(fields["verdict"])})


def _list_descendants(pid: int) -> list[psutil.Process]:
    with suppress(psutil.Error):
        return list(psutil.Process(pid).children(recursive=True))
    return []


def _read_stack(file: Path) -> str:
    """Return the innermost frames of the thread that has crashed, or else of the main thread, which is listed last."""
    if not file.exists():
        return ""
    threads = [part for part in file.read_text("utf-8", "replace").split("\n\n") if '  File "' in part]
    crashed_threads = [thread for thread in threads if "Current thread" in thread]
    shown_thread = (crashed_threads or threads or [""])[-1]
    frames = [line for line in shown_thread.splitlines() if line.startswith("  ")]
    frames = list(takewhile(lambda frame: __file__ not in frame, frames))  # the rest is the same for every check
    return "\n".join(["Stack (most recent call first):", *frames[:_SHOWN_FRAMES]]) if frames else ""


def answer_call(folder: Path) -> NoReturn:
    """Run the check that `run_check` asks for. If it crashes or hangs, its stacks go into a file in `folder`."""

    def check(_: bytes, function: str, arguments: dict[str, object], dump_stacks_at_s: float) -> CallReply:
        with (folder / _STACKS_FILE).open("w", encoding="utf-8") as stacks:
            faulthandler.enable(stacks)
            faulthandler.dump_traceback_later(max(dump_stacks_at_s - time.time(), 0.01), file=stacks)
            return CallReply(asdict(_call(function, arguments)))

    serve(lambda: {"check": check})


def _call(function: str, arguments: dict[str, object]) -> DoctorOutcome:
    try:
        result = resolve_name(function)(**arguments)
    except CannotCheckError as error:
        return DoctorOutcome(DoctorVerdict.NOT_CHECKED, str(error))
    except (MismatchError, UserError) as error:
        summary, _, details = str(error).partition("\n")
        return DoctorOutcome(DoctorVerdict.FAILED, summary, details)
    except Exception as error:  # whatever a GPU does is a finding
        summary = f"{type(error).__name__}: {error}".partition("\n")[0]
        return DoctorOutcome(DoctorVerdict.FAILED, summary, traceback.format_exc(limit=-_SHOWN_FRAMES, chain=False))
    return result if isinstance(result, DoctorOutcome) else DoctorOutcome(DoctorVerdict.PASSED, result)

"""Runs one check in a child process under a time limit, so that its crash or hang costs no other result.

One illegal memory access makes every later CUDA call of a process fail, which is why no two checks share one.

Invariants:

- However a check ends, its process and the processes that it has started are killed, and its temporary files deleted.
- Only a check that has returned can pass.

The child is `dspark doctor --check-folder`, since the mock CUDA device follows only dspark's commands into children.
"""

from __future__ import annotations

import faulthandler
import json
import os
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import takewhile
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import NoReturn

import psutil

from dspark import system
from dspark.app import interrupts
from dspark.app.doctor.checks import CannotCheckError, Check, MismatchError, Outcome, Verdict
from dspark.errors import UserError
from dspark.process import child_processes, shared_files
from dspark.process.children import link
from dspark.process.children.child import Child
from dspark.process.signals import exit_on_signals

_CALL_FILE = "call.json"
_OUTCOME_FILE = "outcome.json"
_STACKS_FILE = "stacks.txt"
_POLL_INTERVAL_S = 0.5
_STACK_DUMP_LEAD_S = 1.0
"""How long before its limit a child writes down where it hangs."""
_SHOWN_FRAMES = 8
_SHOWN_OUTPUT_LINES = 15


def run_check(check: Check) -> Outcome:
    """Run a check in a new process, and return its outcome once that process has ended."""
    with TemporaryDirectory(prefix="dspark-check-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        call = {
            "function": check.function,
            "arguments": check.arguments,
            "parent_pid": os.getpid(),
            "dump_stacks_at_s": time.time() + check.limit_s - _STACK_DUMP_LEAD_S,
        }
        (folder / _CALL_FILE).write_text(json.dumps(call), "utf-8")
        child = Child(
            child_processes.module_command("dspark.cli", "doctor", "--check-folder", name),
            on_output=lambda line: None,  # `Child.tail` keeps the last lines
            has_link=False,  # the limit also covers a child that is frozen
            stdin=subprocess.DEVNULL,
            stderr=subprocess.STDOUT,
            env=os.environ | {"TMPDIR": name, "PYTHONUNBUFFERED": "1"},
        )
        has_ended_in_time = _wait_and_kill(child, check.limit_s)
        outcome = _read_outcome(folder) or _explain_missing_outcome(child, folder, check.limit_s, has_ended_in_time)
    if outcome.verdict is Verdict.PASSED:
        return outcome
    last_output = "\n".join(list(child.tail)[-_SHOWN_OUTPUT_LINES:])
    return replace(outcome, details="\n\n".join(filter(None, [outcome.details.strip(), last_output.strip()])))


def _wait_and_kill(child: Child, limit_s: float) -> bool:
    """Return whether the child has ended within the limit. Then, and on Ctrl-C, kill it and all that it has started.

    Its descendants are noted while it lives, because after its crash nothing shows whose they were.
    """
    deadline_s = time.monotonic() + limit_s
    descendants: set[psutil.Process] = set()
    try:
        while not child.wait(min(_POLL_INTERVAL_S, deadline_s - time.monotonic())):
            if time.monotonic() >= deadline_s:
                return False
            if child.is_available:
                descendants.update(_list_descendants(child.pid))
        return True
    finally:
        with interrupts.ignored():
            child.kill()
            for orphan in [one for one in descendants if one.is_running()]:  # psutil notices a reused process id
                for process in (orphan, *_list_descendants(orphan.pid)):
                    with suppress(psutil.Error):
                        process.kill()
            child.wait()


def _list_descendants(pid: int) -> list[psutil.Process]:
    with suppress(psutil.Error):
        return list(psutil.Process(pid).children(recursive=True))
    return []


def _read_outcome(folder: Path) -> Outcome | None:
    if not (folder / _OUTCOME_FILE).exists():
        return None
    fields = json.loads((folder / _OUTCOME_FILE).read_bytes())
    return Outcome(**fields | {"verdict": Verdict(fields["verdict"])})


def _explain_missing_outcome(child: Child, folder: Path, limit_s: float, has_ended_in_time: bool) -> Outcome:
    stack = _read_stack(folder / _STACKS_FILE)
    if has_ended_in_time:
        return Outcome(Verdict.FAILED, f"its process crashed ({child.explain_end()})", stack)
    summary = f"it hangs or is too slow, and was stopped after {limit_s:.0f} s"
    return Outcome(Verdict.FAILED, summary, stack, has_timed_out=True)


def _read_stack(file: Path) -> str:
    """Return the innermost frames of the thread that has crashed, or else of the main thread, which is listed last."""
    if not file.exists():
        return ""
    threads = [part for part in file.read_text("utf-8", "replace").split("\n\n") if '  File "' in part]
    crashed = [thread for thread in threads if "Current thread" in thread]
    frames = [line for thread in (crashed or threads)[-1:] for line in thread.splitlines() if line.startswith("  ")]
    frames = list(takewhile(lambda frame: __file__ not in frame, frames))  # the rest is the same for every check
    return "\n".join(["Stack (most recent call first):", *frames[:_SHOWN_FRAMES]]) if frames else ""


def answer_call(folder: Path) -> NoReturn:
    """Run the check that `run_check` has described in `folder`, write its outcome there, and exit."""
    call = json.loads((folder / _CALL_FILE).read_bytes())
    system.disable_crash_reports()
    link.end_with_parent(call["parent_pid"])
    with (folder / _STACKS_FILE).open("w", encoding="utf-8") as stacks, exit_on_signals():
        faulthandler.enable(stacks)
        faulthandler.dump_traceback_later(max(call["dump_stacks_at_s"] - time.time(), 0.01), file=stacks)
        outcome = _call(call["function"], call["arguments"])
        shared_files.replace_text(folder / _OUTCOME_FILE, json.dumps(asdict(outcome)))
        sys.stdout.flush()
        os._exit(0)  # freeing a GPU that has failed can hang


def _call(function: str, arguments: dict[str, object]) -> Outcome:
    try:
        seen = resolve_name(function)(**arguments)
    except CannotCheckError as error:
        return Outcome(Verdict.NOT_CHECKED, str(error))
    except (MismatchError, UserError) as error:
        summary, _, details = str(error).partition("\n")
        return Outcome(Verdict.FAILED, summary, details)
    except Exception as error:  # whatever a GPU does is a finding
        summary = f"{type(error).__name__}: {error}".partition("\n")[0]
        return Outcome(Verdict.FAILED, summary, traceback.format_exc(limit=-_SHOWN_FRAMES, chain=False))
    return seen if isinstance(seen, Outcome) else Outcome(Verdict.PASSED, seen)

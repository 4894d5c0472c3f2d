"""Calls a function in a process of its own, so that its memory is freed afterwards and its crash can be reported.

This file is also the child's script. The call and its result travel as JSON through a private temporary folder,
which leaves the standard streams to progress lines and to the messages of native libraries.
"""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import Any, TypeVar, cast, get_type_hints

from pydantic import TypeAdapter, validate_call

from dspark import system
from dspark.errors import UserError

Result = TypeVar("Result")


class CrashError(UserError):
    """The child has ended without a result. The text says how, and holds nothing private."""


def call_isolated(call: partial[Result], timeout_s: float | None = None) -> Result:
    """Call a module's function in a new process, and return its result once that process has ended.

    The arguments and the result are rebuilt from JSON by the function's type annotations.
    Raises the function's UserError, CrashError for any other failure, and `subprocess.TimeoutExpired`.
    """
    with TemporaryDirectory(prefix="dspark-call-", ignore_cleanup_errors=True) as folder:
        call_file = Path(folder) / "call"
        result_file = Path(folder) / "result"
        name = f"{call.func.__module__}:{call.func.__name__}"
        _write_json(call_file, {"function": name, "args": call.args, "keywords": call.keywords})
        command = [sys.executable, "-P", "-m", __name__, str(call_file), str(result_file)]
        with system.Subprocess(command, stdin=subprocess.DEVNULL) as child:
            try:
                status = child.wait(timeout_s)
            finally:
                child.kill()
        if status != 0 or not result_file.exists():
            cause = system.describe_crash(status) or f"exit status {status}"
            raise CrashError(f"the measuring process crashed ({cause})")
        reply = json.loads(result_file.read_bytes())
    if "error" in reply:
        raise UserError(reply["error"])
    result_type = get_type_hints(call.func)["return"]
    return cast(Result, TypeAdapter(result_type).validate_python(reply["result"]))


def log_from_child(line: str) -> None:
    """Show a progress line of an isolated function, which cannot be given a callback."""
    sys.stderr.write(f"{line}\n")


def _write_json(file: Path, value: object) -> None:
    """Write a value that may hold dataclasses. pydantic's own encoder would turn NaN into null."""
    file.write_text(json.dumps(TypeAdapter(Any).dump_python(value)), "utf-8")


def _answer_call(call_file: Path, result_file: Path) -> None:
    system.prepare_process()
    system.disable_crash_reports()  # a core dump would be as large as the model
    call = json.loads(call_file.read_bytes())
    function = validate_call(resolve_name(call["function"]))
    try:
        reply = {"result": function(*call["args"], **call["keywords"])}
    except UserError as error:
        reply = {"error": str(error)}
    _write_json(result_file, reply)


if __name__ == "__main__":
    _answer_call(Path(sys.argv[1]), Path(sys.argv[2]))

"""Runs a measurement in a new process, so that its memory is freed afterwards and its crash can be reported.

The parent sends the function's name and arguments. The child, whose script is this file, imports and calls it.
"""

import math
import sys
from contextlib import closing
from functools import partial
from pkgutil import resolve_name
from typing import Any, cast, get_type_hints

from pydantic import TypeAdapter, validate_call

from dspark import system
from dspark.errors import UserError
from dspark.process.calls.child import serve
from dspark.process.calls.messages import CallReply
from dspark.process.calls.parent import ChildConnection, ChildEndedError, ChildError, ChildTimeoutError

_TITLE = "the measuring process"


class CrashError(UserError):
    """The child has ended without a result. The text says how, and holds nothing private."""


def call_isolated[Result](call: partial[Result], timeout_s: float = math.inf) -> Result:
    """Call a module's function in a new process, and return its result once that process has ended.

    The arguments and the result are rebuilt from JSON by the function's type annotations.
    Raises the function's UserError, ChildTimeoutError, and CrashError for any other failure.
    """
    name = f"{call.func.__module__}:{call.func.__name__}"
    try:
        with closing(ChildConnection(_TITLE, __name__, expected_errors=[UserError], on_log=log_from_child)) as child:
            reply = child.call("call", name, _to_plain(call.args), _to_plain(call.keywords), timeout_s=timeout_s)
    except ChildTimeoutError:
        raise
    except ChildEndedError as error:
        raise CrashError(f"{_TITLE} crashed ({error.cause})") from None
    except ChildError as error:  # its text may hold a private path, so only the terminal gets it
        log_from_child("\n".join([str(error), *getattr(error, "__notes__", ())]))
        raise CrashError(f"{_TITLE} has failed with an error, which the terminal shows") from None
    result_type = get_type_hints(call.func)["return"]
    return cast(Result, TypeAdapter(result_type).validate_python(reply.value))


def log_from_child(line: str) -> None:
    """Show a progress line of an isolated function, which cannot be given a callback."""
    sys.stderr.write(f"{line}\n")


def _to_plain(value: object) -> object:
    """Turn the dataclasses in a value into dicts. pydantic's own JSON encoder would turn NaN into null."""
    return TypeAdapter(Any).dump_python(value)


def _call(_: bytes, name: str, arguments: list[object], keywords: dict[str, object]) -> CallReply:
    return CallReply(_to_plain(validate_call(resolve_name(name))(*arguments, **keywords)))


if __name__ == "__main__":
    system.prepare_process()
    serve(lambda: {"call": _call})

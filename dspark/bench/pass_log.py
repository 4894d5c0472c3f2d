"""Logs when each forward pass of dspark's CPU engine begins and ends, for `serial_time`.

A copy of this file is the `sitecustomize` module of a measured server and of its workers. It imports nothing of dspark
and knows only the name of the native function, so it works for other builds too.
"""

import ctypes
import mmap
import os
import struct
import time
from itertools import count
from pathlib import Path
from typing import Any

PASS_FUNCTION = "dspark_step_pass"
RECORD = struct.Struct("dd")
"""The start and the end of a pass by `time.perf_counter`, which all processes of a machine share."""
LOG_BYTES = RECORD.size << 20
"""The size of a process's log. When it is full, after hours, the oldest records are overwritten."""
SUFFIX = ".passes"


def _log_passes(function: Any, path: Path) -> Any:
    """Wrap a ctypes function, so that each call is recorded in a memory-mapped file, without a system call."""
    with path.open("w+b") as file:
        file.truncate(LOG_BYTES)
        log = mmap.mmap(file.fileno(), LOG_BYTES)
    offsets = count(0, RECORD.size)

    class LoggedFunction:
        def __setattr__(self, name: str, value: object) -> None:
            setattr(function, name, value)  # such as `argtypes`

        def __call__(self, *arguments: object) -> object:
            began_s = time.perf_counter()
            result = function(*arguments)
            RECORD.pack_into(log, next(offsets) % LOG_BYTES, began_s, time.perf_counter())
            return result

    return LoggedFunction()


def _install(folder: Path) -> None:
    """Patch ctypes, so that looking up `PASS_FUNCTION` in any library returns the logging wrapper."""
    look_up = ctypes.CDLL.__getitem__

    def look_up_logged(library: ctypes.CDLL, name: str) -> Any:
        function = look_up(library, name)
        if name != PASS_FUNCTION:
            return function
        return _log_passes(function, folder / f"{os.getpid()}-{id(function)}{SUFFIX}")

    ctypes.CDLL.__getitem__ = look_up_logged  # type: ignore[method-assign]


if __name__ == "sitecustomize":
    _install(Path(__file__).parent)

"""Keeps a machine from suspending when it is idle. The screen may still go dark, and the lid still suspends.

On Linux and macOS, an inhibitor such as `caffeinate` keeps the machine awake while a given command runs. That command
is `cat` on a pipe from this process, so it ends even if this process is killed. Windows ties the request to a thread.
"""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from subprocess import DEVNULL

from dspark.system.processes import Subprocess

if sys.platform == "win32":
    from ctypes import c_uint32

    from dspark_proto.system import win32

    ES_CONTINUOUS = 0x80000000
    ES_SYSTEM_REQUIRED = 0x1


@contextmanager
def prevent_idle_sleep(reason: str) -> Iterator[None]:
    """Keep the machine awake during the block, where that is possible. The desktop may show `reason` to its user."""
    with ExitStack() as stack:
        if sys.platform == "win32":
            win32.kernel32.SetThreadExecutionState(c_uint32(ES_CONTINUOUS | ES_SYSTEM_REQUIRED))
            stack.callback(win32.kernel32.SetThreadExecutionState, c_uint32(ES_CONTINUOUS))
        else:
            for command in _list_inhibitors(reason):
                with suppress(OSError, RuntimeError):  # the program is missing, or no further thread can be started
                    _run_until_closed(command, stack)
        yield


def _list_inhibitors(reason: str) -> list[list[str]]:
    """Return the programs that may apply. On Linux a desktop has a timer of its own, beside logind's."""
    if sys.platform == "darwin":
        return [["caffeinate", "-i"]]
    else:
        return [
            ["systemd-inhibit", "--what=idle", "--who=dspark", f"--why={reason}"],
            ["gnome-session-inhibit", "--app-id", "dspark", "--reason", reason, "--inhibit", "suspend"],
            ["kde-inhibit", "--power"],
        ]


def _run_until_closed(command: list[str], stack: ExitStack) -> None:
    read_end, write_end = os.pipe()
    stack.callback(os.close, write_end)
    # kde-inhibit replaces its command's standard input, but passes other descriptors on. systemd-inhibit closes them.
    arguments = [*command, "cat", f"/dev/fd/{read_end}"] if command[0] == "kde-inhibit" else [*command, "cat"]
    try:
        child = Subprocess(arguments, stdin=read_end, stdout=DEVNULL, stderr=DEVNULL, pass_fds=[read_end])
    finally:
        os.close(read_end)
    stack.callback(child.terminate)  # it may still wait for a desktop that does not answer
    threading.Thread(target=child.wait, name="dspark-inhibitor", daemon=True).start()

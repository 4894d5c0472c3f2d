"""Starts the process of `dspark run`'s private server early, so that both processes import their modules at once.

`run` knows the server's arguments only after its own imports. So the child begins as a bare `dspark serve`, and reads
them from its standard input after its imports. It has no effect until then, and exits if that pipe closes instead.
"""

from __future__ import annotations

import atexit
import json
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module

from dspark import system
from dspark.app.instances import registry

SERVE_COMMAND = (sys.executable, "-P", "-m", "dspark.cli", "serve")
ARGUMENTS_FOLLOW = "--arguments-follow"
_waiting_servers: list[system.Child] = []


def begin() -> None:
    """Start the child, unless a running server may answer instead.

    On Windows, a child may start only after `system.prepare_process`, which comes too late for this.
    """
    with suppress(OSError):
        if system.IS_POSIX and not registry.running():
            _waiting_servers.append(_spawn([ARGUMENTS_FOLLOW], subprocess.PIPE))
            atexit.register(cancel)


def cancel() -> None:
    """End the waiting child, if there is one."""
    while _waiting_servers:
        with _waiting_servers.pop() as server:
            server.kill()


def start_server(arguments: Sequence[str]) -> system.Child:
    """Return a `dspark serve` with these arguments and a piped output: the waiting child, or else a new one."""
    if not _waiting_servers:
        return _spawn(arguments, subprocess.DEVNULL)
    server = _waiting_servers.pop()
    assert server.stdin is not None
    # If the child has already ended, the caller learns that from its exit status.
    with suppress(OSError), server.stdin:
        server.stdin.write(json.dumps(list(arguments)))
    return server


def receive_arguments() -> list[str]:
    """Import the server's command in the child, and then wait for its arguments."""
    import_module("dspark.app.commands.serving")
    try:
        return list(json.load(sys.stdin))
    except ValueError:  # the parent was killed
        raise SystemExit(1) from None


def _spawn(arguments: Sequence[str], stdin: int) -> system.Child:
    return system.Child([*SERVE_COMMAND, *arguments], stdin=stdin, stdout=subprocess.PIPE, text=True, errors="replace")

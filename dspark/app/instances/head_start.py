"""Starts child processes early, so that each imports its modules while its parent is still busy.

There are three such children: the `dspark serve` that `dspark run` starts for itself, the engine process of
`dspark run-batch`, and the `dspark worker` that runs a server's drafter. Their parents know their arguments only later:
after their own imports, or after planning the memory. So each child starts without arguments, and reads them from its
standard input after its imports. It has no effect until then, and exits if that pipe closes instead.
"""

import atexit
import json
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module

from dspark import system
from dspark.process.children import child_processes
from dspark.process.children.child import Child
from dspark.process.children.link import Message

SERVE_COMMAND = (sys.executable, "-P", "-m", "dspark.cli", "serve")
ARGUMENTS_FOLLOW = "--arguments-follow"
_MODULES_BY_COMMAND = {
    "serve": ("dspark.app.commands.serving", "dspark.app.roles.private"),
    "worker": ("dspark.app.commands.serving", "dspark_workers.server"),
}
"""What each kind of child imports before it waits for its arguments."""
_waiting_servers: list[Child] = []
"""The server that waits for its arguments, if there is one."""
_waiting_engines: list[Child] = []
"""The engine process that waits for its options, if there is one."""
_waiting_workers: list[tuple[Child, Mapping[str, str]]] = []
"""The waiting worker, if there is one, with its environment."""


def begin_server(has_running_server: Callable[[], bool]) -> None:
    """Start a waiting server for `dspark run`, and end it again if a server already runs that may answer instead.

    On Windows, a child may start only after `system.prepare_process`, which comes too late for this.
    """
    if not system.IS_POSIX:
        return
    with suppress(OSError):
        _waiting_servers.append(_spawn_server([ARGUMENTS_FOLLOW], subprocess.PIPE, lambda message: None))
        atexit.register(cancel)
        if has_running_server():  # only now, since the new server would wait for this check's imports
            cancel()


def begin_engine() -> None:
    """Start a waiting engine process for `start_engine`. Like `begin_server`, this does nothing on Windows."""
    if system.IS_POSIX:
        with suppress(OSError):
            _waiting_engines.append(start_engine())
            atexit.register(cancel)


def start_engine() -> Child:
    """Return a process of `dspark.offline.engine_process` without options yet: the waiting child, or else a new one."""
    if _waiting_engines:
        return _waiting_engines.pop()
    command = child_processes.module_command("dspark.offline.engine_process")
    return Child(command, stdin=subprocess.PIPE, on_output=lambda line: None, on_log=lambda line: None)


def worker_command(*arguments: str) -> list[str]:
    return child_processes.module_command("dspark.cli", "worker", *arguments)


def begin_worker(environment: Mapping[str, str]) -> None:
    """Start a worker with this environment, for `take_worker`."""
    with suppress(OSError):
        worker = Child(
            worker_command(ARGUMENTS_FOLLOW),
            on_output=lambda line: None,
            stdin=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
        )
        _waiting_workers.append((worker, environment))
        atexit.register(cancel)


def cancel() -> None:
    """End the waiting child, if there is one."""
    for children in (_waiting_servers, _waiting_engines):
        while children:
            _end(children.pop())
    while _waiting_workers:
        worker, _ = _waiting_workers.pop()
        _end(worker)


def start_server(arguments: Sequence[str], on_message: Callable[[Message], None]) -> Child:
    """Return a `dspark serve` with these arguments: the waiting child, or else a new process."""
    if not _waiting_servers:
        return _spawn_server(arguments, subprocess.DEVNULL, on_message)
    server = _waiting_servers.pop()
    server.on_message = on_message
    send_arguments(server, arguments)
    return server


def take_worker(environment: Mapping[str, str]) -> Child | None:
    """Return the waiting worker if it has this environment, or else None. The caller must call `send_arguments`."""
    if _waiting_workers:
        worker, worker_environment = _waiting_workers[0]
        if worker.is_available and worker_environment == environment:
            _waiting_workers.clear()
            return worker
        cancel()
    return None


def send_arguments(child: Child, arguments: Sequence[str]) -> None:
    """Send a waiting child its arguments. If it has already ended, the caller learns that from its exit status."""
    assert child.process.stdin is not None
    with suppress(OSError), child.process.stdin as pipe:
        pipe.write(json.dumps(list(arguments)).encode())


def is_waiting_child(words: Sequence[str]) -> bool:
    """Return whether this command line, without the program's name, starts a child whose arguments follow."""
    return any(list(words) == [command, ARGUMENTS_FOLLOW] for command in _MODULES_BY_COMMAND)


def receive_arguments(command: str) -> list[str]:
    """Import a command in the child, and then wait for its arguments."""
    for module in _MODULES_BY_COMMAND[command]:
        import_module(module)
    try:
        return list(json.load(sys.stdin))
    except ValueError:  # the parent was killed
        raise SystemExit(1) from None


def _end(child: Child) -> None:
    child.process.kill()  # it has no children yet
    child.close_input()
    child.wait()


def _spawn_server(arguments: Sequence[str], stdin: int, on_message: Callable[[Message], None]) -> Child:
    # It sends its start-up lines as messages. Whatever a library prints must not get into the answer.
    return Child([*SERVE_COMMAND, *arguments], on_message=on_message, stdin=stdin, stdout=subprocess.DEVNULL)

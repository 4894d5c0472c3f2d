"""Starts `dspark serve` as a child process: in the background for `serve -d`, or privately for `dspark run`."""

import hashlib
import os
import secrets
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import NoReturn

from dspark import system
from dspark.app import console, interrupts
from dspark.app.instances import head_start, registry
from dspark.app.instances.log_view import LogView
from dspark.errors import UserError
from dspark.process.children import child_processes, handover
from dspark.process.children.child import Child
from dspark.process.children.link import ChildEvent, Message
from dspark.process.children.signals import exit_on_signals
from dspark.process.files import temporary_folder
from dspark.process.output import logs
from dspark_proto.transports.settings_files import SettingsFile

STOP_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class ServerAccess:
    """The URL of a server, and the API key to send to it."""

    url: str
    api_key: str | None = field(repr=False)
    has_ended: Callable[[], bool] = field(default=lambda: False, compare=False)
    """Returns whether the server was a child of this process and has ended. Any user can then take its port."""


def start_in_background(arguments: Sequence[str], files: Mapping[str, SettingsFile]) -> None:
    """Start a server that outlives this process, and show its log until it is ready.

    It inherits `files`, the settings files that its `arguments` name.
    If it fails to start, SystemExit is raised with its status. Ctrl-C before it is ready stops it.
    """
    try:
        folder = registry.create_folder()
        log = folder / registry.LOG_FILE
        descriptor = system.open_private(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    except (OSError, RuntimeError) as error:
        raise UserError(f"--detach: {error}: set XDG_STATE_HOME to a folder that you can write to") from None
    command = [*head_start.SERVE_COMMAND, "--background-folder", str(folder), *arguments]
    log_format = "json" if logs.is_json() else "text"
    with open(descriptor, "ab") as output:
        server = handover.start_child(
            child_processes.module_command("dspark.app.instances.guard", log_format, *command),
            files,
            outlives_parent=True,
            env=os.environ | {"PYTHONIOENCODING": "utf-8"},
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        with exit_on_signals():
            LogView({log: ""}).follow(until=lambda: server.has_ended or server.ready_message)
        if server.has_ended:
            if reason := temporary_folder.find_write_error(folder):  # the server could not log its own error
                console.note(
                    f"dspark: the server cannot write to {folder.parent} ({reason}): "
                    "make room there, or set XDG_STATE_HOME to another folder"
                )
            exit_after_failed_start(server)
    except BaseException:
        stop(server)
        if not (folder / registry.RECORD_FILE).exists():  # no later command would find or remove the folder
            shutil.rmtree(folder, ignore_errors=True)
        raise
    console.say("It keeps running in the background: see `dspark status`, `dspark logs -f` and `dspark stop`.")


@contextmanager
def private_server(
    arguments: Sequence[str], *, shows_progress: bool, verbose: bool, meanwhile: Callable[[], object] = lambda: None
) -> Iterator[ServerAccess]:
    """Run a server for this process alone during the block. Raise SystemExit with its status if it fails to start.

    It shares this process's standard error, where it draws the progress of a download and explains a failure.
    `meanwhile` is called during its start. Without `shows_progress`, the only start-up notices shown are warnings.
    `verbose` lowers the server's log level to info.

    At its end, the server may store its weights for the next start. Ctrl-C or an exception from the block cancels that.
    """
    api_key = secrets.token_urlsafe()
    options = ["--parent-pid", str(os.getpid()), "--port", "0", "--slots", "1", "--no-ui"]
    options += ["--join-listen", "off"]  # a `dspark serve` that starts meanwhile needs that port
    options += ["--api-key", f"sha256:{hashlib.sha256(api_key.encode()).hexdigest()}"]  # `ps` shows the command
    options += ["--log-level", "info" if verbose else "warning", *arguments]
    is_ready = False
    is_storing_weights = False
    is_in_a_hurry = False

    def on_message(message: Message) -> None:
        nonlocal is_ready, is_storing_weights
        if message["event"] == ChildEvent.READY:
            is_ready = True  # later lines would land in the middle of an answer
        elif message["event"] == ChildEvent.NOTICE and not is_ready and (shows_progress or message["is_warning"]):
            console.note(message["text"])
        elif message["event"] == ChildEvent.STORING_WEIGHTS:
            is_storing_weights = True
            if is_in_a_hurry:
                server.process.terminate()
            elif shows_progress:
                console.note("storing the packed weights, so that the next start is quicker (Ctrl-C skips that)")

    def explain_hang() -> None:
        if is_ready and server.hang:  # the chat sees only a connection that ends
            console.note(f"dspark: the server has ended: {server.hang}")

    with exit_on_signals():
        server = head_start.start_server(options, on_message)
        try:
            server.on_end = explain_hang
            meanwhile()
            ready_message = server.wait_ready() or exit_after_failed_start(server)
            yield ServerAccess(ready_message["url"], api_key, lambda: server.has_ended)
            with suppress(KeyboardInterrupt):
                server.drain(STOP_TIMEOUT_S)
                server.wait(STOP_TIMEOUT_S)
        finally:
            is_in_a_hurry = True
            if is_storing_weights and not server.has_ended:
                server.process.terminate()
            stop(server)


def exit_after_failed_start(server: Child) -> NoReturn:
    """Exit with the status of a server that has failed to start. Unless it has crashed, it has already said why."""
    crash = server.describe_crash()
    status = server.process.returncode
    logs.print_last_line(f"the server did not start ({crash or f'exit status {status}'})")
    raise SystemExit(1 if crash or status == 0 else status)


def stop(server: Child) -> None:
    """Terminate a child, and kill it if it has not ended after `STOP_TIMEOUT_S`."""
    with interrupts.ignored():
        server.stop(STOP_TIMEOUT_S)

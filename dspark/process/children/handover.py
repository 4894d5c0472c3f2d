"""Gives a child process the settings files (config, keys, secrets) that its parent has read.

Such a file may be a pipe, as with `--secret-file <(command)`, which can be read only once. So the child gets the same
paths in its arguments, and their content at the start of its standard input. A piped secret thus reaches neither the
disk, nor a command line, nor the environment. The environment's `VARIABLE` only names the descriptor to read.

Invariant: a child that does not receive the whole message exits. It never starts without a part of its settings.
"""

import base64
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from dspark.errors import UserError
from dspark.process.children.child import Child
from dspark_proto.transports import settings_files
from dspark_proto.transports.settings_files import SettingsFile

VARIABLE = "DSPARK_SETTINGS_DESCRIPTOR"
_STANDARD_INPUT = 0
_LENGTH_DIGITS = 12
"""The number of decimal digits with which the message begins, and which give the length of its JSON."""
_RELAY_PROGRAM = "import sys; sys.stdout.buffer.write(sys.stdin.buffer.read())"


def start_child(command: Sequence[str], files: Mapping[str, SettingsFile], **options: Any) -> Child:
    """Start a dspark process that inherits `files`. The `options` go to `Child`.

    With `stdin=subprocess.PIPE`, the child's standard input stays open for the caller. Otherwise it is empty.
    """
    keeps_input = options.pop("stdin", None) == subprocess.PIPE
    environment = {**options.pop("env", os.environ), VARIABLE: str(_STANDARD_INPUT)}
    child = Child(command, stdin=subprocess.PIPE, env=environment, **options)
    send(child, files)
    if not keeps_input:
        child.close_input()
    return child


def send(child: Child, files: Mapping[str, SettingsFile]) -> None:
    """Write `files` to the pipe that is a child's standard input. They must be the first bytes there."""
    standard_input = child.process.stdin
    assert standard_input is not None
    try:
        # If the child has already ended, the caller learns that from its exit status.
        with suppress(OSError), open(standard_input.fileno(), "wb", closefd=False) as pipe:
            pipe.write(_encode(files))
    except BaseException:
        child.stop(timeout_s=0)
        raise


def replace_process(command: list[str], environment: Mapping[str, str]) -> None:
    """Replace this process by another dspark process, which inherits the files that this one has read."""
    if files := settings_files.snapshot():
        # The message may exceed a pipe's buffer, so another process holds it until the new program reads it.
        read_end, write_end = os.pipe()
        relay = subprocess.Popen([sys.executable, "-P", "-c", _RELAY_PROGRAM], stdin=subprocess.PIPE, stdout=write_end)
        os.close(write_end)
        assert relay.stdin is not None
        with relay.stdin:
            relay.stdin.write(_encode(files))
        os.set_inheritable(read_end, True)
        environment = {**environment, VARIABLE: str(read_end)}
    os.execve(command[0], command, environment)


def receive() -> None:
    """Inherit the parent's files, if it sends any. Call this before standard input is used. Raises UserError."""
    if VARIABLE in os.environ:
        receive_from(int(os.environ.pop(VARIABLE)))


def receive_from(descriptor: int = _STANDARD_INPUT) -> None:
    """Inherit the files that the parent writes to this descriptor. Raises UserError."""
    size_bytes = int(_read_exactly(descriptor, _LENGTH_DIGITS))
    files = {
        path: SettingsFile(base64.b64decode(content), is_regular, exposure)
        for path, content, is_regular, exposure in json.loads(_read_exactly(descriptor, size_bytes))
    }
    settings_files.inherit(files, is_child=descriptor == _STANDARD_INPUT)


def _encode(files: Mapping[str, SettingsFile]) -> bytes:
    rows = [
        (path, base64.b64encode(file.content).decode(), file.is_regular, file.exposure) for path, file in files.items()
    ]
    message = json.dumps(rows)
    return f"{len(message):0{_LENGTH_DIGITS}}{message}".encode("ascii")


def _read_exactly(descriptor: int, size_bytes: int) -> bytes:
    """Read without a buffer, which would swallow what the parent sends next."""
    received = bytearray()
    while len(received) < size_bytes:
        piece = os.read(descriptor, size_bytes - len(received))
        if not piece:
            raise UserError("the process that started this one has ended before it sent its settings")
        received += piece
    return bytes(received)

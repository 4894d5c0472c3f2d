"""Provides a temporary folder in a container whose root file system is read-only, or says how to give it one."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dspark.errors import UserError

FALLBACK = "/dev/shm"
"""Docker and Kubernetes leave this writable. It is small and uses RAM, so it is the last resort."""
_NO_FOLDER_MESSAGE = "No usable temporary directory"
"""The start of `tempfile`'s error message. The error has no class of its own."""
_PROBE_BYTES = 64 * 1024
"""Enough for the small files of a server's start. A few bytes would still fit into a disk's last block."""


def find_write_error(folder: str | Path) -> str | None:
    """Try a write in any folder, and return the system's reason if it fails. Nothing is left behind."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes(_PROBE_BYTES))
    except OSError as error:
        return error.strerror or str(error)
    return None


@contextmanager
def ensure_available() -> Iterator[None]:
    """Run a whole command with a temporary folder, which its libraries and child processes use too.

    If no folder is writable, the command still runs, and UserError is raised only once it needs a temporary file.
    """
    fallback_error = None
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        fallback_error = find_write_error(FALLBACK)
        if fallback_error is None:
            os.environ["TMPDIR"] = FALLBACK
    try:
        yield
    except FileNotFoundError as error:
        if not str(error.strerror).startswith(_NO_FOLDER_MESSAGE):
            raise
        detail = f" ({FALLBACK}: {fallback_error})" if fallback_error else ""
        raise UserError(
            f"this command needs a temporary folder, and all are read-only or full{detail}: "
            "set TMPDIR to a writable folder, or give the container one, as with `--tmpfs /tmp`"
        ) from None

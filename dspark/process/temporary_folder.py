"""Provides a temporary folder in a container whose root file system is read-only, or says how to give it one."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from dspark.errors import UserError

FALLBACK = "/dev/shm"
"""Docker and Kubernetes leave this writable. It is small and takes RAM, so it comes after all of `tempfile`'s."""
_NO_FOLDER_MESSAGE = "No usable temporary directory"
"""How `tempfile`'s error begins, which has no class of its own."""


@contextmanager
def provided() -> Iterator[None]:
    """Run a whole command with a temporary folder, which its libraries and child processes use too.

    If there is none, a command that needs none still runs, and any other raises UserError.
    """
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        if os.access(FALLBACK, os.W_OK):
            os.environ["TMPDIR"] = FALLBACK
    try:
        yield
    except FileNotFoundError as error:
        if not str(error.strerror).startswith(_NO_FOLDER_MESSAGE):
            raise
        raise UserError(
            "this command needs a temporary folder, and all are read-only or full: set TMPDIR to a writable folder, "
            "or give the container one, as with `--tmpfs /tmp`"
        ) from None

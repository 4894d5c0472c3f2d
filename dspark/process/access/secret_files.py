"""Generates secrets, and stores them in files that only their owner can read."""

import os
import secrets
from pathlib import Path

from dspark import system
from dspark.process.files import shared_files


def generate() -> str:
    """Return a new secret of 256 bits."""
    return secrets.token_hex(32)


def create_if_missing(path: Path) -> None:
    """Store a new secret at `path`, unless that file exists. Raises OSError."""
    if path.exists():
        return
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        _create(path, f"{generate()}\n")
    except FileExistsError:
        pass  # another process was faster, and may use its secret already
    except OSError:
        path.unlink(missing_ok=True)  # a full disk leaves an empty file
        raise


def replace(path: Path, text: str) -> None:
    """Replace a file of secrets atomically. Raises OSError."""
    shared_files.put(path, lambda temporary: _create(temporary, text))


def _create(path: Path, text: str) -> None:
    with open(path, "xb", opener=system.open_private) as file:
        file.write(text.encode())
        file.flush()
        os.fsync(file.fileno())

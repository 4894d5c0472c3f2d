"""Writes files atomically, because the ranks and workers of a host start together and read each other's files."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from pathlib import Path


def put(path: Path, make: Callable[[Path], object]) -> None:
    """Replace `path` atomically with the file that `make` creates at a temporary path. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{uuid.uuid4().hex}")  # hosts that share a cache can have equal process ids
    try:
        make(temporary)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def put_bytes(path: Path, content: bytes) -> None:
    put(path, lambda temporary: temporary.write_bytes(content))

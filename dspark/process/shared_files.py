"""Writes to files that other processes read meanwhile, as the ranks and workers of a host do that start together."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from pathlib import Path


def put(path: Path, make: Callable[[Path], object]) -> None:
    """A reader finds the old file or the whole new one. make: creates it under the name it is given. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    own = path.with_name(f".{uuid.uuid4().hex}")  # hosts that share a cache can have equal process ids
    try:
        make(own)
        own.replace(path)
    finally:
        own.unlink(missing_ok=True)


def put_bytes(path: Path, content: bytes) -> None:
    put(path, lambda own: own.write_bytes(content))

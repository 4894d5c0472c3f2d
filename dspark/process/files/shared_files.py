"""Writes files atomically, so that another process, or this one after a crash, never reads half of one."""

import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def replacing(path: Path, temporary: Path, *, fsync: bool = False) -> Iterator[Path]:
    """Yield `temporary` for the block to write, and then rename it to `path`. If the block fails, delete it.

    With `fsync`, the file is whole even after a power failure.
    """
    try:
        yield temporary
        if fsync:
            with temporary.open("r+b") as file:
                os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def replace_text(path: Path, text: str) -> None:
    """Replace a text file that has only one writer. The temporary name is fixed, so crashes leave no pile of copies."""
    with replacing(path, path.with_name(f".{path.name}.new")) as temporary:
        temporary.write_text(text, "utf-8")


def put(path: Path, write: Callable[[Path], object]) -> None:
    """Replace `path` atomically with the file that `write` creates at a temporary path. Raises OSError.

    Several processes may do this at once, as the ranks and workers of a host do when they start.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{uuid.uuid4().hex}")  # hosts that share a cache can have equal process ids
    with replacing(path, temporary):
        write(temporary)


def put_bytes(path: Path, content: bytes) -> None:
    put(path, lambda temporary: temporary.write_bytes(content))

"""Writes a training run's files atomically, so that a crash or a power failure leaves no partial file."""

from contextlib import AbstractContextManager
from pathlib import Path

from dspark.process.files import shared_files


def replacing(path: Path) -> AbstractContextManager[Path]:
    """Give the block a temporary path to write to, which becomes `path` if the block succeeds."""
    return shared_files.replacing(path, path.with_name(path.name + ".partial"), fsync=True)


def replace_text(path: Path, text: str) -> None:
    with replacing(path) as partial:
        partial.write_text(text, "utf-8")

"""Reads and writes *notes*: small files with dspark's own records, in a repository's folder of the hub's cache."""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

from dspark.hub.hub_api import folder_of
from dspark.models.files.weight_files import visible_files
from dspark.process.files import shared_files

FOLDER = "dspark-chosen"

Kind = Literal["choice", "pin", "listing"]
"""What a note holds: the model that a tag selects, the commit of a model in use, or a commit's file names."""


def read(repository: str, kind: Kind, key: str) -> list[str]:
    """Return a note's lines, or none if it is missing or unreadable."""
    return _read_lines(_path(repository, kind, key))


def write(repository: str, kind: Kind, key: str, lines: Sequence[str]) -> None:
    """Replace a note atomically, unless it has these lines already. Raises OSError."""
    if read(repository, kind, key) != list(lines):
        shared_files.put_bytes(_path(repository, kind, key), "\n".join(lines).encode())


def read_all(repository: str, kind: Kind) -> list[str]:
    return [line for note in visible_files(folder_of(repository) / FOLDER, f"{kind}-*") for line in _read_lines(note)]


def read_earlier_choice(repository: str, tag: str) -> str:
    """Return the GGUF that a release up to 0.6.0 has recorded for a tag, or an empty string."""
    _, name = _read_earlier_note(folder_of(repository) / FOLDER / f"tag-{tag.lower()}")
    return name


def list_earlier_commits(repository: str, gguf: str) -> list[str]:
    """Return the commits that a release up to 0.6.0 has recorded for a GGUF, the latest first."""
    files = visible_files(folder_of(repository) / FOLDER, "tag-*")
    files.sort(key=lambda file: file.lstat().st_mtime, reverse=True)
    return [commit for commit, name in map(_read_earlier_note, files) if name == gguf]


def _read_earlier_note(file: Path) -> tuple[str, str]:
    commit, _, name = "".join(_read_lines(file)).partition("/")
    return commit, name


def _path(repository: str, kind: Kind, key: str) -> Path:
    # The key is hashed, since it may have slashes, or be too long for a file name.
    return folder_of(repository) / FOLDER / f"{kind}-{hashlib.sha256(key.encode()).hexdigest()[:16]}"


def _read_lines(file: Path) -> list[str]:
    with suppress(OSError, ValueError):
        return file.read_text("utf-8").splitlines()
    return []

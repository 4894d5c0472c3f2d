"""Describes the things that `dspark ls` lists, each with the exact files that it consists of."""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from dspark import system

DSPARK = "dspark"

Entries = dict[Path, os.stat_result]
"""Files, symbolic links and folders, each with the result of `lstat` at the time when it was listed."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class StoredItem:
    """A model, cache or add-on on this machine."""

    name: str
    kind: Literal["model", "cache", "add-on"]
    path: Path
    entries: Entries
    """Everything that the item needs. Other items may need some of it too."""
    owner: str = DSPARK
    """The program that may delete it."""
    note: str = ""
    is_complete: bool = True
    repository: str | None = None
    other_tags: frozenset[str] = frozenset()
    """The further tags, in lower case, by which the user may name a GGUF."""
    locks: Sequence[tuple[Path, str]] = ()
    """The folders and patterns of the files that a process locks while it uses the item."""


def scan(path: Path) -> Entries:
    """List `path` and everything below it, without following a symbolic link or one of Windows' junctions."""
    entries = {}
    pending_paths = [real_path(path.parent) / path.name]
    while pending_paths:
        current_path = pending_paths.pop()
        with suppress(OSError):  # it has just been deleted, or this user may not read it
            entries[current_path] = current_path.lstat()
            if is_folder(entries[current_path]) and real_path(current_path) == current_path:
                pending_paths.extend(current_path.iterdir())
    return entries


def real_path(path: Path) -> Path:
    return Path(os.path.realpath(path))  # `Path.resolve` fails at a loop of links


def is_folder(entry: os.stat_result) -> bool:
    return stat.S_ISDIR(entry.st_mode)


def merge_entries(items: Sequence[StoredItem]) -> Entries:
    return {path: entry for item in items for path, entry in item.entries.items()}


def size_bytes(entries: Entries) -> int:
    """Return the size of the regular files, without the holes of sparse files."""
    return sum(system.stored_bytes(path, entry) for path, entry in entries.items() if stat.S_ISREG(entry.st_mode))


def format_size(size_bytes: float) -> str:
    """Format a size in decimal units, as the hub does."""
    if size_bytes >= 1e9:
        return f"{size_bytes / 1e9:,.1f} GB"
    return f"{size_bytes / 1e6:.0f} MB" if size_bytes >= 1e6 else f"{size_bytes / 1e3:.0f} kB"

"""Caches results that need every byte of large files, such as digests, so that only the first start reads them whole.

An entry belongs to the *versions* of its files. A version includes the time of the last status change (ctime), which
every write advances and no program can set back. So an overwrite that keeps size and modification time is a miss too.
Windows and FAT report no such time, and there only size and modification time tell two versions apart.

Entries are tiny and costly to compute, so neither an upgrade nor a limit evicts them. A damaged entry is a miss, and a
read-only folder costs only time.
"""

import hashlib
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from dspark.process.files import derived_cache
from dspark.process.files.shared_files import put_bytes

_CLOCK_TICK_S = 0.02
"""An upper bound on the step in which a kernel advances the times of files."""
_COARSE_CLOCK_TICK_S = 2.0
"""An upper bound on the step of file times in a file system that stores whole seconds."""

_EPOCH_KIND = "epoch"
"""The kind of an entry that `forget` writes. Its random value becomes a part of the names of a file's other entries."""

_in_memory: dict[str, str] = {}
"""The entries that this process has computed, in case the folder cannot be written."""


class FileVersion(NamedTuple):
    """What identifies a file's content without reading it. Renaming or linking the file also gives a new version."""

    device: int
    inode: int
    size_bytes: int
    modified_ns: int
    changed_ns: int

    @classmethod
    def of(cls, file: int | Path) -> FileVersion:
        """Return the current version of the file with this descriptor or path. Raises OSError."""
        stat = os.stat(file)
        return cls(stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)


def folder() -> Path:
    return derived_cache.folder() / "files"


def cached(kind: str, files: Sequence[int | Path], compute: Callable[[], str]) -> str:
    """Return the result of `compute`, which may depend only on `kind` and on these files. Raises OSError."""
    versions = list(map(FileVersion.of, files))
    name = _name_entry(kind, versions)
    if epochs := [epoch for version in versions if (epoch := _load(_name_entry(_EPOCH_KIND, [version])))]:
        name = _name_entry(f"{kind} {epochs}", versions)
    if (result := _load(name)) is not None:
        return result

    for version in versions:
        _wait_for_next_tick(version)
    result = compute()
    if versions == list(map(FileVersion.of, files)):
        _store(name, result)
    return result


def forget(files: Sequence[Path]) -> None:
    """Turn all entries of these files into misses, because a writer may still be filling them. Raises OSError."""
    for version in map(FileVersion.of, files):
        _store(_name_entry(_EPOCH_KIND, [version]), os.urandom(8).hex())


def _name_entry(kind: str, versions: Sequence[FileVersion]) -> str:
    return hashlib.sha256(msgspec.json.encode([kind, versions])).hexdigest()


def _load(name: str) -> str | None:
    try:
        return msgspec.json.decode((folder() / name).read_bytes(), type=str)
    except OSError, ValueError:
        return _in_memory.get(name)


def _store(name: str, result: str) -> None:
    _in_memory[name] = result
    with suppress(OSError):
        put_bytes(folder() / name, msgspec.json.encode(result))


def _wait_for_next_tick(version: FileVersion) -> None:
    """Wait until a write would give the file another version. Two writes within one tick of the clock get one time."""
    tick_s = _CLOCK_TICK_S if version.changed_ns % 10**9 else _COARSE_CLOCK_TICK_S
    age_s = time.time() - version.changed_ns / 1e9
    if age_s < tick_s:
        time.sleep(tick_s - max(age_s, 0))  # a file server's clock may be ahead

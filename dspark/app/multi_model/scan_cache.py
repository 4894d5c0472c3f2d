"""Remembers what was read from the disk, for as long as the files and folders behind it are unchanged."""

import os
import time
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import NamedTuple

SETTLED_AFTER_NS = 2_000_000_000
"""A file younger than this could change again without a new timestamp, since FAT's timestamps have steps of 2 s."""


class _Stamp(NamedTuple):
    """The file metadata whose change invalidates a cached value."""

    inode: int
    size_bytes: int
    modified_ns: int
    changed_ns: int


class ScanCache[Value]:
    """A cache whose entries are dropped when any file that they depend on changes. It is thread-safe."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, tuple[Value, dict[str, _Stamp | None]]] = {}

    def get(self, key: Hashable, read: Callable[[], tuple[Value, Iterable[Path]]]) -> Value:
        """Return the remembered value, or else call `read`, which returns it with the paths that it depends on."""
        if entry := self._entries.get(key):
            value, stamps = entry
            if all(_read_stamp(path) == stamp for path, stamp in stamps.items()):
                return value
        started_ns = time.time_ns()
        value, paths = read()
        stamps = {str(path): _read_stamp(str(path)) for path in paths}
        # Do not cache if a file has changed during or just before `read`: the value may lack a change that stamps have.
        unsettled_ns = range(started_ns - SETTLED_AFTER_NS, time.time_ns() + SETTLED_AFTER_NS)
        times_ns = (ns for stamp in stamps.values() if stamp for ns in (stamp.modified_ns, stamp.changed_ns))
        if not any(time_ns in unsettled_ns for time_ns in times_ns):
            self._entries[key] = value, stamps
        return value

    def clear(self) -> None:
        self._entries.clear()


def _read_stamp(path: str) -> _Stamp | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return _Stamp(status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)

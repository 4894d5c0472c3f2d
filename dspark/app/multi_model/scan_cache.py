"""Remembers what was read from the disk, for as long as the files and folders behind it are unchanged."""

import os
import time
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import NamedTuple

SETTLED_AFTER_NS = 2_000_000_000
"""The age from which a file's times can be trusted to show its next change. On FAT they have steps of two seconds."""


class _Stamp(NamedTuple):
    inode: int
    size_bytes: int
    modified_ns: int
    changed_ns: int


class ScanCache[Value]:
    """A value for each key. Several threads may use it."""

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
        # A change during `read` would be in the stamps, although it may be missing from the value.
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

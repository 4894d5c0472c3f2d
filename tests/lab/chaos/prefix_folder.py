"""Watches the folder of the endpoint's disk tier from outside: its size, and the files that come and go."""

import os
from contextlib import suppress
from pathlib import Path

from dspark.bench.metrics_reading import MetricsReading

CAPACITY_BYTES = 8 << 20
"""Room for the texts that the load repeats, and so little more that the others keep being evicted."""


class PrefixFolder:
    """The folder at `path`, which the endpoint creates when it gets these `options`."""

    def __init__(self, path: Path) -> None:
        self.options = {"--prefix-cache-dir": path, "--prefix-cache-dir-gib": CAPACITY_BYTES / 2**30}
        self._path = path
        self._names: set[str] = set()
        self._stored_count = 0
        self._evicted_count = 0

    def measure(self) -> int:
        """Return the bytes of all files, and count those that have come or gone since the last call."""
        listed = set(os.listdir(self._path))
        sizes = {}
        for name in listed:
            with suppress(FileNotFoundError):
                sizes[name] = (self._path / name).stat().st_size
        # A file that was evicted meanwhile must not count beside the one that has replaced it.
        lasting = sizes.keys() & os.listdir(self._path)
        names = {name for name in lasting if name.startswith("rows-")}
        self._stored_count += len(names - self._names)
        self._evicted_count += len(self._names - names)
        self._names = names
        return sum(sizes[name] for name in lasting)

    def exercised(self, before: MetricsReading, after: MetricsReading) -> dict[str, int]:
        """Return the counts of `judge.DISK_TIER`. A file that lived only between two measurements is not counted."""
        name = "prefix_cache_restored_from_disk_total"
        return {
            "stored_files": self._stored_count,
            "evicted_files": self._evicted_count,
            "tokens_from_disk": int(after.total(name) - before.total(name)),
        }

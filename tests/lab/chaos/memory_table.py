"""Collects the memory samples of all processes of a chaos run. A restarted process counts as a new process."""

from dataclasses import dataclass, field

from dspark.soak.memory import MemoryRow, fit_trend


@dataclass
class MemoryTable:
    """The samples (time in seconds, size in KiB) of every process, by its name and pid."""

    samples: dict[tuple[str, int], list[tuple[float, int]]] = field(default_factory=dict)

    def add(self, name: str, pid: int, at_s: float, kib: int) -> None:
        """Add a sample. A size of 0 means that the process is gone, and is ignored."""
        if kib:
            self.samples.setdefault((name, pid), []).append((at_s, kib))

    def rows(self) -> list[MemoryRow]:
        """Return the memory trend of each process."""
        return [fit_trend(name, pid, samples) for (name, pid), samples in sorted(self.samples.items())]

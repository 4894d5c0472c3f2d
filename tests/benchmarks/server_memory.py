"""Measures the memory of the servers that a benchmark compares."""

from collections.abc import Callable
from dataclasses import dataclass, field

from dspark.bench.peer_servers import ChildServer
from dspark.bench.processes import process_tree
from dspark.bench.record import BenchRecord
from dspark.bench.runner import BenchRunner
from tests.support.process_status import peak_rss_kib, rss_kib


def resident_mib(server: ChildServer) -> list[float]:
    """Return the resident memory of the process that listens, and then of each descendant."""
    return [round(rss_kib(pid) / 1024, 1) for pid in process_tree(server.child.pid)]


def peak_mib(server: ChildServer) -> float:
    """Return the sum of the peak resident memory of the server's processes."""
    return round(sum(map(peak_rss_kib, process_tree(server.child.pid))) / 1024, 1)


@dataclass
class MemoryRecord(BenchRecord):
    """A record that also has the `resident_mib` of each server, by its name."""

    memory: dict[str, list[float]] = field(default_factory=dict)


class MemoryRunner(BenchRunner):
    """A runner that records the memory of each server that it stops."""

    record: MemoryRecord

    def __init__(self, log: Callable[[str], None]) -> None:
        super().__init__(log)
        self.record = MemoryRecord()

    def stop(self, server: ChildServer) -> None:
        """Stop a server, and record its memory as the maximum over all its starts."""
        if server in self._servers:
            record = self.record
            record.memory[server.name] = max(resident_mib(server), record.memory.get(server.name, []), key=sum)
        super().stop(server)

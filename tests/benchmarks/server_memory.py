"""Measures the memory of the servers that a benchmark compares, and runs them in turn if they do not fit at once."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.peer_servers import ChildServer
from dspark.bench.processes import process_tree
from dspark.bench.record import BenchRecord
from dspark.bench.runner import BenchArm, BenchRunner, select_arms
from tests.support.process_status import peak_rss_kib, rss_kib


def resident_mib(server: ChildServer) -> list[float]:
    """Return the resident memory of the process that listens, and then of each descendant."""
    return [round(rss_kib(pid) / 1024, 1) for pid in process_tree(server.child.pid)]


def peak_mib(server: ChildServer) -> float:
    """Return the sum of the peak resident memory of the server's processes."""
    return round(sum(map(peak_rss_kib, process_tree(server.child.pid))) / 1024, 1)


@dataclass
class MemoryRecord(BenchRecord):
    """A record that also has the `resident_mib` (`memory`) and the `peak_mib` (`peaks`) of each server, by its name."""

    memory: dict[str, list[float]] = field(default_factory=dict)
    peaks: dict[str, float] = field(default_factory=dict)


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
            record.peaks[server.name] = max(peak_mib(server), record.peaks.get(server.name, 0.0))
        super().stop(server)

    def measure_one_at_a_time(
        self, plan: Mapping[BenchCase, Sequence[BenchArm]], prompts: BenchPrompts, repetitions: int, starts: int
    ) -> None:
        """Measure every case of `plan` with only one server running at a time.

        Each server is started `starts` times, in an order that rotates, and does an equal share of the repetitions each
        time.
        """
        for case, arms in plan.items():
            self.record.repetitions[case.name] = {arm.name: [] for arm in select_arms(case, arms, prompts)}
        all_servers = dict.fromkeys(arm.server for arms in plan.values() for arm in arms)
        servers = [server for server in all_servers if isinstance(server, ChildServer)]
        for start in range(starts):
            first_server_index = start % len(servers)
            repetition_numbers = range(start * repetitions // starts, (start + 1) * repetitions // starts)
            for server in (*servers[first_server_index:], *servers[:first_server_index]):
                self.start(server)
                for case, arms in plan.items():
                    if server_arms := [arm for arm in arms if arm.server is server]:
                        self._measure_interleaved(case, server_arms, prompts, repetition_numbers)
                self.stop(server)
        for case in plan:
            self._compare_greedy_texts(case, repetitions)

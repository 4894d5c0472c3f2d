"""Simulates a drafter on another machine, for `dspark bench spec --link-ms`.

`dspark spark` runs the target and the HTTP server, and `dspark worker` runs the drafter. Each is pinned to its own
cores, and a TCP relay between them adds a network's delay.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from dspark.app.serving.local_worker import READY_PREFIX, ReservedPort
from dspark.bench.peer_servers import ChildServer, ComparedCapacity, DsparkServer, dspark_child
from dspark.bench.processes import bound_to
from dspark.bench.relay import DelayedLink
from dspark.bench.streamed_completions import read_metrics
from dspark.errors import UserError
from dspark.process.hardware import topology

CORES_PER_WORKER_CORE = 4
"""The worker gets one in this many cores, and at least one, since its model is much smaller than the target."""


@dataclass(frozen=True, slots=True)
class RoleCpus:
    """The CPUs of the target's process and of the drafter's process."""

    target: tuple[int, ...]
    worker: tuple[int, ...]


def split_cores(cores: Sequence[tuple[int, ...]] | None = None, share: int = CORES_PER_WORKER_CORE) -> RoleCpus:
    """Divide this process's cores. Hyperthreads stay together, unless there is only one core. Raises UserError."""
    cores = [core.cpus for core in topology.fastest(topology.cores())] if cores is None else cores
    if len(cores) == 1:
        cores = [(cpu,) for cpu in cores[0]]
    if len(cores) < 2:
        raise UserError("--link-ms needs a core for each role, and this process may run on one alone")
    target_core_count = len(cores) - max(1, len(cores) // share)
    return RoleCpus(
        target=tuple(cpu for core in cores[:target_core_count] for cpu in core),
        worker=tuple(cpu for core in cores[target_core_count:] for cpu in core),
    )


class PinnedServer(DsparkServer):
    """A server that is pinned to the target's share of the cores. Its local drafter runs on those cores too."""

    def __init__(
        self,
        name: str,
        target: str,
        speculative: str,
        capacity: ComparedCapacity,
        arguments: Sequence[str],
        cores: RoleCpus,
    ) -> None:
        super().__init__(name, target, speculative, capacity, [*arguments, "--threads", str(len(cores.target))])
        self._cores = cores

    def start(self) -> None:
        with bound_to(self._cores.target):
            super().start()


class RemotePair(PinnedServer):
    """The target's and the drafter's processes as one server. Each takes a thread for every core of its share."""

    ROLE = "spark"

    def __init__(
        self,
        name: str,
        target: str,
        speculative: str,
        capacity: ComparedCapacity,
        arguments: Sequence[str],
        worker_arguments: Sequence[str],
        cores: RoleCpus,
    ) -> None:
        super().__init__(name, target, speculative, capacity, arguments, cores)
        self._stack = ExitStack()
        self._metrics_port = ReservedPort()
        self._stack.callback(self._metrics_port.close)
        words = ["worker", "--listen", "plain+tcp://127.0.0.1:0", "--http-port", str(self._metrics_port.number)]
        words += ["--threads", str(len(cores.worker)), *capacity.arguments(target), *worker_arguments]
        name = f"the worker of {name}"
        self._worker = ChildServer(name, dspark_child(name, words, READY_PREFIX))

    def start(self) -> None:
        self._stack.callback(self._worker.stop)
        with bound_to(self._cores.worker):
            self._worker.start()
        # The relay runs on the target's cores, which are idle while it has work. The worker's cores may be busy
        # drafting the next step in advance.
        with bound_to(self._cores.target):
            self._link = self._stack.enter_context(DelayedLink(self._worker.url))
        self.child.command += ["--worker", self._link.endpoint]
        super().start()

    def delay(self, round_trip_ms: float) -> None:
        """Add this much to a round trip from now on."""
        self._link.delay(round_trip_ms)

    def counters(self) -> dict[str, float]:
        return super().counters() | read_metrics(f"http://127.0.0.1:{self._metrics_port.number}").series

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + self._worker.cpu_seconds()

    def stop(self) -> None:
        with self._stack:
            super().stop()

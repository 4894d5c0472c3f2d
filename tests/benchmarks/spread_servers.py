"""Servers of which another process may hold some layers, for the benchmarks of layer offload and of paired machines."""

from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

from dspark.bench.peer_servers import ChildServer, DsparkServer
from dspark.bench.processes import RestartableProcess


class RemoteLayerHolder(Protocol):
    """Another process that holds some of a server's layers, such as an RPC server. `near` is the server's process."""

    def started(self, near: RestartableProcess) -> AbstractContextManager[None]: ...
    def counters(self) -> dict[str, float]: ...
    def cpu_seconds(self) -> float: ...
    def stop(self) -> None: ...


class SpreadServer(ChildServer):
    """A server that is started, measured and stopped together with `far`, if it has that."""

    far: RemoteLayerHolder | None = None

    def _spawn(self) -> None:
        with self.far.started(self.child) if self.far else nullcontext():
            super()._spawn()

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + (self.far.cpu_seconds() if self.far else 0)

    def counters(self) -> dict[str, float]:
        return super().counters() | (self.far.counters() if self.far else {})

    def stop(self) -> None:
        super().stop()
        if self.far:
            self.far.stop()


class SpreadDsparkServer(SpreadServer, DsparkServer):
    """`dspark serve` as a `SpreadServer`."""

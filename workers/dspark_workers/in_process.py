"""Draft workers that run inside the verifier's process, in place of a child process or another machine.

That suits a drafter that shares the target's memory. It also saves a one-shot run the start of a process. Such a worker
exchanges the same frames as any other, so the verifier checks its drafts in the same way. It has no thread, and runs a
step when the verifier polls for a reply. So it can use the target's device and threads without competing for them.
"""

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from dspark.drafters.kind import ColocatedTarget, DrafterSpec
from dspark.models.segments import Target
from dspark.targets.outline import TargetOutline
from dspark_proto import Buffer
from dspark_proto.placement import Place
from dspark_proto.transports import Security
from dspark_proto.transports.inproc import IN_PROCESS, InprocServer

if TYPE_CHECKING:  # `dspark run` creates an `IndependentWorker` before its first token, which must not wait for these
    from dspark_workers.server import WorkerSettings
    from dspark_workers.worker import Worker

LocateRequest = Callable[[int], tuple[int, int] | None]
"""A function from a request's id to its slot in the target's KV cache and its number of committed tokens."""


class InProcessWorker:
    """The base of both workers below. It implements the verifier's `LocalDrafter`, and lives as long as the target."""

    endpoints = (IN_PROCESS,)
    is_ready = True

    def __init__(self) -> None:
        self._server = InprocServer()
        self._step: Callable[[], None] = lambda: None

    def load(self, target: Target, cache: Any, locate_request: LocateRequest) -> None:
        """Load whatever needs the loaded `target`. Raises UserError if that fails."""

    def security_of(self, endpoint: str) -> Security:
        """Return settings without authentication or encryption, because the link never leaves this process."""
        return Security()

    def start(self) -> None:
        """Do nothing, because the worker needs no start."""

    def stop(self) -> int | None:
        """Return the number of bytes that stopping has freed, which is None for this worker."""
        return None

    def connect(self) -> _Client:
        return _Client(self._server, lambda: self._step())

    def _serve_with(self, worker: Worker) -> None:
        """Let every poll from now on run one step of `worker`."""
        from dspark_workers.server import run_step

        self._step = partial(run_step, worker, self._server, timeout_ms=0)


class IndependentWorker(InProcessWorker):
    """A worker as `dspark worker` builds it, with weights of its own. It answers nothing before `build`."""

    def build(self, settings: WorkerSettings) -> None:
        """Load the drafter, or raise UserError."""
        from dspark_workers import server

        self._serve_with(server.build(settings, partial(weakref.finalize, self)))


class ColocatedWorker(InProcessWorker):
    """A worker whose drafter shares the target's weights or KV cache."""

    def __init__(self, settings: WorkerSettings, target: TargetOutline, spec: DrafterSpec) -> None:
        super().__init__()
        self._settings = settings
        self._target = target
        self._spec = spec

    def load(self, target: Target, cache: Any, locate_request: LocateRequest) -> None:
        from dspark_workers import server

        def locate(state_slot: int) -> tuple[int, int] | None:
            """Apply `locate_request` to the request that holds the drafter's slot `state_slot`."""
            leases = (lease for peer in peers.values() for lease in peer.leases.values())
            return next((locate_request(lease.session) for lease in leases if lease.state_slot == state_slot), None)

        colocated_target = ColocatedTarget(target, cache, locate)
        register_cleanup = partial(weakref.finalize, self)
        worker = server.build_beside(self._settings, self._target, self._spec, colocated_target, register_cleanup)
        # The drafter keeps `locate`. If `locate` held the worker, that cycle would delay freeing the target's memory.
        peers = worker.peers
        self._serve_with(worker)


class _Client:
    """A `ClientTransport` that runs one step of the worker whenever it is polled."""

    place: Place | None = None

    def __init__(self, transport: InprocServer, run_step: Callable[[], None]) -> None:
        self._client = transport.connect()
        self._run_step = run_step

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        return self._client.send(frames)

    def poll(self, timeout_ms: int) -> list[memoryview]:
        self._run_step()
        return self._client.poll(0)

    def close(self) -> None:
        self._client.close()

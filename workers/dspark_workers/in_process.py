"""A worker in its verifier's process, for a drafter that shares the target's weights or cache.

It speaks the same frames as any other, so rows, draws and audit are the same. But it has no thread: it takes its turn
when the verifier looks for a reply. So it never computes while the target does, on whose device and threads it runs.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dspark.drafters.kind import Beside, DrafterSpec
from dspark.models.segments import Target
from dspark.targets.outline import TargetOutline
from dspark_proto import Buffer
from dspark_proto.placement import Place
from dspark_proto.transports.inproc import IN_PROCESS, InprocServer
from dspark_workers import server
from dspark_workers.worker import Worker

PlaceOf = Callable[[int], tuple[int, int] | None]
"""`Beside.place`, by the session of a request."""


class InProcessWorker:
    """The verifier's `OwnDrafter`. It lives as long as the target whose memory it shares, so `stop` frees nothing."""

    endpoints = (IN_PROCESS,)
    is_ready = True

    def __init__(self, settings: server.WorkerSettings, target: TargetOutline, spec: DrafterSpec) -> None:
        self._settings = settings
        self._target = target
        self._spec = spec
        self._server = InprocServer()
        self._worker: Worker | None = None

    def load(self, target: Target, cache: Any, place_of: PlaceOf) -> None:
        """Raises UserError."""

        def place(state_slot: int) -> tuple[int, int] | None:
            leases = (lease for peer in peers.values() for lease in peer.leases.values())
            return next((place_of(one.session) for one in leases if one.state_slot == state_slot), None)

        beside = Beside(target, cache, place)
        self._worker = server.build_beside(
            self._settings, self._target, self._spec, beside, partial(weakref.finalize, self)
        )
        peers = self._worker.peers

    def start(self) -> None:
        """`load` does that."""

    def stop(self) -> int | None:
        return None

    def connect(self) -> _Client:
        return _Client(self._server, self._turn)

    def _turn(self) -> None:
        if (worker := self._worker) is not None:
            server.turn(worker, self._server, 0)


class _Client:
    """A `ClientTransport`."""

    place: Place | None = None

    def __init__(self, own: InprocServer, turn: Callable[[], None]) -> None:
        self._client = own.connect()
        self._turn = turn

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        return self._client.send(frames)

    def poll(self, timeout_ms: int) -> list[memoryview]:
        self._turn()
        return self._client.poll(0)

    def close(self) -> None:
        self._client.close()

"""The counters and the health record of a link, which is the verifier's connection to one draft worker."""

from collections import Counter
from typing import NamedTuple

from msgspec import Struct, field

from dspark_spark.drafting.leases import WorkerState, WorkerStatus, WorkerTotals


class HandshakeFacts(NamedTuple):
    """What the handshake told about a worker. All fields are None while the link is down."""

    wire_version: str | None = None
    slots: int | None = None
    epoch: str | None = None  # the random id of the worker's process


class LinkCounts(Struct):
    """The counters behind the drafting metrics. The links of a pool share one instance.

    Whoever reads `discards`, `failovers`, `proxy_restarts` or `respeculations` clears them.
    """

    discards: Counter[str] = field(default_factory=Counter)  # proposals that were late, lost or invalid, by cause
    failovers: Counter[str] = field(default_factory=Counter)  # moves of a request to another worker, by cause
    proxy_restarts: Counter[str] = field(default_factory=Counter)  # lost helper processes of the RDMA transport
    respeculations: list[float] = []  # seconds from losing a worker to the next drafts
    reconnects: int = 0
    generation_bumps: int = 0  # how often a request's state on a worker was discarded
    sent_bytes: int = 0
    by_worker: dict[tuple[str, str], WorkerTotals] = {}
    """The totals by a worker's address and the label of its drafter."""


class LinkHealth(Struct):
    """The load and recent failures of one worker, by which a pool compares its workers."""

    totals: WorkerTotals
    handshake: HandshakeFacts = field(default_factory=HandshakeFacts)
    others_load: float = 0.0  # the share of its slots that other verifiers held at its last heartbeat reply (PONG)
    failures: int = 0  # transport crashes and unexpected exceptions since the worker last answered a round
    late_rounds: int = 0  # missed deadlines since this worker process last answered a round
    pong_nonce: int = 0  # identifies the last PONG
    round_trip_ms: float | None = None

    def status(self, state: WorkerState, leases: int, last_error: str | None) -> WorkerStatus:
        """Return the worker's status without its totals, which `WorkerTotals.fill_in` adds when they are read."""
        return WorkerStatus(
            self.totals.address,
            state,
            leases,
            last_error,
            *self.handshake,
            place=self.totals.place,
            round_trip_ms=self.round_trip_ms if self.handshake.wire_version else None,
            drafter=self.totals.drafter,
        )

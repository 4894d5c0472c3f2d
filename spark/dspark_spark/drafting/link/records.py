"""What the parts of a link write down for others to read: counts for the metrics, and the health of its worker."""

from collections import Counter
from dataclasses import dataclass, field

from dspark_spark.drafting.leases import WorkerState, WorkerStatus, WorkerTotals

FarEnd = tuple[str | None, int | None, str | None]
"""`wire_version`, `slots` and `epoch` of a `WorkerStatus`."""


@dataclass(slots=True)
class LinkCounts:
    """Totals that `DraftSource` describes. The links of a pool share one, which outlives those that leave."""

    discards: Counter[str] = field(default_factory=Counter)
    failovers: Counter[str] = field(default_factory=Counter)
    proxy_restarts: Counter[str] = field(default_factory=Counter)
    respeculations: list[float] = field(default_factory=list)
    reconnects: int = 0
    generation_bumps: int = 0
    sent_bytes: int = 0
    by_worker: dict[tuple[str, str], WorkerTotals] = field(default_factory=dict)
    """The totals by a worker's address and the label of its drafter."""


@dataclass(slots=True)
class LinkHealth:
    """How one worker does; a pool compares its workers by it."""

    totals: WorkerTotals
    far_end: FarEnd = (None, None, None)
    others_load: float = 0.0  # share of the worker that other verifiers held at its last PONG, 0 to 1
    failures: int = 0  # lost proxies and unexpected exceptions, since the worker answered a round
    late_rounds: int = 0  # in a row, over all leases, since this worker process answered one
    pong_nonce: int = 0  # of the last one
    round_trip_ms: float | None = None

    def status(self, state: WorkerState, leases: int, last_error: str | None) -> WorkerStatus:
        """Return the worker's status without its totals, which `WorkerTotals.fill_in` adds when they are read."""
        totals = self.totals
        return WorkerStatus(
            totals.address,
            state,
            leases,
            last_error,
            *self.far_end,
            place=totals.place,
            round_trip_ms=self.round_trip_ms if self.far_end[0] else None,
            drafter=totals.drafter,
        )

"""What the engine and its draft link hold of drafting: a request's lease, what it asks for in a round, and the round.

Values only; `draft_link` and `draft_pool` decide when their state changes.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol

from dspark.models.segments import Taps
from dspark_proto import EMPTY_DIGEST, Lane, ProposalReady
from dspark_proto.native import maker

LOSS_PAUSE_S = 0.2
LOSS_PAUSE_MAX_S = 2.0
LONG_CONTEXT, PAUSE_ROWS, MOST_PAUSES = 512, 128, 16
"""From this length on, a lost slot gets a pause for every so many rows that its worker has to take in again."""
NS = 1_000_000_000

WorkerState = Literal["connecting", "up", "late", "draining", "quarantined", "away", "ended", "refused"]
"""late: it is up, but its rounds keep timing out, so that it rests and gets no new leases. away: a paired machine
without a link. ended: the server has ended its own worker, because another machine drafts. refused: it
answers, but does not take this verifier."""

WorkerPlace = Literal["own", "remote"]


@dataclass(slots=True)
class WorkerTotals:
    """A worker's tokens since start, which the engine counts. They outlast its links."""

    address: str
    place: WorkerPlace = "remote"
    drafted: int = 0
    accepted: int = 0


class TapRows(Protocol):
    """Taps by position: an array, or blocks of the tap store."""

    def __getitem__(self, positions: slice, /) -> Taps: ...


@dataclass(slots=True)
class DraftLease:
    """One request's share of a worker.

    slot: the engine's slot, by which rounds and replies name the request; `wire` is the slot of the worker's connection
    that the link has given it, None without one. seed: signed 64-bit. support: entries per row, 0 for dense rows.
    taps: bf16 [positions, taps * d] of the committed positions from `start` to `known`, kept for re-seeding;
    `start_digest` and `digest` cover the tokens before these two, and start from `scope`. opening: the taps of the
    first `opening_rows`, which the drafter reads however late `start` is. may_resume: a worker may be spared the taps
    whose rows it has kept. restart: the worker must begin anew at `start`. tokens: the request's own list of committed
    tokens, at least as long. answer_scope: within which a worker may learn from the answer; None forbids that.

    The rest belongs to the link: `resumed`, the positions that it has spared the worker; `drafted_at`, the last anchor
    that got drafts; `open` while the worker holds the slot; `lost` when its generation died and a reset is due at
    `retry_ns`; no STEP before `ready_ns`; `losses` in a row; `replied` when the outcome of the last round may be
    committed with the next STEP; `misfit` when the agreed version has no place for the lease; `asked_round`, the last
    round that any worker was asked to draft; `asked_ns`, when the oldest round without an answer was asked for;
    `lost_ns`, since when a lost worker has cost the request its proposals; `worker`, who was asked last, and `steps`,
    how often since it has opened the lease.
    """

    slot: int
    session: int
    seed: int
    lane: Lane
    support: int
    temperature: float
    taps: TapRows
    tokens: Sequence[int]
    known: int = 0
    digest: bytes = EMPTY_DIGEST
    start: int = 0
    start_digest: bytes = EMPTY_DIGEST
    scope: bytes = EMPTY_DIGEST
    opening: TapRows | None = None
    opening_rows: int = 0
    may_resume: bool = False
    restart: bool = False
    resumed: int = 0
    drafted_at: int = 0
    open: bool = False
    lost: bool = False
    losses: int = 0
    retry_ns: int = 0
    ready_ns: int = 0
    replied: bool = False
    misfit: bool = False
    wire: int | None = None
    asked_round: int = -1
    asked_ns: int | None = None
    lost_ns: int | None = None
    answer_scope: int | None = None
    worker: WorkerTotals | None = None
    steps: int = 0

    def open_slot(self) -> int:
        """`wire` of a lease that is open."""
        assert self.wire is not None
        return self.wire

    def raw_taps(self, first: int, end: int | None = None) -> memoryview | bytes:
        """The bytes of the taps from position `first` to `end`, by default to the last known one."""
        taps = self.opening if first < self.start and self.opening is not None else self.taps
        rows = taps[first : self.known if end is None else end]
        return rows.data.cast("B") if rows.size else b""

    def raw_tokens(self, first: int, end: int | None = None) -> memoryview:
        """The same of the token ids, as int32."""
        return memoryview(array("i", self.tokens[first : self.known if end is None else end])).cast("B")

    def worker_lost(self, now: int) -> None:
        """Its worker is gone: from here, or from the round that was not answered, until the next proposal."""
        if self.lost_ns is None:
            self.lost_ns = now if self.asked_ns is None else self.asked_ns

    @property
    def is_too_long(self) -> bool:
        """Whether it gets no drafts, probably for its length: the worker's context is shorter, or takes it too long."""
        return self.losses > 0 and self.known - self.start >= LONG_CONTEXT

    def intake_ns(self) -> int:
        """How long a worker that the lease has come to by choice is left alone with its text."""
        return int(NS * LOSS_PAUSE_S * min((self.known - self.start) / PAUSE_ROWS, MOST_PAUSES))

    def pause_ns(self) -> int:
        """How long to leave the slot alone: nothing after one loss, then doubling."""
        pauses = min((self.known - self.start) / PAUSE_ROWS, MOST_PAUSES) if self.is_too_long else 1
        return int(NS * pauses * min(LOSS_PAUSE_MAX_S, LOSS_PAUSE_S * (2 ** min(16, max(0, self.losses - 1)) - 1)))


@dataclass(frozen=True, slots=True)
class DraftRequest:
    """What one STEP asks: draft `depth` tokens after `anchor_token`, which sits at `anchor_position`.

    accepted_count: drafts of the previous round that were committed, None when that round had no proposal.
    """

    lease: DraftLease
    round: int
    anchor_token: int
    anchor_position: int
    depth: int
    accepted_count: int | None
    commit_token: int


make_request = maker(DraftRequest)


@dataclass(slots=True, eq=False)
class DraftRound:
    """What one `step` asked for: slots still awaited, proposals by slot, and the monotonic time of its deadline."""

    until_ns: int
    waiting: set[int]
    ready: dict[int, ProposalReady] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """One worker as operators see it: how many requests it drafts for, and what went wrong last.

    While it is up: the wire version and the slots that were agreed, and the epoch that names its process.

    address: of a joined machine, its name. place: "own" if the server runs it. is_used: whether it is chosen to draft
    now; one that is not raises no alarm. note: why it is not, or how far a joined machine is with its drafter.
    drafted, accepted: its tokens since start. gain: the speed with it over that with the own drafter, once both are
    measured. freed_bytes: the memory of the own drafter that was ended for it.
    """

    address: str
    state: WorkerState
    leases: int
    last_error: str | None
    wire_version: str | None = None
    slots: int | None = None
    epoch: str | None = None
    place: WorkerPlace = "remote"
    is_used: bool = True
    note: str | None = None
    round_trip_ms: float | None = None
    drafted: int = 0
    accepted: int = 0
    gain: float | None = None
    freed_bytes: int | None = None

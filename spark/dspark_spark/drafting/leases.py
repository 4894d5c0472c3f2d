"""The data that the engine shares with its connections (*links*) to draft workers, `draft_link` and `draft_pool`.

- A lease holds its request's tokens and taps.
- A *round* asks for draft tokens after the anchor. Its message is called STEP.

A round is *lost* if it is late or fails. The worker's slot must then be reset, and get the whole context again.
After the first loss, that happens at once. After further losses, the link backs off before it resets the slot, and
again before it asks for drafts.
"""

from array import array
from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass
from typing import Literal, Protocol

from msgspec import Struct

from dspark.models.segments import Taps
from dspark_proto import EMPTY_DIGEST, Lane, ProposalReady
from dspark_spark.drafting.decode_time import NO_DECODE_TIME, DecodeTime

LOSS_PAUSE_S = 0.2
"""The backoff after a lease's second lost round in a row. It about doubles with each further loss."""
LOSS_PAUSE_MAX_S = 2.0
LONG_CONTEXT = 512
"""The context length from which a lost slot backs off longer, since its worker has to prefill it again."""
TOKENS_PER_PAUSE = 128
"""The context tokens that a worker is assumed to prefill in `LOSS_PAUSE_S`."""
MAX_PAUSES = 16
"""The largest factor by which a long context multiplies a backoff."""
NS_PER_S = 1_000_000_000  # nanoseconds per second

WorkerState = Literal["connecting", "up", "late", "draining", "quarantined", "away", "ended", "refused"]
"""The state of a worker, as operators see it.

A `late` worker is up, but its rounds keep timing out, so it gets no new leases for a while. `away` is a paired machine
without a link. `ended` is a local worker that was stopped because another machine drafts. A `refused` worker answers,
but does not accept this verifier.
"""

WorkerPlace = Literal["own", "remote"]


@dataclass(slots=True, eq=False)
class WorkerTotals:
    """The draft token counts of one worker and drafter checkpoint. They survive reconnects."""

    address: str
    place: WorkerPlace = "remote"
    drafter: str = ""  # the checkpoint's label in metrics
    drafted: int = 0
    verified: int = 0
    accepted: int = 0
    decode_time: DecodeTime = NO_DECODE_TIME
    """Its requests' shares of the time of the steps in which they asked it for drafts."""

    def fill_in(self, status: WorkerStatus) -> WorkerStatus:
        """Return `status` with the present totals."""
        return replace(
            status,
            drafted=self.drafted,
            verified=self.verified,
            accepted=self.accepted,
            decode_s=self.decode_time.spent_s,
            decode_without_drafts_s=self.decode_time.without_drafts_s,
            rounds=self.decode_time.rounds,
        )


class TapRows(Protocol):
    """Taps by position: an array, or blocks of the tap store."""

    def __getitem__(self, positions: slice, /) -> Taps: ...


@dataclass(slots=True)
class DraftLease:
    """One request's claim on a worker, with the context that any worker needs to draft for it.

    The engine maintains the fields up to `needs_restart`, and `answer_scope`. The link maintains the others.
    """

    slot: int
    """The engine's slot, by which rounds and replies name the request."""
    session: int
    """The request's id in the protocol."""
    seed: int
    """A signed 64-bit integer."""
    lane: Lane
    """The acceptance mode: greedy, ratio (rejection sampling) or match (comparison with the target's sample)."""
    support: int
    """The number of entries per draft distribution, or 0 for dense ones."""
    temperature: float
    taps: TapRows
    """The taps of the committed positions from `start` to `context_end`, in bf16 and with a row per position.

    They are kept after sending, so that a reset slot or another worker can get them again.
    """
    tokens: Sequence[int]
    """The request's list of committed tokens, which has at least `context_end` of them."""
    context_end: int = 0
    """The end of the context: the first position whose taps the target has not delivered yet."""
    digest: bytes = EMPTY_DIGEST
    """The hash of the tokens before `context_end`, seeded with `scope`. The worker checks its context against it."""
    start: int = 0
    """The start of the context: the first position whose taps are still stored."""
    start_digest: bytes = EMPTY_DIGEST
    """The hash of the tokens before `start`, seeded with `scope`."""
    scope: bytes = EMPTY_DIGEST
    """The seed of those hashes, like vLLM's `cache_salt`. A worker shares cached prefixes only within a scope."""
    text_start: int = 0
    """The first position that a drafter without taps reads. Earlier tokens are neither sent nor hashed."""
    opening: TapRows | None = None
    """The taps of the first `opening_rows` positions: attention sinks, which the drafter reads even before `start`."""
    opening_rows: int = 0
    may_resume: bool = False
    """Whether taps may be omitted for positions that the worker still has in its KV cache."""
    needs_restart: bool = False
    """Whether the worker must restart the context at `start`."""
    worker_cached_tokens: int = 0
    """The number of leading positions whose taps were omitted because of `may_resume`."""
    last_drafted_anchor: int = 0
    """The position of the last anchor that got drafts."""
    open: bool = False
    """Whether the worker holds the slot."""
    is_length_limited: bool = False
    """Whether the worker may fail when its context is full. Only with BARE_TOKENS must it take any length."""
    lost: bool = False
    """Whether the worker's copy of the context is invalid after a lost round. A reset is then due at `retry_ns`."""
    losses: int = 0
    """The number of consecutive losses."""
    retry_ns: int = 0
    ready_ns: int = 0
    """The earliest time for the next STEP."""
    replied: bool = False
    """Whether the worker answered the last round, so that the next STEP may report how many drafts were accepted."""
    is_unsupported: bool = False
    """Whether the worker's protocol version cannot serve this lease's sampling settings."""
    wire_slot: int | None = None
    """The slot number on the worker's connection, if the link has assigned one."""
    asked_round: int = -1
    """The last round that any worker was asked to draft."""
    asked_ns: int | None = None
    """The time at which the oldest unanswered round was requested."""
    lost_ns: int | None = None
    """The time at which the request lost its worker, or None once it gets proposals again."""
    answer_scope: int | None = None
    """The group of requests that may get drafts from this answer (`--remember-answers`), or None for no request."""
    worker: WorkerTotals | None = None
    """The worker that was asked last."""
    steps: int = 0
    """The number of STEPs since that worker opened the lease."""

    def require_wire_slot(self) -> int:
        """Return the slot number on the connection. The lease must be open."""
        assert self.wire_slot is not None
        return self.wire_slot

    def raw_taps(self, first: int, end: int | None = None) -> memoryview | bytes:
        """Return the bytes of the taps from position `first` to `end`, by default to the last known one."""
        taps = self.opening if first < self.start and self.opening is not None else self.taps
        rows = taps[first : self.context_end if end is None else end]
        return rows.data.cast("B") if rows.size else b""

    def raw_tokens(self, first: int, end: int | None = None) -> memoryview:
        """Return the int32 bytes of the token ids from position `first` to `end`."""
        return memoryview(array("i", self.tokens[first : self.context_end if end is None else end])).cast("B")

    def worker_lost(self, now: int) -> None:
        """Start the failover clock. It runs from now, or from the unanswered round, until the next proposal."""
        if self.lost_ns is None:
            self.lost_ns = now if self.asked_ns is None else self.asked_ns

    @property
    def is_too_long(self) -> bool:
        """Whether the lease loses rounds with a long context, which the worker may not fit or prefill in time."""
        return self.losses > 0 and self.context_end - self.start >= LONG_CONTEXT

    def prefill_grace_ns(self) -> int:
        """Return the time that a newly chosen worker gets to prefill the context before its first STEP."""
        return int(NS_PER_S * LOSS_PAUSE_S * min((self.context_end - self.start) / TOKENS_PER_PAUSE, MAX_PAUSES))

    def pause_ns(self) -> int:
        """Return the backoff before the slot is used again: 0 after one loss, and then growing exponentially."""
        length_factor = min((self.context_end - self.start) / TOKENS_PER_PAUSE, MAX_PAUSES) if self.is_too_long else 1
        doublings = min(16, max(0, self.losses - 1))
        return int(NS_PER_S * length_factor * min(LOSS_PAUSE_MAX_S, LOSS_PAUSE_S * (2**doublings - 1)))


class DraftRequest(Struct, frozen=True):
    """What one STEP asks: draft `depth` tokens after `anchor_token`, which sits at `anchor_position`.

    `accepted_count` counts the previous round's committed drafts, and is None if that round had no proposal.
    `commit_token` is the correction or bonus token that followed those drafts.
    """

    lease: DraftLease
    round: int
    anchor_token: int
    anchor_position: int
    depth: int
    accepted_count: int | None
    commit_token: int


class DraftRound(Struct, eq=False):
    """A round in flight: its deadline on the monotonic clock, the slots still awaited, and the proposals by slot."""

    until_ns: int
    waiting: set[int]
    ready: dict[int, ProposalReady] = {}


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """One worker as operators see it: how many requests it drafts for, and what went wrong last.

    The `address` of a paired machine is its name. While a worker is up, `wire_version` and `slots` are what was
    negotiated, and `epoch` identifies its process. `place` is "own" for a local worker. `is_used` says whether it is
    chosen to draft now; an unused one raises no alarm. `note` says why it is unused, or how far a paired machine is
    with loading its drafter.

    `drafted`, `verified` and `accepted` count the tokens of its present `drafter`, and the last three fields are that
    drafter's `DecodeTime`. `gain` is its speedup over the local drafter, once that is known precisely. `freed_bytes`
    is the memory of the local drafter that was stopped in its favour.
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
    verified: int = 0
    accepted: int = 0
    gain: float | None = None
    freed_bytes: int | None = None
    drafter: str = ""
    decode_s: float = 0.0
    decode_without_drafts_s: float = 0.0
    rounds: int = 0

"""The engine's interface to draft workers, which `DraftLink` implements for one worker and `DraftPool` for several.

In a round, a STEP message asks for the next draft tokens of several leases, and each gets a *proposal* in reply. Before
that, the worker needs the request's *context*: its tokens, or the target's hidden states for them.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

from dspark.sampling.philox import Keys
from dspark_proto import ProposalReady
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.leases import DraftLease, DraftRequest, DraftRound, WorkerStatus
from dspark_spark.drafting.link.records import LinkCounts
from dspark_spark.drafting.link.round_trip import RoundTripProbe


class DraftSource(Protocol):
    """The engine's source of drafts. Only `collect` may block, and no call raises for a worker's fault.

    The engine thread owns it.
    """

    counts: LinkCounts

    @property
    def up(self) -> bool:
        """Whether any worker has accepted the handshake."""

    @property
    def last_error(self) -> str | None:
        """The current problem as a message for the user, or None."""

    @property
    def workers(self) -> tuple[WorkerStatus, ...]:
        """The status of all workers. Any thread may read it."""

    @property
    def choice(self) -> DrafterChoice | None:
        """The choice between the local drafter and remote ones, if the server makes one."""

    @property
    def round_trip_probes(self) -> Sequence[RoundTripProbe]:
        """The round-trip probes of the links."""

    @property
    def drops(self) -> Mapping[str, int]:
        """The counts of incoming frames that were dropped, by cause."""

    def pump(self) -> None:
        """Process incoming frames and timers, and reconnect when due. Never blocks."""

    def close(self) -> None:
        """Release every lease, and close the sockets."""

    def wait_up(self, timeout_s: float) -> bool:
        """Wait, from another thread than the engine's, until a worker has accepted."""

    def lease(self, lease: DraftLease) -> None:
        """Register a request's lease. It is opened on a worker as soon as one has room."""

    def release(self, lease: DraftLease) -> None:
        """Free the lease of a request that has ended."""

    def feed(self, lease: DraftLease) -> None:
        """Send the lease's context ahead of its first STEP, as far as flow control allows."""

    def pace(self, rows: int | None) -> None:
        """Limit the context tokens sent to each worker until the next call. None, the default, means no limit."""

    def depth_limit(self, lease: DraftLease) -> int:
        """Return the most draft tokens that the lease's worker makes per round, or 0 while it has no worker."""

    def refusal(self, lease: DraftLease, asked: Sequence[DraftLease]) -> str:
        """Return why this lease cannot join the `asked` leases in a STEP, or "" if it can."""

    def step(self, requests: Sequence[DraftRequest]) -> DraftRound:
        """Send a STEP for these requests, without waiting. `refusal` must have returned "" for each."""

    def collect(self, round_: DraftRound) -> dict[int, ProposalReady]:
        """Return the proposals by slot, once all have arrived or the round's deadline has passed."""

    def proposal_keys(self, request: DraftRequest) -> Keys:
        """Return the RNG keys with which the worker draws the drafts of the request's last STEP."""

    def invalid(self, lease: DraftLease, reason: str, cause: str = "invalid_row") -> None:
        """Quarantine the lease's worker process, which has sent wrong content with correct checksums."""

    def distrusts(self, lease: DraftLease) -> bool:
        """Whether the worker process that the lease's last STEP went to has been quarantined since."""

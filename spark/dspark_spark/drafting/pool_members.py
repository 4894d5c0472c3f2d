"""The records of a pool of draft workers: its members, their health and backoff, and the assignment of requests.

`draft_pool` uses them to decide which request goes to which worker. A *link* is the connection to a worker, which HELLO
opens. A *round* asks for a lease's draft tokens with a STEP message, and is *late* if it misses its deadline. The
pool's *choice* picks local or remote drafters.
"""

import time
from collections.abc import Callable

from msgspec import Struct

from dspark.process.access.refusals import ModelNames
from dspark_proto import HelloParameters
from dspark_proto.transports.base import ClientTransport
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.leases import NS_PER_S, DraftLease, WorkerPlace, WorkerState, WorkerStatus
from dspark_spark.drafting.link.records import LinkCounts

LATE_ROUNDS = 2
"""The number of consecutive late rounds after which the pool backs off from a worker."""
BACKOFF_S = 1.0
BACKOFF_MAX_S = 5.0


class PoolMember(Struct, frozen=True):
    """A worker that the pool should use, and how to reach it.

    `address` names it, also in metrics. `parameters` is the HELLO for the checkpoint that it serves, and `drafter`
    labels that checkpoint, for example by its directory. The same address with another `drafter` is another member.
    `connect` opens the transport. `target` is the target's name, for messages.
    `is_attended` is set if other code logs the worker's exit.
    """

    address: str
    parameters: HelloParameters
    deadline_ms: int
    connect: Callable[[], ClientTransport]
    drafter: str = ""
    target: str = ""
    place: WorkerPlace = "remote"
    is_attended: bool = False

    @property
    def key(self) -> tuple[str, str]:
        return self.address, self.drafter

    def link(
        self,
        now_ns: Callable[[], int] = time.monotonic_ns,
        quarantine: set[int] | None = None,
        counts: LinkCounts | None = None,
    ) -> DraftLink:
        """Open the transport, and a link on it. Raises TransportError."""
        names = ModelNames(self.target, self.drafter)
        link = DraftLink(
            self.address, self.parameters, self.deadline_ms, None, now_ns, quarantine, self.connect, names, counts
        )
        link.health.totals.place = self.place
        link.journal.is_attended = self.is_attended
        link.journal.is_local = self.place == "own"
        return link


class PoolWorker(Struct, eq=False):
    """A member with its link and health.

    A `leaving` worker is no longer a member, and is removed when its rounds are over. `is_used` is False if the pool's
    choice prefers others. The worker then gets only the leases that the preferred workers cannot take. `expected_wait`
    breaks ties between equally loaded workers.
    """

    member: PoolMember
    link: DraftLink
    leaving: bool = False
    is_used: bool = True
    expected_wait: float = 0.0
    backoff_until_ns: int = 0
    late_rounds: int = 0

    def update_backoff(self, now: int) -> None:
        """Back off exponentially after late rounds. The first answered round ends the backoff."""
        previous_late_rounds = self.late_rounds
        self.late_rounds = self.link.health.late_rounds
        if self.late_rounds < LATE_ROUNDS:
            self.backoff_until_ns = 0
        elif self.late_rounds > previous_late_rounds:
            backoff_s = min(BACKOFF_MAX_S, BACKOFF_S * 2 ** min(16, self.late_rounds - LATE_ROUNDS))
            self.backoff_until_ns = now + int(backoff_s * NS_PER_S)

    def can_take(self, lease: DraftLease, now: int) -> bool:
        """Return whether the worker is healthy, has a free slot, and supports the lease's sampling settings."""
        is_healthy = not self.leaving and now >= self.backoff_until_ns
        return is_healthy and self.link.free_slots > 0 and self.link.takes(lease)

    @property
    def load(self) -> float:
        """The share of the worker's slots that is in use, by this pool and by other verifiers."""
        return self.link.lease_count / max(1, self.link.capacity) + self.link.health.others_load

    def state(self, now: int) -> WorkerState:
        state = self.link.state
        if self.leaving:
            return "draining"
        return "late" if state == "up" and now < self.backoff_until_ns else state

    def status(self, now: int) -> WorkerStatus:
        return self.link.health.status(self.state(now), self.link.lease_count, self.link.last_error)


class WorkerAssignment(Struct, eq=False):
    """The assignment of a request to a worker."""

    lease: DraftLease
    worker: PoolWorker | None = None  # None while the request waits for a free slot
    last_worker: PoolWorker | None = None
    cause: str = ""  # why the request has left `last_worker`
    unready_since_ns: int | None = None  # since when the worker has not been ready for a STEP of this request
    earliest_move_ns: int = 0  # lost rounds do not move the request again before this time
    is_outdated: bool = False  # whether the pool's choice has changed since the request was placed

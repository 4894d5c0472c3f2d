"""Load balancing and failover across draft workers, which the engine sees as a single `DraftSource`.

A *round* asks that worker for the request's next draft tokens with a STEP message, and a *link* is the connection to
one worker.

Placement:

- A new lease goes to the least loaded healthy worker, and stays there. A worker is healthy if it has accepted the
  handshake and answers its rounds.
- Among equally loaded workers, drafter checkpoints take turns, so a canary checkpoint gets requests even at low load.
- With a `choice` between local and remote drafters, leases go to the chosen workers, and move when the choice changes.
- Each worker reports its load from all verifiers with every heartbeat, and gets no new lease while it is full. If a
  worker has more `--slots` than the verifier, the verifier overestimates its own load there, and balances less evenly.

Failover:

- A lease leaves a worker that is gone, drains, or is *quarantined* for sending invalid drafts. All links share the
  quarantine, so that process is not trusted at another address either.
- If another healthy worker has room, a lease also leaves after two lost rounds in a row, or after `CONTEXT_TIMEOUT_S`
  in which its worker has not taken its context.
- The next worker gets the context from the hidden states that the engine keeps, as fast as flow control allows. Until
  then, and while no worker has room, the request decodes without drafts.
- `set_members` changes the workers at run time. A removed worker finishes its rounds, hands its leases over, and is
  closed.

No random number is used twice, whichever workers take part. A draft's RNG key includes the round number, and
`DraftLink` never asks any worker for the same round of a request twice (`DraftLease.asked_round`). The key's reset
count would not suffice, since it restarts at 0 on another worker. In the `match` mode, draws are keyed by position
alone, which is safe because drafts never decide a token there.

Invariants:

- A lease moves only between its rounds.
- Every awaited proposal either becomes ready, or counts once in `discards`.
- Only `collect` blocks, and at most until the links' deadlines.
- The engine thread owns the pool, except for `set_members`, `wait_up` and `workers`. It decides nothing about tokens.
"""

import itertools
import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence

from dspark.sampling.philox import Keys
from dspark_proto import ProposalReady
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.draft_link import WAIT_UP_POLL_S, DraftLink
from dspark_spark.drafting.leases import NS_PER_S, DraftLease, DraftRequest, DraftRound, WorkerStatus
from dspark_spark.drafting.link.liveness import PROBE_MS
from dspark_spark.drafting.link.records import LinkCounts
from dspark_spark.drafting.link.round_trip import RoundTripProbe
from dspark_spark.drafting.pool_members import PoolMember, PoolWorker, WorkerAssignment

POLL_SLICE_MS = 2
"""How long `collect` waits at one link before it turns to the next, while several workers owe a reply."""
LOST_ROUNDS_BEFORE_MOVE = 2
"""The number of lost rounds in a row after which a lease moves to another worker."""
CONTEXT_TIMEOUT_S = 10.0
"""How long a worker may take to receive a lease's context, before the lease moves to another worker."""
MAX_PLACED_TOKENS_PER_STEP = 2048
"""The limit on context tokens of the leases placed in one step, so that a worker still answers in time on failover."""


class DraftPool:
    """A `DraftSource` with a changing, possibly empty set of workers. `status_snapshot` holds their status."""

    def __init__(
        self,
        members: Sequence[PoolMember],
        now_ns: Callable[[], int] = time.monotonic_ns,
        choice: DrafterChoice | None = None,
    ) -> None:
        """Open a link to each member. Raises TransportError for an address or a key that cannot be used."""
        self.counts = LinkCounts()
        self.trouble: str | None = None  # an error that the pool's owner reports, such as an invalid workers file
        self.choice = choice
        self.status_snapshot: tuple[WorkerStatus, ...] = ()
        self._now_ns = now_ns
        self._quarantine: set[int] = set()
        self._workers: list[PoolWorker] = []  # the members, and removed workers that still finish their rounds
        self._assignments: dict[int, WorkerAssignment] = {}
        """Each lease's assignment to a worker, by the engine's slot."""
        self._last_link_by_slot: dict[int, DraftLink] = {}
        self._placement_numbers = itertools.count(1)
        self._last_placement_by_drafter: dict[str, int] = {}
        self._dropped_frames_of_removed_workers: Counter[str] = Counter()
        self._wanted: list[PoolWorker] = []  # the result of the last `set_members`
        self._members_lock = threading.Lock()
        self._queued_member_lists: queue.SimpleQueue[list[PoolWorker]] = queue.SimpleQueue()
        self.set_members(members)
        self._apply_member_changes()
        self._publish_status()

    # -- from any thread ---------------------------------------------------------------------------------------

    def set_members(self, members: Sequence[PoolMember]) -> None:
        """Use exactly these workers, from the next `pump` on. Raises TransportError, and then nothing changes."""
        with self._members_lock:
            workers_by_key = {worker.member.key: worker for worker in self._wanted}
            new_workers: list[PoolWorker] = []
            try:
                for member in members:
                    new_workers.append(workers_by_key.get(member.key) or self._open_worker(member))
            except Exception:
                for worker in new_workers:
                    if worker.member.key not in workers_by_key:
                        worker.link.close()
                raise
            self._wanted = new_workers
            self._queued_member_lists.put(new_workers)

    def _open_worker(self, member: PoolMember) -> PoolWorker:
        return PoolWorker(member, member.link(self._now_ns, self._quarantine, self.counts))

    def wait_up(self, timeout_s: float) -> bool:
        """Wait, from another thread than the engine's, until a worker has accepted."""
        until = time.monotonic() + timeout_s
        while not self.up and time.monotonic() < until:
            time.sleep(WAIT_UP_POLL_S)
        return self.up

    # -- status ------------------------------------------------------------------------------------------------

    @property
    def up(self) -> bool:
        """Whether any worker has accepted the handshake."""
        return any(worker.link.up for worker in self._workers)

    @property
    def workers(self) -> tuple[WorkerStatus, ...]:
        """The status of all workers, with current totals, so that a finished request is already counted."""
        by_worker = self.counts.by_worker.copy()
        # A worker that is ended or away has no link, and so names no drafter.
        by_worker |= {(totals.address, ""): totals for totals in by_worker.values()}
        statuses = []
        for status in self.status_snapshot if self.choice is None else self.choice.statuses(self.status_snapshot):
            totals = by_worker.get((status.address, status.drafter))
            statuses.append(totals.fill_in(status) if totals else status)
        return tuple(statuses)

    @property
    def round_trip_probes(self) -> list[RoundTripProbe]:
        return [probe for worker in self._workers for probe in worker.link.round_trip_probes]

    @property
    def drops(self) -> Counter[str]:
        """Frames dropped by cause since start."""
        total = Counter(self._dropped_frames_of_removed_workers)
        for worker in self._workers:
            total.update(worker.link.drops)
        return total

    @property
    def last_error(self) -> str | None:
        """The `trouble` that the pool's owner has set, or else the first error of a worker in use."""
        return self.trouble or next((w.link.last_error for w in self._workers if w.is_used and w.link.last_error), None)

    # -- the step ----------------------------------------------------------------------------------------------

    def pump(self) -> None:
        """Process every link's frames and timers, move leases between workers, and reconnect. Never blocks."""
        self._apply_member_changes()
        for worker in self._workers:
            worker.link.process_incoming()
        now = self._now_ns()
        for worker in self._workers:
            worker.update_backoff(now)
        if self.choice is not None and self.choice.apply(self._workers, now):
            for assignment in self._assignments.values():
                assignment.is_outdated = True
        self._unassign_leases(now)
        self._assign_waiting_leases(now)
        self._close_removed_workers()
        for worker in self._workers:
            worker.link.recover()
        self._publish_status()

    def close(self) -> None:
        """Release every lease, and close the sockets."""
        self._apply_member_changes()
        for worker in self._workers:
            worker.link.close()
        self._assignments.clear()

    def _apply_member_changes(self) -> None:
        while not self._queued_member_lists.empty():
            new_workers = self._queued_member_lists.get()
            for worker in self._workers:
                worker.leaving = worker.leaving or worker not in new_workers
            self._workers += [worker for worker in new_workers if worker not in self._workers]

    def _close_removed_workers(self) -> None:
        """Close the links of workers that are no members any more and whose rounds are over."""
        for worker in [candidate for candidate in self._workers if candidate.leaving]:
            worker.link.retire()
            if worker.link.lease_count:
                continue
            self._workers.remove(worker)
            worker.link.journal.removed()
            self._dropped_frames_of_removed_workers.update(worker.link.drops)
            worker.link.close()

    def _publish_status(self) -> None:
        now = self._now_ns()
        self.status_snapshot = tuple(worker.status(now) for worker in self._workers)

    # -- leases ------------------------------------------------------------------------------------------------

    def lease(self, lease: DraftLease) -> None:
        """Assign a request's lease to the least loaded worker, now or as soon as one has room."""
        assignment = self._assignments[lease.slot] = WorkerAssignment(lease)
        self._assign_worker(assignment, self._now_ns())

    def release(self, lease: DraftLease) -> None:
        """Free the lease of a request that has ended."""
        assignment = self._assignments.pop(lease.slot, None)
        if assignment is not None and assignment.worker is not None:
            assignment.worker.link.release(lease)

    def feed(self, lease: DraftLease) -> None:
        """Send the lease's context ahead of its first STEP, as far as flow control allows."""
        worker = self._assignments[lease.slot].worker
        if worker is not None:
            worker.link.feed(lease)

    def pace(self, rows: int | None) -> None:
        """Limit the context tokens sent to each worker until the next call. None means no limit."""
        for worker in self._workers:
            worker.link.pace(rows)

    def depth_limit(self, lease: DraftLease) -> int:
        """Return the most drafts per round of the lease's worker, or the maximum over all workers if it has none."""
        worker = self._assignments[lease.slot].worker
        links = [candidate.link for candidate in (self._workers if worker is None else [worker])]
        return max((link.depth_limit(lease) for link in links), default=0)

    def refusal(self, lease: DraftLease, asked: Sequence[DraftLease]) -> str:
        """Return why this lease cannot join the `asked` leases in a STEP now, or "" if it can."""
        assignment = self._assignments[lease.slot]
        worker = assignment.worker
        if worker is None:
            return "no_lease" if self.up else "worker_down"
        asked_of_same_worker = [other for other in asked if self._assignments[other.slot].worker is worker]
        reason = worker.link.refusal(lease, asked_of_same_worker)
        if reason != "no_lease":
            assignment.unready_since_ns = None
        elif assignment.unready_since_ns is None:
            assignment.unready_since_ns = self._now_ns()
        return reason

    def _unassign_leases(self, now: int) -> None:
        """Take leases away from workers that cannot serve them any more."""
        for assignment in self._assignments.values():
            worker = assignment.worker
            if worker is None or worker.link.awaits(assignment.lease):
                continue
            cause = self._find_move_cause(assignment, worker, now)
            if cause:
                worker.link.release(assignment.lease)
                assignment.worker = None
                assignment.cause = cause
                if cause in ("late", "refused"):
                    assignment.lease.worker_lost(now)

    def _find_move_cause(self, assignment: WorkerAssignment, worker: PoolWorker, now: int) -> str:
        """Return why the lease must leave its worker, as a label for the failover metric, or "" if it stays."""
        state = worker.state(now)
        if state in ("draining", "quarantined"):
            return state
        if not worker.link.up:
            return "worker_down"
        lease = assignment.lease
        if not lease.open and not worker.link.free_slots and self._least_loaded(lease, now, worker):
            return "refused"
        if assignment.is_outdated and not worker.is_used:
            next_worker = self._least_loaded(lease, now, worker)
            if next_worker and next_worker.is_used:
                return "chosen"
        keeps_losing_rounds = (
            lease.lost and lease.losses >= LOST_ROUNDS_BEFORE_MOVE and now >= assignment.earliest_move_ns
        )
        lacks_context_too_long = (
            assignment.unready_since_ns is not None
            and now - assignment.unready_since_ns >= CONTEXT_TIMEOUT_S * NS_PER_S
        )
        if not (keeps_losing_rounds or lacks_context_too_long) or self._least_loaded(lease, now, worker) is None:
            return ""
        assignment.earliest_move_ns = now + lease.pause_ns()
        return "late" if lacks_context_too_long or worker.late_rounds else "refused"

    def _assign_waiting_leases(self, now: int) -> None:
        """Assign workers to the waiting leases, until their contexts add up to `MAX_PLACED_TOKENS_PER_STEP` tokens."""
        placed_tokens = 0
        for assignment in self._assignments.values():
            context_tokens = assignment.lease.context_end - assignment.lease.start
            fits_this_step = placed_tokens == 0 or placed_tokens + context_tokens <= MAX_PLACED_TOKENS_PER_STEP
            if assignment.worker is None and fits_this_step and self._assign_worker(assignment, now):
                placed_tokens += max(1, context_tokens)

    def _assign_worker(self, assignment: WorkerAssignment, now: int) -> bool:
        excluded = assignment.last_worker if assignment.cause in ("late", "refused") else None
        worker = self._least_loaded(assignment.lease, now, excluded)
        if worker is None:
            return False
        if assignment.last_worker not in (None, worker):
            self.counts.failovers[assignment.cause] += 1
        assignment.worker = assignment.last_worker = worker
        worker.link.lease(assignment.lease)
        self._last_placement_by_drafter[worker.member.drafter] = next(self._placement_numbers)
        if assignment.cause == "chosen":  # decode without drafts during the new worker's prefill
            assignment.lease.ready_ns = now + assignment.lease.prefill_grace_ns()
        assignment.cause = ""
        assignment.unready_since_ns = None
        assignment.is_outdated = False
        return True

    def _least_loaded(self, lease: DraftLease, now: int, excluded: PoolWorker | None) -> PoolWorker | None:
        """Return the least loaded worker that can take the lease, and among equals with one drafter the fastest."""

        def rank(worker: PoolWorker) -> tuple[float, ...]:
            last_placement = self._last_placement_by_drafter.get(worker.member.drafter, 0)
            return not worker.is_used, worker.load, last_placement, worker.expected_wait

        candidates = [worker for worker in self._workers if worker is not excluded and worker.can_take(lease, now)]
        return min(candidates, key=rank, default=None)

    # -- rounds ------------------------------------------------------------------------------------------------

    def step(self, requests: Sequence[DraftRequest]) -> DraftRound:
        """Send each worker a STEP for its requests, and return their common round. `refusal` must allow each one."""
        round_ = DraftRound(until_ns=0, waiting=set())
        groups: dict[DraftLink, list[DraftRequest]] = {}
        for request in requests:
            assignment = self._assignments[request.lease.slot]
            assert assignment.worker is not None
            self._last_link_by_slot[request.lease.slot] = assignment.worker.link
            groups.setdefault(assignment.worker.link, []).append(request)
        for link, group in groups.items():
            link.step(group, round_)
        return round_

    def collect(self, round_: DraftRound) -> dict[int, ProposalReady]:
        """Return the proposals by slot, once every awaited slot has answered or its deadline has passed.

        All links must answer, so polling them in turn adds no delay.
        """
        while waiting := [worker.link for worker in self._workers if worker.link.serves(round_)]:
            for link in waiting:
                link.advance(round_, PROBE_MS if len(waiting) == 1 else POLL_SLICE_MS)
        return round_.ready

    def proposal_keys(self, request: DraftRequest) -> Keys:
        """Return the RNG keys with which the worker draws the drafts of the request's last STEP."""
        return self._last_link_by_slot[request.lease.slot].proposal_keys(request)

    def invalid(self, lease: DraftLease, reason: str, cause: str = "invalid_row") -> None:
        """Quarantine the worker that answered the lease's last round with content that is well-formed but wrong."""
        self._last_link_by_slot[lease.slot].invalid(lease, reason, cause)

    def distrusts(self, lease: DraftLease) -> bool:
        """Whether the worker process that the lease's last STEP went to has been quarantined since."""
        return self._last_link_by_slot[lease.slot].distrusts(lease)

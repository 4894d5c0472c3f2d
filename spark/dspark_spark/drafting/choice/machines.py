"""Keeps the pool of draft workers in sync with the available machines, and starts and stops the local drafter.

A *member* is a worker that the pool may use: on this machine, at a named address, or on a paired machine that runs
`dspark join`. `rules` decides which members draft. While a remote machine does, the local drafter is stopped to free
its memory.

Starting and stopping may block, so they run in a separate thread and no request waits for them.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from copy import replace
from typing import Protocol

from msgspec import Struct

from dspark.process.output import logs
from dspark_proto.transports import Security
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.leases import WorkerStatus
from dspark_spark.drafting.pool_members import PoolMember

logger = logging.getLogger(__name__)

SYNC_PERIOD_S = 0.25


class LocalDrafter(Protocol):
    """The server's local draft workers. Their endpoints stay the same across restarts."""

    @property
    def endpoints(self) -> Sequence[str]: ...

    def security_of(self, endpoint: str) -> Security:
        """Return the security settings of the link to `endpoint`."""

    @property
    def is_ready(self) -> bool:
        """Whether the workers have begun to listen since they were started."""

    def start(self) -> None:
        """Start the workers unless they are running, without waiting for them."""

    def stop(self) -> int | None:
        """Stop the workers, and return the bytes of memory that this frees, if the system reports it."""


class DraftingMachine(Struct, frozen=True):
    """A machine that can draft, with its `status`. `endpoint` is None until its worker is ready."""

    status: WorkerStatus
    endpoint: str | None = None
    joined_for_speed: bool = False
    """Whether it joined with `--compute`, to add speed and not to free memory. It then drafts only at no slowdown."""
    on_verdict: Callable[[str | None], None] | None = None
    """Called at every sync with the reason why the machine is not used, or with None if it is used."""


class MemberSync:
    """The background thread that updates a pool's members.

    `named` are the workers given with `--worker`, which are always members. `joined` returns the paired machines.
    `member_at` creates a member for an endpoint on this machine.
    """

    def __init__(
        self,
        pool: DraftPool,
        local_drafter: LocalDrafter | None,
        named: Sequence[PoolMember],
        joined: Callable[[], Sequence[DraftingMachine]],
        member_at: Callable[[str], PoolMember],
    ) -> None:
        """Add the `named` members to the pool. Raises TransportError if one of them cannot be used."""
        assert pool.choice is not None
        self._pool = pool
        self._choice = pool.choice
        self._local = local_drafter
        self._fixed_members = named
        self._list_paired_machines = joined
        self._member_at = member_at
        self._members_by_address: dict[str, PoolMember] = {}
        self._is_local_stopped = False
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="drafting-machines", daemon=True)
        pool.set_members(named)

    def start(self) -> None:
        self.sync()
        self._thread.start()

    def stop(self) -> None:
        """End the thread. Safe to call twice, and before `start`."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(SYNC_PERIOD_S):
            try:
                self.sync()
            except Exception:  # for example, the system cannot start another process now
                logger.exception("the drafters could not be changed")
                self._stop.wait(100 * SYNC_PERIOD_S)

    def sync(self) -> None:
        """Start or stop the local drafter as the rules ask, and update the pool's members."""
        machines = [*self._sync_local_drafter(), *self._list_paired_machines()]
        members_by_address = {
            machine.status.address: self._member_for(machine, machine.endpoint)
            for machine in machines
            if machine.endpoint is not None
        }
        self._choice.machine_statuses = {machine.status.address: machine.status for machine in machines}
        self._choice.rules.joined_for_speed = frozenset(
            machine.status.address for machine in machines if machine.joined_for_speed
        )
        if members_by_address != self._members_by_address:
            self._pool.set_members([*self._fixed_members, *members_by_address.values()])
            self._members_by_address = members_by_address
        for machine in machines:
            if machine.on_verdict and (record := self._choice.rules.records.get(machine.status.address)):
                machine.on_verdict(record.rejection_reason)

    def _member_for(self, machine: DraftingMachine, endpoint: str) -> PoolMember:
        status = machine.status
        member = self._members_by_address.get(status.address)
        if member is not None:
            return member
        member = self._member_at(endpoint)
        return replace(member, address=status.address, place=status.place, is_attended=True)

    def _sync_local_drafter(self) -> list[DraftingMachine]:
        """Start or stop the local drafter, and return its workers.

        It is stopped only after it has left the pool, so that no round is lost.
        """
        local = self._local
        is_wanted = self._choice.rules.wants_local
        if local is None:
            return []
        if is_wanted:
            local.start()
            self._is_local_stopped = False
            self._choice.freed_bytes = None
        elif not self._is_local_stopped and not any(self._is_member(endpoint) for endpoint in local.endpoints):
            freed_bytes = local.stop()
            self._is_local_stopped = True
            self._choice.freed_bytes = freed_bytes
            freed_note = f", which frees {freed_bytes / 2**20:.0f} MiB" if freed_bytes else ""
            logger.info("stopped the local drafter%s", freed_note, extra=logs.event("own_ended"))
        note = "It is starting." if is_wanted else "It is ended, since another machine drafts."
        status = WorkerStatus("", "connecting" if is_wanted else "ended", 0, None, place="own", note=note)
        return [
            DraftingMachine(replace(status, address=endpoint), endpoint if is_wanted and local.is_ready else None)
            for endpoint in local.endpoints
        ]

    def _is_member(self, address: str) -> bool:
        statuses = self._pool.status_snapshot
        return address in self._members_by_address or any(status.address == address for status in statuses)

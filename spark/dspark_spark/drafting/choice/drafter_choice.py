"""The choice as a pool has it: it applies `rules` to the pool's workers, and adds what it knows to their rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from dspark_spark.drafting.choice.rules import OWN, Rules
from dspark_spark.drafting.leases import NS, DraftLease, WorkerStatus, WorkerTotals
from dspark_spark.drafting.pool_members import PoolWorker


class DrafterChoice:
    """Another thread may set these. outside: by address, rows for machines that are no members of the pool, or of which
    more is known than their links know. freed_bytes: by ending the own drafter, while that is ended.
    """

    def __init__(self, *, has_own: bool, in_passes: bool) -> None:
        self.rules = Rules(has_own=has_own, in_passes=in_passes)
        self.outside: Mapping[str, WorkerStatus] = {}
        self.freed_bytes: int | None = None

    def apply(self, workers: Sequence[PoolWorker], now_ns: int) -> bool:
        """Mark the workers that are used; returns whether the choice has changed."""
        up = {}
        leaving = []
        for worker in workers:
            if worker.state(now_ns) in ("up", "late"):
                up[_name(worker.link.health.totals)] = self._round_trip_ms(worker)
            elif worker.link.state == "draining":
                leaving.append(worker.member.address)
        has_changed = self.rules.look(now_ns / NS, up, leaving)
        for worker in workers:
            worker.is_used = _name(worker.link.health.totals) in self.rules.used
        return has_changed

    def _round_trip_ms(self, worker: PoolWorker) -> float | None:
        """A joined machine's link is timed in a thread of its own, and so also while the engine is busy."""
        known = self.outside.get(worker.member.address)
        return (known and known.round_trip_ms) or worker.link.health.round_trip_ms

    def timed(self, asked: Sequence[DraftLease], wait_s: float, target_s: float, depth: int, *, is_lost: bool) -> None:
        """See `Rules.timed`. A request's first round at a worker also waits for its text to be taken in."""
        if is_lost:  # the wait is theirs alone, or one that the own drafter stands in for would never be measured
            asked = [lease for lease in asked if lease.asked_ns is not None] or asked
        if is_lost or all(lease.steps > 1 for lease in asked):
            drafters = {_name(lease.worker) for lease in asked if lease.worker is not None}
            self.rules.timed(drafters, wait_s, target_s, depth, is_lost=is_lost)

    def rows(self, members: Sequence[WorkerStatus]) -> tuple[WorkerStatus, ...]:
        """For any thread."""
        outside = dict(self.outside)
        rows = [
            replace(row, round_trip_ms=outside.pop(row.address, row).round_trip_ms or row.round_trip_ms)
            for row in members
        ]
        rows += outside.values()
        return tuple(sorted(map(self._explained, rows), key=lambda row: (row.place, row.address)))

    def _explained(self, row: WorkerStatus) -> WorkerStatus:
        rules = self.rules
        if row.place == "own":
            is_used = OWN in rules.used
            note = row.note or (None if is_used else "It is not used, because another machine drafts.")
            return replace(row, is_used=is_used, note=note)
        standing = rules.standings.get(row.address)
        is_used = row.address in rules.used
        note = row.note
        if note is None and not is_used and row.state in ("up", "late"):
            why = standing and standing.why_not
            note = f"It is not used, because {why or 'another drafter is being measured'}."
        is_kept = is_used and standing is not None and standing.verdict == "kept"
        gain = standing.gain if standing else None
        freed = self.freed_bytes if is_kept else None
        return replace(row, is_used=is_used, note=note, gain=gain, freed_bytes=freed)


def _name(worker: WorkerTotals) -> str:
    return OWN if worker.place == "own" else worker.address

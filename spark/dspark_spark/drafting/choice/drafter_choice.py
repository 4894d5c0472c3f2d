"""Applies the choice between the server's local drafter and remote drafters to a pool of workers.

`rules` makes that choice from measured times. This module passes the measurements on, marks the chosen workers as used,
and explains the choice in each worker's status. A local worker's `place` is "own".
"""

from collections.abc import Mapping, Sequence
from copy import replace

from dspark_spark.drafting.choice.rules import LOCAL, ChoiceRules
from dspark_spark.drafting.choice.speedup_meter import SpeedupReading
from dspark_spark.drafting.choice.throughput import StepSample
from dspark_spark.drafting.choice.waits import STANDARD_ERRORS
from dspark_spark.drafting.leases import NS_PER_S, DraftLease, WorkerStatus, WorkerTotals
from dspark_spark.drafting.pool_members import PoolWorker


class DrafterChoice:
    """Connects a draft pool to the rules that choose its drafter.

    Another thread may set two fields:

    - `machine_statuses` holds each machine's status by address, including machines outside the pool.
    - `freed_bytes` is the memory freed by stopping the local drafter, while it is stopped.
    """

    def __init__(self, *, has_local: bool, in_passes: bool) -> None:
        self.rules = ChoiceRules(has_local=has_local, in_passes=in_passes)
        self.machine_statuses: Mapping[str, WorkerStatus] = {}
        self.freed_bytes: int | None = None

    def apply(self, workers: Sequence[PoolWorker], now_ns: int) -> bool:
        """Mark the chosen workers as used, and return whether the choice has changed."""
        round_trips_ms = {}
        leaving = []
        for worker in workers:
            if worker.state(now_ns) in ("up", "late"):
                round_trips_ms[_drafter_name(worker.link.health.totals)] = self._round_trip_ms(worker)
            elif worker.link.state == "draining":
                leaving.append(worker.member.address)
        has_changed = self.rules.update(now_ns / NS_PER_S, round_trips_ms, leaving)
        for worker in workers:
            name = _drafter_name(worker.link.health.totals)
            worker.is_used = name in self.rules.used
            worker.expected_wait = self.rules.rank(name)
        return has_changed

    def _round_trip_ms(self, worker: PoolWorker) -> float | None:
        """Return the round-trip time. Prefer a paired machine's, which is measured even while the engine is busy."""
        machine_status = self.machine_statuses.get(worker.member.address)
        return (machine_status and machine_status.round_trip_ms) or worker.link.health.round_trip_ms

    def record_wait(
        self, asked: Sequence[DraftLease], wait_s: float, target_s: float, depth: int, *, is_lost: bool
    ) -> None:
        """Pass a step's wait for drafts to `ChoiceRules.record_wait`.

        A request's first round is skipped, because it includes the drafter's prefill.
        """
        if is_lost:
            # Blame only the workers that did not answer. Otherwise a machine for which the local drafter has taken
            # over would never be measured.
            asked = [lease for lease in asked if lease.asked_ns is not None] or asked
        if is_lost or all(lease.steps > 1 for lease in asked):
            drafters = {_drafter_name(lease.worker) for lease in asked if lease.worker is not None}
            self.rules.record_wait(drafters, wait_s, target_s, depth, is_lost=is_lost)

    def record_step(self, leases: Sequence[DraftLease], sample: StepSample) -> None:
        """Pass a finished step of the requests with these leases to `ChoiceRules.record_step`."""
        self.rules.record_step({_drafter_name(lease.worker) for lease in leases if lease.worker is not None}, sample)

    def change_target(self) -> None:
        """Measure all drafters again, because a machine has started or stopped computing a part of the target."""
        self.rules.change_target()

    def statuses(self, members: Sequence[WorkerStatus]) -> tuple[WorkerStatus, ...]:
        """Return the status of every known worker, with why it is or is not used. Any thread may call this."""
        reported = dict(self.machine_statuses)
        statuses = []
        for status in members:
            round_trip_ms = reported.pop(status.address, status).round_trip_ms or status.round_trip_ms
            statuses.append(replace(status, round_trip_ms=round_trip_ms))
        statuses += reported.values()  # the machines that are not in the pool
        return tuple(sorted(map(self._with_explanation, statuses), key=lambda status: (status.place, status.address)))

    def _with_explanation(self, status: WorkerStatus) -> WorkerStatus:
        rules = self.rules
        if status.place == "own":
            is_used = LOCAL in rules.used
            note = status.note or (None if is_used else "It is not used, because another machine drafts.")
            return replace(status, is_used=is_used, note=note)
        record = rules.records.get(status.address)
        is_used = status.address in rules.used
        note = status.note
        if note is None and not is_used and status.state in ("up", "late"):
            why = record and record.rejection_reason
            note = f"It is not used, because {why or 'another drafter is being measured'}."
        is_kept = is_used and record is not None and record.verdict == "kept"
        reading = record.meter.reading if record else SpeedupReading()
        if note is None and is_kept:
            note = _describe_reading(reading)
        freed = self.freed_bytes if is_kept else None
        return replace(status, is_used=is_used, note=note, gain=reading.shown_speedup, freed_bytes=freed)


def _describe_reading(reading: SpeedupReading) -> str | None:
    """Describe the confidence interval of a speedup that is still too uncertain to show as a figure."""
    if reading.shown_speedup is None and (speedup := reading.over_local) is not None:
        return f"It has a gain between {speedup.bound(-STANDARD_ERRORS):.2f} and {speedup.bound(STANDARD_ERRORS):.2f}."
    return None


def _drafter_name(worker: WorkerTotals) -> str:
    return LOCAL if worker.place == "own" else worker.address

"""The faults of `--scenario joined`. Each must cause a failover and a return under load, or it is not verified.

Before a fault the joined machine drafts, and the local drafter has no process. While it lasts, a new process of the
local drafter must have drafts accepted. Once it is healed, the joined machine must again, and that process must end.
"""

import os
import signal
import threading
from typing import ClassVar

import psutil

from dspark.bench.processes import process_tree
from tests.lab.chaos.faults import (
    EXIT_S,
    START_S,
    STOPPED_HOLD_S,
    Evidence,
    Fault,
    Unverified,
    start_again,
    wait_for,
)
from tests.lab.chaos.joined_cluster import JOINED, OWN, JoinedCluster
from tests.support.process_status import process_state

ACCEPTED = 200
"""Drafts between two changes. A count and no time, or a busy machine would spend the run on starting processes."""


class Change(Fault):
    """Something keeps the joined machine from drafting."""

    cluster: JoinedCluster

    @property
    def locks(self) -> list[threading.Lock]:
        return [self.cluster.lock]

    def hold_s(self) -> float:
        return self.random.uniform(*STOPPED_HOLD_S)

    def prepare(self) -> None:
        self._wait_for_remote_drafts()

    def verify(self) -> Evidence:
        evidence = self._wait_for_local_drafts()
        self.cluster.changes[OWN] += 1
        return evidence

    def verify_healed(self) -> Evidence:
        evidence = self._wait_for_remote_drafts()
        self.cluster.changes[JOINED] += 1
        return evidence

    def _wait_for_local_drafts(self) -> Evidence:
        pid = wait_for("the local drafter to start", self.cluster.own_pid, START_S)
        return {"own_pid": pid, "accepted": self._accepted_from(OWN)}

    def _wait_for_remote_drafts(self) -> Evidence:
        wait_for("the local drafter to be ended", self._has_local_drafter_ended, START_S)
        return {"accepted": self._accepted_from(JOINED)}

    def _has_local_drafter_ended(self) -> bool:
        return self.cluster.row(OWN)["state"] == "ended" and self.cluster.own_pid() is None

    def _accepted_from(self, who: str) -> int:
        """Its count, once that has grown by `ACCEPTED` since it was chosen. Raises Unverified."""
        counts: list[int] = []

        def grown() -> int:
            row = self.cluster.row(who)
            if row["state"] == "up" and (counts or row["is_used"]):  # the own one also drafts during a trial that fails
                counts.append(row["accepted"])
            return counts[-1] if counts and counts[-1] - min(counts) >= ACCEPTED else 0

        count: int = wait_for(f"accepted drafts of the {who} drafter", grown, START_S)
        return count


class Ended(Change):
    """The second machine gets `sent`, ends with `status`, leaves no worker behind, and is started again."""

    sent: ClassVar[int]
    status: ClassVar[int]

    def inject(self) -> Evidence:
        self._pids = process_tree(self.cluster.second.pid)
        self.cluster.second.signal(self.sent)
        return {"pids": self._pids}

    def verify(self) -> Evidence:
        if (status := self.cluster.second.ended(EXIT_S)) != self.status:
            raise Unverified(f"the second machine ended with {status}, not with {self.status}")
        wait_for(
            "its worker to end", lambda: {"", psutil.STATUS_ZOMBIE}.issuperset(map(process_state, self._pids)), EXIT_S
        )
        return {"status": status, **super().verify()}

    def heal(self) -> None:
        start_again(self.cluster.second)


class KillJoined(Ended):
    kind = "kill_joined"
    sent = signal.SIGKILL
    status = -signal.SIGKILL


class DrainJoined(Ended):
    kind = "drain_joined"
    sent = signal.SIGTERM
    status = 128 + signal.SIGTERM


class StopJoined(Change):
    """The second machine freezes as if asleep: its connection stays open, and nothing passes."""

    kind = "stop_joined"

    def inject(self) -> Evidence:
        self.cluster.second.signal(signal.SIGSTOP)
        return {"pid": self.cluster.second.pid}

    def heal(self) -> None:
        self.cluster.second.signal(signal.SIGCONT)


class DelayJoined(Change):
    """Every draft comes later than the watchdog waits."""

    kind = "delay_joined"

    def inject(self) -> Evidence:
        ms = round(self.cluster.pair.draft_deadline_ms * self.random.uniform(1.2, 2.5))
        self.cluster.relay.relay.delay_ms = ms
        return {"ms": ms}

    def heal(self) -> None:
        self.cluster.relay.relay.delay_ms = 0


class CutJoined(Change):
    """The link gets an RST, and new ones are refused."""

    kind = "cut_joined"

    def prepare(self) -> None:
        self._host = self.cluster.relay.relay.target
        super().prepare()

    def inject(self) -> Evidence:
        self.cluster.relay.relay.target = self._host[0], self.cluster.closed_port
        return {"cut": self.cluster.relay.cut("reset")}

    def heal(self) -> None:
        self.cluster.relay.relay.target = self._host


class KillOwn(CutJoined):
    """The local drafter gets SIGKILL after a failover, and the endpoint must start another."""

    kind = "kill_own"

    def verify(self) -> Evidence:
        killed = super().verify()["own_pid"]
        os.kill(killed, signal.SIGKILL)
        wait_for("another local drafter", lambda: self.cluster.own_pid() not in (None, killed), START_S)
        return {"killed": killed, **self._wait_for_local_drafts()}


JOINED_FAULTS: dict[str, type[Fault]] = {
    fault.kind: fault for fault in (KillJoined, DrainJoined, StopJoined, DelayJoined, CutJoined, KillOwn)
}

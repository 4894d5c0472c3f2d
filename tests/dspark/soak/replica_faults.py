"""The faults of the soak's part `replicas`.

Each one first has the replica stall a stream. It is verified only if the router has then moved every stalled stream for
the expected reason, and healed only once that replica answers requests again.

The stall comes after a few tokens, because a tiny model's streams are too short to be hit otherwise.

- `kill_replica` sends SIGKILL. The router's reason is "has gone".
- `drain_replica` sends SIGTERM, and the drain runs out. The reason is "has handed it back".
- `freeze_replica` sends SIGSTOP, and the launcher kills the replica after 45 s. The reason is "is silent".
- `pause_replica` sends SIGSTOP, and SIGCONT after the streams have moved. The reason is "is silent".

The router's open files may rise by two for each client. A fault moves only about one stream. So the run finds a
connection or a thread that each move leaks, but not a few kilobytes.
"""

import os
import shutil
import signal
from contextlib import suppress

from tests.dspark.soak.replica_cluster import LOST_ROLE, read_pid, read_replica
from tests.lab.chaos.faults import Fault, wait_for

PATIENCE_S = 300.0
"""The bound on each wait. It is generous, because the soak shares its machine with heavy checks."""


class ReplicaLoss(Fault):
    """The replica gets the signal `sent`, its streams move for `reason`, and the launcher starts another."""

    sent: int
    reason: str

    @property
    def locks(self):
        return [self.cluster.lock]

    def prepare(self):
        self.pid = read_pid(LOST_ROLE)
        self.moves_before = self.cluster.count_moves(self.reason)
        stalls = self.cluster.hook_folder / f"stall-{self.pid}"
        stalls.mkdir()
        self.load.hurry(True)
        try:
            wait_for("a stream to stall on the replica", lambda: any(stalls.iterdir()), PATIENCE_S)
        finally:
            self.load.hurry(False)
            # The rename stops further stalls, so that the count is final.
            stalled = stalls.rename(stalls.with_name("stalled"))
            self.stalled_count = len(os.listdir(stalled))
            shutil.rmtree(stalled)

    def inject(self):
        self.cluster.view.lost_pid = None
        os.kill(self.pid, self.sent)
        return {"pid": self.pid, "stalled_streams": self.stalled_count}

    def verify(self):
        def count_moves():
            return self.cluster.count_moves(self.reason) - self.moves_before

        what = f"{self.stalled_count} streams to move because their replica {self.reason}"
        wait_for(what, lambda: count_moves() >= self.stalled_count, PATIENCE_S)
        return {"moved_streams": count_moves()}

    def heal(self):
        """Leave it to the launcher."""

    def verify_healed(self):
        wait_for("another replica", lambda: read_pid(LOST_ROLE) not in (None, self.pid), PATIENCE_S)
        return self.wait_until_serving()

    def wait_until_serving(self):
        view = self.cluster.view

        def count_answers():
            return view.lost.metrics().total("request_success_total")

        wait_for("the replica to be ready", lambda: read_replica(LOST_ROLE)["state"] == "running", PATIENCE_S)
        view.lost_pid = read_pid(LOST_ROLE)
        answers_before = count_answers()
        wait_for("the router to use the replica", lambda: count_answers() > answers_before, PATIENCE_S)
        return {"pid": view.lost_pid}


class KillReplica(ReplicaLoss):
    kind = "kill_replica"
    sent = signal.SIGKILL
    reason = "has gone"


class DrainReplica(ReplicaLoss):
    """The drain runs out, because a stalled stream never ends."""

    kind = "drain_replica"
    sent = signal.SIGTERM
    reason = "has handed it back"


class FreezeReplica(ReplicaLoss):
    """The replica stays frozen until the launcher kills it."""

    kind = "freeze_replica"
    sent = signal.SIGSTOP
    reason = "is silent"


class PauseReplica(FreezeReplica):
    """The replica thaws after its streams have moved, and finds their connections closed."""

    kind = "pause_replica"

    def hold_s(self):
        return 3.0  # its streams fall silent up to one ping interval apart

    def heal(self):
        with suppress(ProcessLookupError):  # on a busy machine, the launcher may have been faster
            os.kill(self.pid, signal.SIGCONT)

    def verify_healed(self):
        wait_for("the replica to answer", self.cluster.view.lost.facts, PATIENCE_S)
        return self.wait_until_serving()


REPLICA_FAULTS = {fault.kind: fault for fault in (KillReplica, DrainReplica, FreezeReplica, PauseReplica)}

"""The process of a rank other than 0, with its connections to rank 0 and a record of the faults that have hit it."""

from collections.abc import Callable
from typing import NamedTuple

from dspark.parallel.connection import MESSAGE
from tests.lab.sim.clock import MS, VirtualClock
from tests.lab.sim.faults import Fault
from tests.lab.sim.network import Channel, Sink
from tests.lab.sim.process import Process
from tests.lab.sim.system import Packet, SimSocket, SimSystem, connect, deliver

SLACK_MS = 250
"""A heartbeat's interval and its way: a group may end this much before a hindrance has lasted for its deadline."""

MakeChannel = Callable[[str, Sink], Channel]
"""A function that makes a channel. The channel's name seeds its delays."""


class Sockets(NamedTuple):
    """One side's ends of the two connections between rank 0 and another rank."""

    work: SimSocket
    heartbeats: SimSocket


def _is_message(packet: Packet) -> bool:
    return packet.data.startswith(MESSAGE)


class FollowerRank(Process):
    """The rank `rank` in each group that the host `host_name` forms. `deadline_ms` is their step deadline.

    `plans` and `answers` are the two directions of the work connection.
    """

    def __init__(
        self, host_name: str, rank: int, clock: VirtualClock, deadline_ms: int, make_channel: MakeChannel
    ) -> None:
        super().__init__(f"{host_name}r{rank}", clock)
        self.rank = rank
        self.system = SimSystem(self)
        suffix = f" of rank {rank}" if rank > 1 else ""
        self.channels = [
            make_channel(name + suffix, lambda packets, _fault: deliver(packets))
            for name in ("plans", "answers", "beats down", "beats up")
        ]
        self.plans, self.answers, self._beats_down, self._beats_up = self.channels
        # TCP loses and repeats nothing. A message that is lost, repeated or overtaken stands for a rank out of step.
        self.plans.exposed = _is_message
        self.answers.exposed = _is_message
        self.slow: Fault | None = None
        """The fault that lengthens this rank's passes."""
        self.killed_by: Fault | None = None
        """The fault that has killed this rank in the current group."""
        self._deadline_ms = deadline_ms
        self._sockets: Sockets | None = None
        self._hurt_frames_before = 0  # in earlier groups
        self._hindered_ms = 0
        self._hindered_until_ns = 0

    @property
    def is_running(self) -> bool:
        """Whether the process has started and not exited."""
        return self._sockets is not None

    @property
    def is_hurt(self) -> bool:
        """Whether a fault of this rank or of its connections is reason enough for the current group to end now."""
        is_held_up = self._is_hindered() and self._hindered_ms + SLACK_MS >= self._deadline_ms
        return self.killed_by is not None or is_held_up or self._count_hurt_frames() > self._hurt_frames_before

    def start(self, host: SimSystem, main: Callable[[Sockets], None]) -> Sockets:
        """Connect to rank 0 anew, and run `main` in a thread with this rank's ends. Return rank 0's ends."""
        host_work, work = connect(host, self.system, self.plans.send, self.answers.send)
        host_heartbeats, heartbeats = connect(host, self.system, self._beats_down.send, self._beats_up.send)
        sockets = Sockets(work, heartbeats)
        self._sockets = sockets
        self._hurt_frames_before = self._count_hurt_frames()
        self.killed_by = None
        self.alive = True
        self.system.spawn(lambda: main(sockets), "main")
        return Sockets(host_work, host_heartbeats)

    def kill(self) -> None:
        super().kill()
        self.system.stop()

    def close_sockets(self) -> None:
        """Close this rank's ends, as the kernel does when a process exits."""
        for socket in self._sockets or ():
            socket.close()
        self._sockets = None

    def hinder(self, duration_ms: int) -> None:
        """Record that a fault holds up the exchanges with rank 0. Faults that follow each other closely add up."""
        if not self._is_hindered():
            self._hindered_ms = 0
        self._hindered_ms += duration_ms
        self._hindered_until_ns = max(self._hindered_until_ns, self._world_clock.now_ns) + duration_ms * MS

    def delay_pass(self) -> None:
        """Sleep in the calling thread if a fault makes this rank slow. Its heartbeats go on."""
        if self.slow is not None:
            self.slow.hit()
            delay_ms = self.slow.amount // 2
            self.hinder(delay_ms)
            self.system.sleep(delay_ms / 1000)

    def _is_hindered(self) -> bool:
        # Silence is noticed a deadline later, and a time-out then waits as long again for the other rank's reason.
        return self._world_clock.now_ns < self._hindered_until_ns + (2 * self._deadline_ms + SLACK_MS) * MS

    def _count_hurt_frames(self) -> int:
        return self.plans.hurt.total() + self.answers.hurt.total()

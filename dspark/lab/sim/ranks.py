"""Two ranks that share a target: the production `RankGroup`, heartbeats, plans and sharded sampler on simulated TCP.

A group repairs nothing: it ends, and its requests fail or move to another target. So what is checked is that no wrong
token comes out before that, that both ranks end, and that a group never ends without a fault that is reason enough.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from socket import socket
from typing import cast

from dspark.errors import GroupBrokenError
from dspark.lab.sim.clock import MS, VirtualClock
from dspark.lab.sim.faults import Fault
from dspark.lab.sim.ledger import Ledger
from dspark.lab.sim.network import Channel, Sink
from dspark.lab.sim.options import Options
from dspark.lab.sim.process import Process
from dspark.lab.sim.system import Packet, SimSocket, SimSystem
from dspark.lab.sim.toy_target import ToyTarget, add_states
from dspark.lab.sim.trace import Trace
from dspark.models.engines.shares import Share
from dspark.models.segments import Target
from dspark.parallel.connection import MESSAGE, Connection
from dspark.parallel.group import RankGroup
from dspark.parallel.rendezvous import Membership
from dspark_spark.ranks import group_target

LOAD_DEADLINE_S = 5.0
EXIT_S = 30.0
SLACK_MS = 250
"""A heartbeat's interval and its way: a group may end this much before a hindrance has lasted for its deadline."""


def _arrive(packets: list[Packet], _fault: Fault | None) -> None:
    for packet in packets:
        packet.to.arrive(packet.data)


class Ranks:
    """Rank 1, and its connections to rank 0, which runs on `system`.

    `target` is the whole model, and `channel` makes a channel. `plans` and `answers` are the two directions of the work
    connection. `slow` is a fault that lengthens the passes of rank 1.
    """

    def __init__(
        self,
        name: str,
        system: SimSystem,
        clock: VirtualClock,
        options: Options,
        target: ToyTarget,
        channel: Callable[[str, Sink], Channel],
        ledger: Ledger,
        trace: Trace,
    ) -> None:
        self.follower = Process(f"{name}r1", clock)
        self.channels = [channel(what, _arrive) for what in ("plans", "answers", "beats down", "beats up")]
        self.plans, self.answers = self.channels[:2]
        # TCP loses and repeats nothing. A plan that is lost, repeated or overtaken stands for a rank out of step.
        self.plans.exposed = lambda packet: packet.data.startswith(MESSAGE)
        self.slow: Fault | None = None
        self._systems = system, SimSystem(self.follower)
        self._clock = clock
        self._options = options
        self._target = target
        self._ledger = ledger
        self._trace = trace
        self._sockets: list[SimSocket] = []  # of rank 1
        self._leader: RankGroup | None = None
        self._following = self._ended = False
        self._killed: Fault | None = None
        self._hurt_before = self._hindered_ms = self._hindered_until_ns = 0

    def form(self) -> Target:
        """Start rank 1, meet it, and load the target. Call this in rank 0's thread. Raises GroupBrokenError."""
        work = self._connect(*self.channels[:2])
        beats = self._connect(*self.channels[2:])
        self._sockets = [work[1], beats[1]]
        self._killed = None
        self._hurt_before = self.plans.hurt.total()
        self.follower.alive = True
        self._following = True
        self._ended = False
        self._systems[1].spawn(lambda: self._follow(self._group(1, work[1], beats[1])), "rank 1")
        group = self._leader = self._group(0, work[0], beats[0])
        group.connect("tcp", "cpu")
        config = self._target.config
        sampler = self._options.sampler
        return group_target.lead(group, config, sampler, self._load, self._options.context_max)

    def disband(self) -> None:
        """Close a broken group in rank 0's thread, and check that rank 1 notices that by itself and exits."""
        assert self._leader is not None
        self._leader.close()
        if not self._systems[0].wait(lambda: not self._following, EXIT_S):
            self._ledger.violate("not_live", f"{self.follower.name} outlives its group")

    def kill(self, fault: Fault) -> None:
        """SIGKILL to rank 1. The fault is verified when rank 0 ends the group."""
        if self._following and not self._ended:
            fault.injected = True
            self._killed = fault
            self.stop()
            self._exited()

    def stop(self) -> None:
        self.follower.kill()
        self._systems[1].stop()

    def hinder(self, ms: int) -> None:
        """A fault holds a rank or a connection up for so long. Those that follow each other closely add up."""
        if not self._is_hindered():
            self._hindered_ms = 0
        self._hindered_ms += ms
        self._hindered_until_ns = max(self._hindered_until_ns, self._clock.now_ns) + ms * MS

    def _is_hindered(self) -> bool:
        # Silence is noticed a deadline later, and a time-out then waits as long again for the other rank's reason.
        return self._clock.now_ns < self._hindered_until_ns + (2 * self._options.rank_deadline_ms + SLACK_MS) * MS

    def _connect(self, down: Channel, up: Channel) -> tuple[SimSocket, SimSocket]:
        first = SimSocket(self._systems[0], down.send)
        second = SimSocket(self._systems[1], up.send)
        first.peer, second.peer = second, first
        return first, second

    def _group(self, rank: int, *sockets: SimSocket) -> RankGroup:
        work, beats = ([Connection(cast(socket, one), 1 - rank)] for one in sockets)
        membership = Membership(rank, "simulated", ["node0", "node1"], work, beats)
        group = RankGroup(membership, LOAD_DEADLINE_S, self._options.rank_deadline_ms / 1000, self._systems[rank])
        group.heartbeats.on_end(self._check_end)
        return group

    def _follow(self, group: RankGroup) -> None:
        with suppress(GroupBrokenError):
            group.connect("tcp", "cpu")
            group_target.follow(group, self._target.config, self._options.sampler, self._load)
        group.close()
        self._exited()

    def _exited(self) -> None:
        for one in self._sockets:
            one.close()
        self._following = False
        self._systems[0].changed()

    def _load(self, _positions: int, share: Share) -> Target:
        part = self._target.share(share, self._compute, lambda: self._ended)
        return add_states(part, self._options, self._ledger)

    def _compute(self, rank: int) -> None:
        if rank and (fault := self.slow) is not None:
            fault.hit()
            self.hinder(fault.amount // 2)
            self._systems[1].sleep(fault.amount // 2 / 1000)

    def _check_end(self, reason: str) -> None:
        """The first rank that ends the group must have a reason."""
        if self._ended:
            return
        self._ended = True
        self._trace.emit("group_ended", self.follower.name, reason)
        self._ledger.counts["groups_ended"] += 1
        held_up = self._is_hindered() and self._hindered_ms + SLACK_MS >= self._options.rank_deadline_ms
        if self._killed is not None:
            self._killed.verified = True
        elif not held_up and self.plans.hurt.total() == self._hurt_before:
            self._ledger.violate("unexplained", f"a healthy group has ended: {reason}")

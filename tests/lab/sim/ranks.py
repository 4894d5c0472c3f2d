"""Ranks that share a target: the production `RankGroup` and its heartbeats on simulated TCP.

A group repairs nothing: it ends, and its requests fail or move to another target. So what is checked is that no wrong
token comes out before that, that all ranks end, and that a group never ends without a fault that is reason enough.
`tensor_parallel` and `stages` say how the ranks divide the target.
"""

from abc import ABC, abstractmethod
from contextlib import suppress
from functools import partial
from socket import socket
from typing import cast

from dspark.errors import GroupBrokenError
from dspark.models.segments import Target
from dspark.parallel.connection import RankConnection
from dspark.parallel.group import RankGroup
from dspark.parallel.rendezvous import Membership
from tests.lab.sim.clock import VirtualClock
from tests.lab.sim.faults import Fault
from tests.lab.sim.follower_rank import FollowerRank, MakeChannel, Sockets
from tests.lab.sim.ledger import Ledger
from tests.lab.sim.options import Options
from tests.lab.sim.system import SimSystem
from tests.lab.sim.toy_target import ToyTarget
from tests.lab.sim.trace import Trace

LOAD_DEADLINE_S = 5.0
EXIT_S = 30.0


class Ranks(ABC):
    """The successive groups of the host `name`, which runs on `system`. `target` is the whole model."""

    answers_are_messages: bool
    """Whether the other ranks answer with messages, which a fault can lose, repeat or reorder as it does plans."""

    def __init__(
        self,
        name: str,
        system: SimSystem,
        clock: VirtualClock,
        options: Options,
        target: ToyTarget,
        make_channel: MakeChannel,
        ledger: Ledger,
        trace: Trace,
    ) -> None:
        self.followers = [
            FollowerRank(name, rank, clock, options.rank_deadline_ms, make_channel) for rank in range(1, options.ranks)
        ]
        self._name = name
        self._system = system
        self._options = options
        self._target = target
        self._ledger = ledger
        self._trace = trace
        self._leader: RankGroup | None = None
        self._has_ended = False

    @abstractmethod
    def _lead(self, group: RankGroup) -> Target:
        """Load the target on rank 0."""

    @abstractmethod
    def _follow(self, group: RankGroup) -> None:
        """Run the production loop of another rank."""

    def form(self) -> Target:
        """Start the other ranks, and load the target. Call this in rank 0's thread. Raises GroupBrokenError."""
        self._has_ended = False
        sockets = {
            follower.rank: follower.start(self._system, partial(self._run_follower, follower))
            for follower in self.followers
        }
        self._leader = self._join_group(0, self._system, sockets)
        return self._lead(self._leader)

    def disband(self) -> None:
        """Close a broken group in rank 0's thread, and check that all its other threads end by themselves."""
        assert self._leader is not None
        self._leader.close()
        if not self._system.wait(lambda: not self._list_survivors(), EXIT_S):
            self._ledger.violate("not_live", f"{self._list_survivors()} outlive the group of {self._name}")

    def kill(self, follower: FollowerRank, fault: Fault) -> None:
        """Send SIGKILL to a rank. The fault is verified when the group ends."""
        if follower.is_running and not self._has_ended:
            fault.injected = True
            follower.killed_by = fault
            follower.kill()
            self._exit(follower)

    def stop(self) -> None:
        for follower in self.followers:
            follower.kill()

    def _join_group(self, rank: int, system: SimSystem, sockets_by_peer: dict[int, Sockets]) -> RankGroup:
        work = [RankConnection(cast(socket, ends.work), peer) for peer, ends in sockets_by_peer.items()]
        heartbeats = [RankConnection(cast(socket, ends.heartbeats), peer) for peer, ends in sockets_by_peer.items()]
        hosts = [f"node{number}" for number in range(self._options.ranks)]
        membership = Membership(rank, "simulated", hosts, work, heartbeats)
        group = RankGroup(membership, LOAD_DEADLINE_S, self._options.rank_deadline_ms / 1000, system)
        group.heartbeats.on_end(partial(self._check_end, group))
        return group

    def _run_follower(self, follower: FollowerRank, sockets: Sockets) -> None:
        group = self._join_group(follower.rank, follower.system, {0: sockets})
        with suppress(GroupBrokenError):
            self._follow(group)
        group.close()
        self._exit(follower)

    def _exit(self, follower: FollowerRank) -> None:
        follower.close_sockets()
        self._system.changed()

    def _list_survivors(self) -> list[str]:
        """Return the other ranks that still run or have a thread, and rank 0's threads besides the engine's."""
        ranks = [follower.name for follower in self.followers if follower.is_running or follower.system.threads]
        _engine, *group_threads = self._system.threads
        return ranks + group_threads

    def _check_end(self, group: RankGroup, reason: str) -> None:
        """Check that the first rank that ends the group has a reason. Only rank 0 can see the faults of all others."""
        if self._has_ended:
            return
        self._has_ended = True
        self._trace.emit("group_ended", self._name, reason)
        self._ledger.counts["groups_ended"] += 1
        for follower in self.followers:
            if follower.killed_by is not None:
                follower.killed_by.verified = True
        if not any(follower.is_hurt for follower in self.followers if group.rank in (0, follower.rank)):
            self._ledger.violate("unexplained", f"a healthy group has ended: {reason}")

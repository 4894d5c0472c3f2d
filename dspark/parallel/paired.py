"""Forms a `RankGroup` over sockets that paired machines have connected, which may be TLS sockets after their handshake.

*Paired machines* are a server and the machines that run `dspark join` for it. Here they share one model as ranks.
The group owns the sockets, and all its traffic goes through them, so it needs no `RankGroup.connect`.

Networks at home have outages, and a new group would lose the whole KV cache. So a group that has loaded
tolerates `COMPUTING_SILENCE_S` without heartbeats while no request waits for the silent machine. Once a request waits,
the shorter `step_deadline_s` applies.
"""

import socket
from collections.abc import Sequence
from functools import partial

from dspark.parallel.connection import RankConnection
from dspark.parallel.group import RankGroup
from dspark.parallel.heartbeats import Heartbeats
from dspark.parallel.rendezvous import Membership
from dspark.process.health import progress
from dspark_proto.join.session import COMPUTING_SILENCE_S

_MAX_PLAN_BYTES = 1 << 28
"""The largest work description that rank 0 may send. It is lower here, since the machines have different owners."""
_STAY_AWAKE_S = 0.02
"""How long a tensor-parallel rank polls in an exchange before it sleeps. Waking up would slow the pass down."""


def form_ranks(
    rank: int,
    work: socket.socket,
    heartbeats: socket.socket,
    *,
    hosts: Sequence[str],
    epoch: str,
    weights: Sequence[int] | None = None,
    load_deadline_s: float,
    step_deadline_s: float,
) -> RankGroup:
    """Return one rank's view of two tensor-parallel ranks, which exchange partial sums in 16 bits.

    `work` and `heartbeats` are the sockets to the other rank, `hosts` the ranks' host names, and `epoch` the group's
    random id. `weights` gives the relative size of each rank's shard.
    """
    membership = _make_membership(rank, [(work, heartbeats)], hosts, epoch)
    silence_s = _max_load_silence_s(step_deadline_s)
    group = RankGroup(
        membership, load_deadline_s, step_deadline_s, compact=True, weights=weights, load_silence_s=silence_s
    )
    group.max_plan_bytes = _MAX_PLAN_BYTES
    group.on_start = partial(_tolerate_idle_silence, group.heartbeats)
    (connection,) = membership.work
    connection.stay_awake_s = _STAY_AWAKE_S
    connection.is_wait_excused = partial(group.excuse_silence, connection.peer)
    return group


def form_stages(
    rank: int,
    sockets: Sequence[tuple[socket.socket, socket.socket]],
    *,
    hosts: Sequence[str],
    epoch: str,
    load_deadline_s: float,
    step_deadline_s: float,
) -> RankGroup:
    """Return one rank's view of a group of pipeline stages.

    `sockets` has a (work, heartbeats) pair for each peer. Rank 0's peers are all other ranks in order. Every other
    rank's only peer is rank 0.
    """
    membership = _make_membership(rank, sockets, hosts, epoch)
    group = RankGroup(membership, load_deadline_s, step_deadline_s, load_silence_s=_max_load_silence_s(step_deadline_s))
    group.max_plan_bytes = _MAX_PLAN_BYTES
    group.on_start = partial(_tolerate_idle_silence, group.heartbeats)
    return group


def _tolerate_idle_silence(heartbeats: Heartbeats) -> None:
    heartbeats.idle_silence_s = COMPUTING_SILENCE_S


def _max_load_silence_s(step_deadline_s: float) -> float:
    """Return the silence after which a loading rank counts as frozen.

    A server's requests wait during this load, so the load deadline would be too long. The step deadline is too short,
    since a load may hold the GIL for seconds.
    """
    return max(step_deadline_s, progress.read_deadline_s())


def _make_membership(
    rank: int, sockets: Sequence[tuple[socket.socket, socket.socket]], hosts: Sequence[str], epoch: str
) -> Membership:
    peers = [0] if rank else range(1, len(hosts))
    work = [RankConnection(connected, peer) for (connected, _), peer in zip(sockets, peers, strict=True)]
    heartbeats = [RankConnection(connected, peer) for (_, connected), peer in zip(sockets, peers, strict=True)]
    return Membership(rank, epoch, list(hosts), work, heartbeats)

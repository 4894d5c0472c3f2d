"""Bounds of the transports that keep their own queues, and counts of what ran into them.

ZeroMQ has options of its own for the same things.

Every transport allows 5 s from connecting to the handshake or first frame. ZeroMQ queues 256 messages each way for a
slow peer. TCP, TLS and UCX queue 16 MiB beyond one frame (4 MiB at a worker on TCP), and hold at most 256 MiB of
received data for all connections. They end a connection that is silent for 10 minutes, and a worker gives up on a peer
that does not answer for 60 s.

When eight waits in a row were shorter than 400 µs, the next one polls for up to that long before it sleeps.
`LinkLimits.spin_us` sets the time, and 0 turns this off.
"""

from dataclasses import dataclass
from typing import Final

from ..limits import FRAME_BYTES_MAX
from .busy_poll import SPIN_US


@dataclass(frozen=True, slots=True)
class LinkLimits:
    """Bounds of a server and, where they apply, of a client.

    ``receive_bytes_max`` covers all connections together, ``queue_bytes_max`` what waits for one slow peer
    (beyond a single frame). A connection must bring its first whole frame within ``first_frame_ms``, and
    another at least every ``idle_ms``. ``spin_us`` is the longest spin before a sleep, 0 for none (see ``busy_poll``).
    ``staging_bytes`` is what UCX registers for each direction of each link, before its first frame. Its default
    holds four dense replies of five drafts at a vocabulary of 150,000.
    """

    frame_bytes_max: int = FRAME_BYTES_MAX
    connections_max: int = 64
    receive_bytes_max: int = 4 * FRAME_BYTES_MAX
    queue_bytes_max: int = 4 * 2**20
    first_frame_ms: int = 5_000
    idle_ms: int = 600_000
    spin_us: int = SPIN_US
    staging_bytes: int = 16 * 2**20


ROOMY: Final = LinkLimits(queue_bytes_max=LinkLimits().staging_bytes)
"""A client's, whose STEPs carry many MiB of a large target's taps, and UCX's, whose queue lies in its staging."""


@dataclass(slots=True)
class LinkCounters:
    """What a server has refused or ended since it started, by cause."""

    too_many_connections: int = 0
    bad_prefixes: int = 0
    overdue: int = 0

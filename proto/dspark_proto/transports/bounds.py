"""The limits of the TCP, TLS and UCX transports between a verifier and a draft worker, and counts of their violations.

ZeroMQ keeps its own queues, and is limited through its socket options instead.
"""

from dataclasses import dataclass
from typing import Final

from ..limits import FRAME_BYTES_MAX
from .busy_poll import SPIN_US


@dataclass(frozen=True, slots=True)
class LinkLimits:
    """The limits of a server and, where they apply, of a client."""

    frame_bytes_max: int = FRAME_BYTES_MAX
    connections_max: int = 64
    receive_bytes_max: int = 4 * FRAME_BYTES_MAX  # for all connections together
    queue_bytes_max: int = 4 * 2**20  # the send queue for one slow peer, beyond a single frame
    first_frame_ms: int = 5_000  # the timeout from connecting to the first whole frame
    idle_ms: int = 600_000  # the timeout between later frames
    spin_us: int = SPIN_US  # the longest busy-poll before a sleep, or 0 for none
    staging_bytes: int = 16 * 2**20
    """What UCX registers for each direction of a link, before its first frame.

    The default holds four dense replies of five drafts at a vocabulary of 150,000.
    """


LARGE_QUEUE_LIMITS: Final = LinkLimits(queue_bytes_max=LinkLimits().staging_bytes)
"""The limits for clients, which send many MiB of hidden states, and for UCX, which queues in its registered memory."""


@dataclass(slots=True)
class LinkCounters:
    """What a server has refused or ended since it started, by cause."""

    too_many_connections: int = 0
    bad_prefixes: int = 0  # connections that sent an invalid header, or a frame too large for the limits
    overdue: int = 0  # connections that timed out

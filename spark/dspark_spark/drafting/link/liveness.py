"""What a link has seen of its worker's health, and the PINGs that it sends while it waits for a round.

A worker that was killed is noticed when such a PING cannot be sent, long before the round's deadline.
"""

from __future__ import annotations

import math

from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_spark.drafting.link.channel import Channel

PROBE_MS = 50


class Liveness:
    """The figures by which a pool compares workers."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.others_load = 0.0  # share of the worker that other verifiers held at its last PONG, 0 to 1
        self.failures = 0  # exceptions that nobody foresaw, since the worker answered a round
        self.late_rounds = 0  # in a row, over all leases, since this worker process answered one
        self.probed_ns = 0  # when the last STEP or probe left

    def answered(self) -> None:
        """The worker has answered a round."""
        self.failures = self.late_rounds = 0

    def probe(self, now: int) -> None:
        """Send a PING if the last STEP or probe is `PROBE_MS` old."""
        if now - self.probed_ns >= PROBE_MS * NANOSECONDS_PER_MS:
            self.probed_ns = now
            self._channel.tell(self._channel.connection.ping, now)

    def wait_ms(self, until: int, now: int) -> int:
        """How long to sleep in the socket: to the deadline, but not past the connection's own timers (heartbeats)."""
        timer = self._channel.connection.next_deadline_ns()
        return max(0, math.ceil((min(until, timer or until) - now) / 1e6))

"""Measures a link's round-trip time while the engine is idle.

Heartbeats cannot do that, because their PONG stays unread until the engine has finished a sleep or a forward pass.
"""

from collections import deque
from collections.abc import Callable

from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_spark.drafting.leases import NS
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.guard import contained

EVERY_S = 3
LONGEST_S = 0.5
"""The longest wait for a PONG. The other links are not polled meanwhile."""
SLICE_MS = 1
"""The longest time that a measurement delays a new request."""
KEPT = 3
"""The number of samples whose minimum is reported. The others may have waited for a busy worker or for a core."""


class RoundTripProbe:
    """The round-trip probe of one link. `receive` polls it with a timeout in milliseconds, and `fail` restarts it."""

    def __init__(
        self, channel: LinkChannel, receive: Callable[[int], object], fail: Callable[[Exception], None]
    ) -> None:
        self._channel = channel
        self._receive = receive
        self._fail = fail
        self._times: deque[float] = deque(maxlen=KEPT)
        self._due_ns = 0

    def fail(self, error: Exception) -> None:
        self._fail(error)

    @contained(True)
    def take(self, is_idle: Callable[[], bool]) -> bool:
        """Send a PING and wait for its PONG, for as long as the engine has nothing else to do; False if none is due."""
        channel = self._channel
        health = self._channel.health
        if not channel.up or (began := channel.now_ns()) < self._due_ns or health.totals.place == "own":
            return False
        self._due_ns = began + EVERY_S * NS
        channel.tell(channel.connection.ping, began)
        nonce = channel.connection.ping_nonce
        while channel.up and is_idle() and channel.now_ns() - began < LONGEST_S * NS:
            self._receive(SLICE_MS)
            if health.pong_nonce == nonce:
                self._times.append(round((channel.now_ns() - began) / NANOSECONDS_PER_MS, 2))
                health.round_trip_ms = min(self._times)
                break
        return True

"""Times a link's round trip while the engine is idle.

A heartbeat cannot: its PONG lies unread until the engine's next look, behind a sleep or a pass.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_spark.drafting.leases import NS
from dspark_spark.drafting.link.channel import Channel
from dspark_spark.drafting.link.guard import contained

EVERY_S, LONGEST_S = 3, 0.5
"""The other links are not looked at meanwhile."""
SLICE_MS = 1
"""A request that comes meanwhile waits so long."""
KEPT = 3
"""The quickest of so many counts: the others may have waited for a busy worker, or for a core."""


class Sounding:
    """receive: takes what arrives within so many milliseconds. fail: the link's."""

    def __init__(self, channel: Channel, receive: Callable[[int], object], fail: Callable[[Exception], None]) -> None:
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

"""Measures the round-trip time to a draft worker while the engine is idle, with a PING and its reply, the PONG.

The regular heartbeats cannot do that: their PONG stays unread until the engine has finished a sleep or a forward pass.
"""

from collections import deque
from collections.abc import Callable

from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_spark.drafting.leases import NS_PER_S
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.guard import restart_link_on_error

PROBE_INTERVAL_S = 3
PONG_TIMEOUT_S = 0.5
"""The longest wait for a PONG. The other links are not polled meanwhile."""
POLL_SLICE_MS = 1
"""The longest time that a measurement delays a new request."""
RECENT_SAMPLES = 3
"""The number of samples whose minimum is reported. The others may have waited for a busy worker or for a core."""


class RoundTripProbe:
    """The round-trip probe of one link. `receive` polls it with a timeout in milliseconds, and `fail` restarts it."""

    def __init__(
        self, channel: LinkChannel, receive: Callable[[int], object], fail: Callable[[Exception], None]
    ) -> None:
        self._channel = channel
        self._receive = receive
        self._fail = fail
        self._samples_ms: deque[float] = deque(maxlen=RECENT_SAMPLES)
        self._due_ns = 0

    def fail(self, error: Exception) -> None:
        self._fail(error)

    @restart_link_on_error(otherwise=True)
    def measure_if_due(self, is_idle: Callable[[], bool]) -> bool:
        """Take a measurement if one is due, and return whether it was. Give up as soon as the engine has work."""
        channel = self._channel
        health = self._channel.health
        is_local_worker = health.totals.place == "own"
        if not channel.up or (began_ns := channel.now_ns()) < self._due_ns or is_local_worker:
            return False
        self._due_ns = began_ns + PROBE_INTERVAL_S * NS_PER_S
        channel.build_and_send(channel.connection.ping, began_ns)
        nonce = channel.connection.ping_nonce
        while channel.up and is_idle() and channel.now_ns() - began_ns < PONG_TIMEOUT_S * NS_PER_S:
            self._receive(POLL_SLICE_MS)
            if health.pong_nonce == nonce:
                self._samples_ms.append(round((channel.now_ns() - began_ns) / NANOSECONDS_PER_MS, 2))
                health.round_trip_ms = min(self._samples_ms)
                break
        return True

"""Paces a model's download to a paired machine, so that it does not delay the draft tokens on the same link.

A *link* is the tunnel between a server and that machine.

All streams of a link travel in one TCP connection. A transfer that used its whole flow-control window would queue
more than a second of data at 30 Mbit/s, and every round behind that queue would miss its deadline.

So a transfer sends one burst, follows it with a PING, and waits for the PONG. The time that this takes shows how long
the queue was, and sets the size of the next burst. Peers of all releases answer a PING.

A change of latency can be mistaken for a change of the queue. That error is short-lived, because a stream carries a
file's piece of at most 16 MiB, and the next stream measures anew.
"""

import math

from dspark_proto.join.messages import DRAFTS, WINDOW_BYTES
from dspark_proto.join.session import JoinSession

MIN_BURST_BYTES = 16 << 10
MAX_QUEUEING_DELAY_S = 0.02
"""The time for which a burst may hold up a round. A lower limit would leave the link idle more often."""


class TransferPacer:
    """Limits what one stream may send while its link also carries drafts."""

    def __init__(self, session: JoinSession) -> None:
        self._session = session
        self._burst_bytes = MIN_BURST_BYTES
        self._sent_bytes = 0
        """The part of the current burst that has been sent."""
        self._awaited_ping: int | None = None
        self._pinged_at_s = 0.0
        self._base_round_trip_s = math.inf

    @property
    def allowed_bytes(self) -> int:
        """The number of bytes that may be sent now. Only `record_sent` can bring it to zero."""
        if self._awaited_ping is not None:
            return 0
        if not self._session.carries(DRAFTS):
            return WINDOW_BYTES
        return self._burst_bytes - self._sent_bytes

    def record_sent(self, size_bytes: int, now_s: float) -> None:
        """Count bytes that the stream has sent, and end the burst if it is complete."""
        if not self._session.carries(DRAFTS):
            return
        self._sent_bytes += size_bytes
        if self._sent_bytes >= self._burst_bytes:
            self._awaited_ping = self._session.send_ping()
            self._pinged_at_s = now_s

    def update(self, now_s: float) -> None:
        """Begin the next burst if the peer has received the last one."""
        if self._awaited_ping is None or self._session.last_answered_ping < self._awaited_ping:
            return
        self._awaited_ping = None
        self._sent_bytes = 0
        self._resize_burst(now_s - self._pinged_at_s)

    def _resize_burst(self, round_trip_s: float) -> None:
        """Halve the burst if it has caused too much queueing delay, and double it if it has caused little."""
        # The smallest burst causes almost no queueing, so its round trip is the base latency even if that has risen.
        if self._burst_bytes == MIN_BURST_BYTES or round_trip_s < self._base_round_trip_s:
            self._base_round_trip_s = round_trip_s
        queueing_delay_s = round_trip_s - self._base_round_trip_s
        if queueing_delay_s > MAX_QUEUEING_DELAY_S:
            self._burst_bytes = max(self._burst_bytes // 2, MIN_BURST_BYTES)
        elif 2 * queueing_delay_s < MAX_QUEUEING_DELAY_S:
            self._burst_bytes = min(2 * self._burst_bytes, WINDOW_BYTES)

"""Tracks a draft worker's health and load, and sends it PINGs while the engine waits for its drafts.

A worker that was killed is noticed when such a PING cannot be sent, long before the deadline of the *round*, which is
the request for drafts (a STEP message).

Each PONG reports the share of the worker's slots that is in use. Several verifiers may share a worker, so this
verifier's share at the time of the PING is subtracted to get the others' load.
"""

import math
from collections import deque
from typing import NamedTuple

from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.slot_table import LinkSlotTable

PROBE_MS = 50  # the interval between PINGs while the engine waits
PINGS_KEPT = 64
"""The number of latest PINGs to which a PONG can still be matched."""
FULL_PERMILLE = 1000


class _Ping(NamedTuple):
    """A PING, and the state of this link when it was sent."""

    nonce: int
    own_share: float  # the share of the worker's slots that this link held
    open_balance: int  # slots opened minus slots freed, from `LinkSlotTable`


class LinkLiveness:
    """Keeps the channel's `health` up to date."""

    def __init__(self, channel: LinkChannel, slots: LinkSlotTable) -> None:
        self._channel = channel
        self._slots = slots
        self._pings = deque([_Ping(nonce=0, own_share=0.0, open_balance=0)], maxlen=PINGS_KEPT)
        self.probed_ns = 0  # when the last STEP or probe was sent

    def answered(self) -> None:
        """Reset the counts of failures, because the worker has answered a round."""
        self._channel.health.failures = self._channel.health.late_rounds = 0

    def probe(self, now: int) -> None:
        """Send a PING if the last STEP or probe is `PROBE_MS` old."""
        if now - self.probed_ns >= PROBE_MS * NANOSECONDS_PER_MS:
            self.probed_ns = now
            self._ping(now)

    def refresh_load(self, now: int) -> None:
        """Ask a full worker for its load if it may have room again, rather than wait for the next heartbeat."""
        if self._slots.is_load_outdated:
            self._slots.is_load_outdated = False
            self._ping(now)

    def _ping(self, now: int) -> None:
        self._channel.build_and_send(self._channel.connection.ping, now)
        self.record_ping()

    def record_ping(self) -> None:
        """Record this link's share of the worker if a PING was just sent, since its PONG will count that share."""
        nonce = self._channel.connection.ping_nonce
        if nonce != self._pings[-1].nonce:
            own_share = len(self._slots.by_wire_slot) / max(1, self._slots.capacity)
            self._pings.append(_Ping(nonce, own_share, self._slots.open_balance))

    def record_pong(self, nonce: int, load_permille: int) -> None:
        """Record the other verifiers' load: the reported load, less this link's share at the matching PING."""
        self._channel.health.pong_nonce = nonce
        for ping in reversed(self._pings):
            if ping.nonce == nonce:
                self._channel.health.others_load = max(0.0, load_permille / FULL_PERMILLE - ping.own_share)
                self._slots.open_balance_when_full = ping.open_balance if load_permille == FULL_PERMILLE else None
                return

    def wait_ms(self, until_ns: int, now_ns: int) -> int:
        """Return how long the socket may be polled: up to `until_ns`, but not past the next heartbeat timer."""
        next_timer_ns = self._channel.connection.next_deadline_ns()
        return max(0, math.ceil((min(until_ns, next_timer_ns or until_ns) - now_ns) / 1e6))

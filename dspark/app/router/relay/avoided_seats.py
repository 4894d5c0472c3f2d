"""The replicas that have failed or refused a request, which the router is asked to avoid when it is sent again.

The router's own choice would often be the same replica again: it has the request's conversation, and one that refuses
everything has the fewest open requests.
"""

from __future__ import annotations

from dspark.app.forwarding.exchange import Exchange
from dspark.app.router import config

_SEAT_HEADER = config.SEAT_HEADER.encode()
_AVOID_HEADER = config.AVOID_HEADER.encode()


class AvoidedSeats:
    """The seats to avoid during one search for a replica. The router chooses one of them only if no other is up."""

    def __init__(self) -> None:
        self.futile_count = 0
        """The number of times that an unfit replica was chosen again, because no other was left."""
        self._unfit: set[bytes] = set()
        self._busy: set[bytes] = set()

    def add_unfit(self, answer: Exchange) -> None:
        """Avoid the replica that gave this answer for the rest of the search."""
        seat = answer.headers.get(_SEAT_HEADER, b"")
        if seat not in self._unfit:
            self._unfit.add(seat)
        elif self._busy:
            self._busy.clear()
        else:
            self.futile_count += 1

    def add_busy(self, answer: Exchange) -> None:
        """Avoid the replica that gave this answer until all others have been tried."""
        seat = answer.headers.get(_SEAT_HEADER, b"")
        if seat in self._busy or seat in self._unfit:
            self._busy.clear()
        else:
            self._busy.add(seat)

    def as_headers(self) -> dict[bytes, bytes]:
        seats = (self._unfit | self._busy) - {b""}  # the router's own refusals name no seat
        return {_AVOID_HEADER: b",".join(seats)} if seats else {}

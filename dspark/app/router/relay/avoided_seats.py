"""The replicas that have failed or refused a request, which the router is asked to avoid when it is sent again.

The router's own choice would often be the same replica again: it has the request's conversation, and one that refuses
everything has the fewest open requests.
"""

import uuid

from dspark.app.forwarding.exchange import Exchange
from dspark.app.router import config

_SEAT_HEADER = config.SEAT_HEADER.encode()
_AVOID_HEADER = config.AVOID_HEADER.encode()
_ATTEMPT_HEADER = config.ATTEMPT_HEADER.encode()


class AvoidedSeats:
    """The seats to avoid during one search for a replica. The router chooses one of them only if no other is up."""

    def __init__(self) -> None:
        self.futile_count = 0
        """The number of times that an unfit replica was chosen again, because no other was left."""
        self._unfit: set[bytes] = set()
        self._busy: set[bytes] = set()
        self._attempt_id = uuid.uuid4()

    def add_unfit(self, answer: Exchange) -> None:
        """Avoid the replica that gave this answer for the rest of the search."""
        seat = self._end_attempt(answer)
        if seat not in self._unfit:
            self._unfit.add(seat)
        elif self._busy:
            self._busy.clear()
        else:
            self.futile_count += 1

    def add_busy(self, answer: Exchange) -> None:
        """Avoid the replica that gave this answer until all others have been tried."""
        seat = self._end_attempt(answer)
        if seat in self._busy or seat in self._unfit:
            self._busy.clear()
        else:
            self._busy.add(seat)

    def as_headers(self) -> dict[bytes, bytes]:
        """Return the headers for the next attempt."""
        headers = {_ATTEMPT_HEADER: str(self._attempt_id).encode()}
        seats = (self._unfit | self._busy) - {b""}  # the router's own refusals name no seat
        if seats:
            headers[_AVOID_HEADER] = b",".join(seats)
        return headers

    def _end_attempt(self, answer: Exchange) -> bytes:
        """Return the seat that an answer names, or b"", and choose the id of the next attempt.

        A replica that dies during an upload can leave the relay without any answer. The id then stays, which makes the
        router avoid the replica that it gave that id to.
        """
        seat = answer.headers.get(_SEAT_HEADER, b"")
        if seat:
            self._attempt_id = uuid.uuid4()
        return seat

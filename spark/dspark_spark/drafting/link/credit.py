"""Sends the context of a link's leases as far as the worker's credit goes, and notices when credit stays away.

The credit of a CONTEXT frame that was lost never comes back, so a link that is granted too little for too long starts
over. The worker may only be slow, so the same process gets twice the time after each new start.
"""

from __future__ import annotations

from dspark_proto import (
    Cause,
    LocalProtocolError,
)
from dspark_proto.limits import NANOSECONDS_PER_MS, SILENT_HEARTBEATS
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.link.channel import BULK_BYTES, Channel

PIECE_ROWS = 256
"""Rows that are offered at a time: those that lie in scattered blocks are copied, also where credit then ends."""


class ContextCredit:
    """Watches the credit; the connection counts it."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        row_bytes = channel.connection.parameters.compatibility.tap_row_bytes
        self._piece_rows = max(1, min(PIECE_ROWS, BULK_BYTES // max(1, row_bytes)))
        self.starvations = 0  # new starts for lack of credit, with this worker process
        self.allowance: int | None = None  # rows that the engine lets go out, whatever the credit
        self._starved_ns: int | None = None  # since when there has been too little
        self._granted = 0  # rows granted since then
        self._starves = False

    def reset(self) -> None:
        """The connection has ended, and its lack of credit with it."""
        self._starved_ns, self._starves = None, False

    def pace(self, rows: int | None) -> None:
        """Until the next call, send at most so many rows; None for no limit."""
        self.allowance = rows

    def granted(self, rows: int) -> None:
        """The worker has raised its limit by `rows`."""
        self._granted += rows

    def check(self) -> None:
        """End the link if it has waited too long for credit."""
        if self._starves:
            self.starvations += 1
            self._channel.down("no_credit")

    def feed(self, lease: DraftLease) -> None:
        """Send all rows that the worker lacks, if it holds the lease."""
        if self._channel.up and lease.open and not lease.lost:
            self.send(lease, keep=0)

    def send(self, lease: DraftLease, keep: int) -> bool:
        """Send all but the last `keep` rows as CONTEXT; True when at most `keep` rows are left for the STEP."""
        wire = lease.open_slot()
        end = self._channel.connection.context_end(wire)
        if lease.restart or end < lease.start:
            if not self.restart(lease, Cause.REBALANCED):
                return False
            end = lease.start
        while lease.known - end > keep:
            if self.allowance == 0 or not self._channel.takes_bulk():
                return False
            stop = min(lease.known, end + min(self._piece_rows, self.allowance or PIECE_ROWS))
            try:
                sent = self._channel.connection.context(
                    wire, end, stop - end, lease.raw_taps(end, stop), lease.raw_tokens(end, stop)
                )
            except LocalProtocolError as error:
                return self._channel.refused(error)
            if not sent.rows:
                return self._starve()
            # One frame a message: a message has a bounded number of parts.
            if not all(self._channel.send([frame]) for frame in sent.frames):
                return False
            end += sent.rows
            if self.allowance is not None:
                self.allowance -= sent.rows
            if lease.known - end <= keep:
                self._starved_ns = None
        return True

    def restart(self, lease: DraftLease, cause: Cause) -> bool:
        """RESET the slot: its context is empty, and begins at the first tap that the lease still has."""
        lease.restart = lease.replied = False
        return self._channel.tell(self._channel.connection.reset, lease.wire, cause, lease.start, lease.start_digest)

    def _starve(self) -> bool:
        """Note that there is no credit, and whether that has lasted too long. Always False."""
        now, negotiated = self._channel.now_ns(), self._channel.connection.negotiated
        assert negotiated is not None
        if self._starved_ns is None:
            self._starved_ns, self._granted = now, 0
        patience_ms = SILENT_HEARTBEATS * negotiated.heartbeat_ms * 2 ** min(8, self.starvations)
        if now - self._starved_ns <= patience_ms * NANOSECONDS_PER_MS:
            return False
        # `check` ends the link later: the engine is choosing the leases of a STEP now, and needs them to stay open.
        self._starves = self._granted < negotiated.context_credit_rows
        self._starved_ns = None
        return False

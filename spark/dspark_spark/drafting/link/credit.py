"""Sends requests' contexts to a draft worker as fast as flow control allows, and notices when that stalls.

A *lease* is one request's claim on a slot of a draft worker. Its *context* is its tokens and its *taps*, the target's
hidden states that the drafter reads, with one *row* per position. *Credit* is the number of rows that the worker allows
to be sent. Words in capitals are messages of `proto/SPEC.md`.

A worker that takes *bare* tokens, which have no taps, gets the whole text, and taps only where it needs them.

The credit of a lost CONTEXT frame never comes back. So a connection that is granted too little for too long starts
over. The worker may only be slow, so the same process gets twice the time after each new start.
"""

from dspark_proto import (
    Cause,
    LocalProtocolError,
)
from dspark_proto.limits import CONTEXT_CHUNK_ROWS_MAX, NANOSECONDS_PER_MS, SILENT_HEARTBEATS
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.link.channel import BULK_BYTES, LinkChannel
from dspark_spark.drafting.link.kept_texts import KeptTexts

PIECE_ROWS = 256
"""The number of tokens offered at a time. Taps in scattered blocks are copied even if the credit then runs out."""


class CreditWatch:
    """Sends context within the credit, which the connection counts, and ends a link that gets no more."""

    def __init__(self, channel: LinkChannel) -> None:
        self._channel = channel
        row_bytes = channel.connection.parameters.compatibility.tap_row_bytes
        self._piece_rows = max(1, min(PIECE_ROWS, BULK_BYTES // max(1, row_bytes)))
        self.kept = KeptTexts()
        self.starvations = 0  # new starts for lack of credit, with this worker process
        self.allowance: int | None = None  # rows that the engine lets go out, whatever the credit
        self._short_of_credit_since_ns: int | None = None  # since when there has been too little
        self._granted_rows = 0  # rows granted since then
        self._must_end_link = False

    def reset(self) -> None:
        """Forget the lack of credit and the worker's cached texts, because the connection has ended."""
        self._short_of_credit_since_ns = None
        self._must_end_link = False
        self.kept.forget()

    def pace(self, rows: int | None) -> None:
        """Limit the context tokens sent until the next call. None means no limit."""
        self.allowance = rows

    def granted(self, rows: int) -> None:
        """Record that the worker has raised its limit by `rows`."""
        self._granted_rows += rows

    def check(self) -> None:
        """End the link if it has waited too long for credit."""
        if self._must_end_link:
            self.starvations += 1
            self._channel.down("no_credit")

    def feed(self, lease: DraftLease) -> None:
        """Send all rows that the worker lacks, if it holds the lease."""
        if self._channel.up and lease.open and not lease.lost:
            self.send(lease, keep=0)

    def send(self, lease: DraftLease, keep: int) -> bool:
        """Send all but the last `keep` rows as CONTEXT. Return whether at most `keep` are left for the STEP."""
        wire_slot = lease.open_slot()
        connection = self._channel.connection
        if self._has_gap(lease, connection.context_end(wire_slot)) and not self.restart(lease, Cause.REBALANCED):
            return False
        end = connection.context_end(wire_slot)
        taps_start = min(max(lease.start, lease.resumed), lease.known)
        opening_end = min(lease.opening_rows, taps_start)
        while lease.known - end > keep or end < taps_start:
            is_bare = opening_end <= end < taps_start or self._takes_any_text()
            max_rows = CONTEXT_CHUNK_ROWS_MAX if is_bare else min(self._piece_rows, self.allowance or PIECE_ROWS)
            chunk_end = min(
                end + max_rows, opening_end if end < opening_end else taps_start if end < taps_start else lease.known
            )
            if (self.allowance == 0 and not is_bare) or not self._channel.takes_bulk():
                return False
            try:
                taps = b"" if is_bare else lease.raw_taps(end, chunk_end)
                context_send = connection.context(
                    wire_slot, end, chunk_end - end, taps, lease.raw_tokens(end, chunk_end)
                )
            except LocalProtocolError as error:
                return self._channel.refused(error)
            if not context_send.rows:
                return self._note_no_credit()
            # One frame a message: a message has a bounded number of parts.
            if not all(self._channel.send([frame]) for frame in context_send.frames):
                return False
            end += context_send.rows
            if is_bare:
                continue
            if self.allowance is not None:
                self.allowance -= context_send.rows
            if lease.known - end <= keep:
                self._short_of_credit_since_ns = None
        return True

    def origin(self, lease: DraftLease) -> tuple[int, bytes]:
        """Return the position at which a new context of the lease begins, and the digest of the tokens before it."""
        if self._takes_whole_text():
            return lease.text_start, lease.scope
        return lease.start, lease.start_digest

    def restart(self, lease: DraftLease, cause: Cause) -> bool:
        """Send a RESET, which empties the worker's slot. The lease's remaining taps are then sent anew."""
        if lease.resumed:
            self.kept.forget()  # the worker may have failed for lack of them
        lease.restart = lease.replied = False
        lease.resumed = lease.drafted_at = 0
        return self._channel.tell(self._channel.connection.reset, lease.wire, cause, *self.origin(lease))

    def _has_gap(self, lease: DraftLease, end: int) -> bool:
        """Return whether the worker's context, which ends at `end`, cannot be continued with the lease's rows."""
        if lease.restart:
            return not self._takes_any_text()
        return end < lease.start and not self._takes_whole_text()

    def _takes_whole_text(self) -> bool:
        """Return whether tokens may be sent without taps. To an MTP head, such tokens would mean cached KV entries."""
        terms = self._channel.connection.negotiated
        return terms is not None and terms.bare_tokens and not terms.reads_final_norm

    def _takes_any_text(self) -> bool:
        """Return whether the worker reads only tokens, and takes a text of any length."""
        terms = self._channel.connection.negotiated
        return terms is not None and terms.bare_tokens and not terms.reads_taps

    def _note_no_credit(self) -> bool:
        """Note that there is no credit, and whether that has lasted too long. Always False."""
        now = self._channel.now_ns()
        negotiated = self._channel.connection.negotiated
        assert negotiated is not None
        if self._short_of_credit_since_ns is None:
            self._short_of_credit_since_ns = now
            self._granted_rows = 0
        patience_ms = SILENT_HEARTBEATS * negotiated.heartbeat_ms * 2 ** min(8, self.starvations)
        if now - self._short_of_credit_since_ns <= patience_ms * NANOSECONDS_PER_MS:
            return False
        # `check` ends the link later: the engine is choosing the leases of a STEP now, and needs them to stay open.
        self._must_end_link = self._granted_rows < negotiated.context_credit_rows
        self._short_of_credit_since_ns = None
        return False

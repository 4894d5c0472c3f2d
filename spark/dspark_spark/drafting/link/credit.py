"""Sends requests' contexts to a draft worker as fast as flow control allows, and notices when that stalls.

A lease's context is its tokens and its taps, with one *row* per position. *Credit* is the number of rows that the
worker allows to be sent. Words in capitals are messages of `proto/SPEC.md`.

A *bare* row is a token without taps. A worker that accepts them gets the whole text, and taps only where it needs them.

The worker never returns the credit for a CONTEXT frame that was lost. So a link that lacks credit for too long is
restarted. The worker may only be slow, so the timeout doubles with each restart, until the worker process changes.
"""

from dspark_proto import Cause, LocalProtocolError
from dspark_proto.limits import CONTEXT_CHUNK_ROWS_MAX, NANOSECONDS_PER_MS, SILENT_HEARTBEATS
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.link.channel import BULK_BYTES, LinkChannel
from dspark_spark.drafting.link.kept_texts import KeptTexts

PIECE_ROWS = 256
"""The most rows with taps in one send. They may be copied before the credit is checked, so more would waste time."""


class CreditWatch:
    """Sends context as far as the credit allows, and brings down a link that is starved of credit."""

    def __init__(self, channel: LinkChannel) -> None:
        self._channel = channel
        row_bytes = channel.connection.parameters.compatibility.tap_row_bytes
        self._piece_rows = max(1, min(PIECE_ROWS, BULK_BYTES // max(1, row_bytes)))
        self.worker_cache = KeptTexts()
        self.starvation_restarts = 0  # with this worker process
        self.paced_rows_left: int | None = None  # the rows that `pace` still allows, or None for no limit
        self._short_of_credit_since_ns: int | None = None
        self._granted_rows = 0  # the rows granted since that time
        self._must_end_link = False

    def reset(self) -> None:
        """Forget the lack of credit and the worker's cached texts, because the connection has ended."""
        self._short_of_credit_since_ns = None
        self._must_end_link = False
        self.worker_cache.forget()

    def pace(self, rows: int | None) -> None:
        """Limit the context tokens sent until the next call. None means no limit."""
        self.paced_rows_left = rows

    def granted(self, rows: int) -> None:
        """Record that the worker has raised its limit by `rows`."""
        self._granted_rows += rows

    def check(self) -> None:
        """End the link if it has waited too long for credit."""
        if self._must_end_link:
            self.starvation_restarts += 1
            self._channel.down("no_credit")

    def feed(self, lease: DraftLease) -> None:
        """Send all rows that the worker lacks, if it holds the lease."""
        if self._channel.up and lease.open and not lease.lost:
            self.send(lease, keep=0)

    def send(self, lease: DraftLease, keep: int) -> bool:
        """Send all but the last `keep` rows as CONTEXT. Return whether at most `keep` are left for the STEP."""
        wire_slot = lease.require_wire_slot()
        connection = self._channel.connection
        if self._has_gap(lease, connection.context_end(wire_slot)) and not self.restart(lease, Cause.REBALANCED):
            return False
        end = connection.context_end(wire_slot)  # the worker has all rows before this position
        # The rows before `opening_end` (attention sinks) and from `taps_start` on have taps. Those between are bare.
        taps_start = min(max(lease.start, lease.worker_cached_tokens), lease.context_end)
        opening_end = min(lease.opening_rows, taps_start)
        while lease.context_end - end > keep or end < taps_start:
            is_bare = opening_end <= end < taps_start or self._reads_only_tokens()
            max_rows = CONTEXT_CHUNK_ROWS_MAX if is_bare else min(self._piece_rows, self.paced_rows_left or PIECE_ROWS)
            chunk_end = min(end + max_rows, _section_end(end, opening_end, taps_start, lease.context_end))
            if (self.paced_rows_left == 0 and not is_bare) or not self._channel.can_send_bulk():
                return False
            try:
                taps = b"" if is_bare else lease.raw_taps(end, chunk_end)
                token_ids = lease.raw_tokens(end, chunk_end)
                context_send = connection.context(wire_slot, end, chunk_end - end, taps, token_ids)
            except LocalProtocolError as error:
                return self._channel.refused(error)
            if not context_send.rows:
                return self._record_no_credit()
            # Each frame is a message of its own, because a message has a bounded number of parts.
            if not all(self._channel.send([frame]) for frame in context_send.frames):
                return False
            end += context_send.rows
            if is_bare:
                continue
            if self.paced_rows_left is not None:
                self.paced_rows_left -= context_send.rows
            if lease.context_end - end <= keep:
                self._short_of_credit_since_ns = None
        return True

    def origin(self, lease: DraftLease) -> tuple[int, bytes]:
        """Return the position at which a new context of the lease begins, and the digest of the tokens before it."""
        if self._accepts_bare_rows():
            return lease.text_start, lease.scope
        return lease.start, lease.start_digest

    def restart(self, lease: DraftLease, cause: Cause) -> bool:
        """Send a RESET, which empties the worker's slot. The lease's remaining taps are then sent anew."""
        if lease.worker_cached_tokens:
            self.worker_cache.forget()  # the worker may have failed because it had evicted the text
        lease.needs_restart = lease.replied = False
        lease.worker_cached_tokens = lease.last_drafted_anchor = 0
        return self._channel.build_and_send(self._channel.connection.reset, lease.wire_slot, cause, *self.origin(lease))

    def _has_gap(self, lease: DraftLease, end: int) -> bool:
        """Return whether the worker's context, which ends at `end`, cannot be continued with the lease's rows."""
        if lease.needs_restart:
            return not self._reads_only_tokens()
        return end < lease.start and not self._accepts_bare_rows()

    def _accepts_bare_rows(self) -> bool:
        """Return whether tokens may be sent without taps. An MTP head would take such tokens for cached ones."""
        negotiated = self._channel.connection.negotiated
        return negotiated is not None and negotiated.bare_tokens and not negotiated.reads_final_norm

    def _reads_only_tokens(self) -> bool:
        """Return whether the worker reads only tokens, and takes a text of any length."""
        negotiated = self._channel.connection.negotiated
        return negotiated is not None and negotiated.bare_tokens and not negotiated.reads_taps

    def _record_no_credit(self) -> bool:
        """Record that there is no credit, and flag the link if that has lasted too long. Always return False."""
        now = self._channel.now_ns()
        negotiated = self._channel.connection.negotiated
        assert negotiated is not None
        if self._short_of_credit_since_ns is None:
            self._short_of_credit_since_ns = now
            self._granted_rows = 0
        patience_ms = SILENT_HEARTBEATS * negotiated.heartbeat_ms * 2 ** min(8, self.starvation_restarts)
        if now - self._short_of_credit_since_ns <= patience_ms * NANOSECONDS_PER_MS:
            return False
        # `check` ends the link later: the engine is choosing the leases of a STEP now, and needs them to stay open.
        self._must_end_link = self._granted_rows < negotiated.context_credit_rows
        self._short_of_credit_since_ns = None
        return False


def _section_end(position: int, opening_end: int, taps_start: int, context_end: int) -> int:
    if position < opening_end:
        return opening_end
    if position < taps_start:
        return taps_start
    return context_end

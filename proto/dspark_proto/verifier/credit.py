"""The verifier's flow control for CONTEXT messages, and their encoding (SPEC.md 7.2).

A CONTEXT has one *row* per position: its taps, its token id, or both. *Credit* is the total number of rows that the
verifier may have sent since ACCEPT, over all slots. The drafter raises it in PONGs. It only grows, so a PONG that is
lost, late or repeated does no harm. *Bare* rows have only token ids, and need no credit.
"""

from dataclasses import dataclass

from ..bodies import TOKEN_BYTES, describe
from ..buffers import Buffer, byte_view
from ..connection_state import ConnectionState
from ..events import CreditGranted, VerifierEvent
from ..frame import encode_frame
from ..limits import CONTEXT_CHUNK_BYTES, CONTEXT_CHUNK_ROWS_MAX
from ..messages import Context
from ..negotiation import Negotiated
from ..prefix import Key
from ..registry import DTYPE_BYTES, BodyKind, Dtype, ErrorCode
from ..slots import VerifierSlot, check_context, check_owner, check_session, check_taps, checked_tokens, require
from ..states import VerifierState


@dataclass(frozen=True, slots=True)
class ContextSend:
    """The frames of one ``context`` call, and how many of the offered rows the credit has allowed."""

    frames: tuple[memoryview, ...]
    rows: int


class VerifierCredit:
    """Keeps ``rows_sent`` within ``limit``, which the drafter raises in its PONGs."""

    def __init__(self, shared: ConnectionState[VerifierState]) -> None:
        self._shared = shared
        self.limit = 0
        self.rows_sent = 0

    def start(self, terms: Negotiated) -> None:
        """Reset the counts for a new connection, which begins with the negotiated credit."""
        self.limit = terms.context_credit_rows
        self.rows_sent = 0

    def grant(self, limit: int) -> list[VerifierEvent]:
        """Take the limit of a PONG, if it is higher."""
        if limit <= self.limit:
            return []
        rows = limit - self.limit
        self.limit = limit
        return [CreditGranted(rows)]

    def send(
        self, slot: VerifierSlot, first_position: int, rows: int, taps: Buffer, token_ids: Buffer | None
    ) -> ContextSend:
        """Return CONTEXT frames for as many of ``rows`` as the credit covers."""
        terms = self._shared.terms()
        check_session(slot, slot.session, "CONTEXT")
        check_owner(slot, slot.session, slot.generation, "CONTEXT")
        check_context(slot, first_position)
        taps_view = byte_view(taps)
        is_bare = terms.bare_tokens and not taps_view
        check_taps(taps_view, 0 if is_bare else rows, terms, "CONTEXT")
        tokens_view = None if token_ids is None else byte_view(token_ids)
        if tokens_view is not None:
            require(len(tokens_view) == rows * TOKEN_BYTES, ErrorCode.WRONG_SIZE, "CONTEXT.token_ids", "int32 [rows]")
        allowed_rows = rows if is_bare else min(rows, self.limit - self.rows_sent)
        if terms.reads_tokens or is_bare:
            checked_tokens(tokens_view or b"", rows, terms, "CONTEXT")  # the ids are required, and must be in range
        row_bytes = terms.tap_row_bytes if taps_view else TOKEN_BYTES
        rows_per_frame = max(1, min(CONTEXT_CHUNK_ROWS_MAX, CONTEXT_CHUNK_BYTES // row_bytes))
        frames = [
            self._context_frame(slot, start, min(rows_per_frame, allowed_rows - start), taps_view, tokens_view)
            for start in range(0, allowed_rows, rows_per_frame)
        ]
        self.rows_sent += 0 if is_bare else allowed_rows
        slot.context_end += allowed_rows
        return ContextSend(tuple(frames), allowed_rows)

    def _context_frame(
        self, slot: VerifierSlot, start: int, rows: int, taps: memoryview, token_ids: memoryview | None
    ) -> memoryview:
        terms = self._shared.terms()
        row_bytes = terms.tap_row_bytes
        parts = []
        bodies = []
        if taps:
            parts.append(taps[start * row_bytes : (start + rows) * row_bytes])
            values_per_row = row_bytes // DTYPE_BYTES[terms.tap_dtype]
            bodies.append(describe(BodyKind.TAPS, terms.tap_dtype, rows, values_per_row, parts[-1], terms.checksum))
        if token_ids is not None:
            parts.append(token_ids[start * TOKEN_BYTES : (start + rows) * TOKEN_BYTES])
            bodies.append(describe(BodyKind.TOKENS, Dtype.INT32, rows, 1, parts[-1], terms.checksum))
        message = Context(slot.session, slot.context_end + start, rows, tuple(bodies))
        return encode_frame(message, Key(slot.index, slot.generation), parts)

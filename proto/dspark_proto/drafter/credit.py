"""The drafter's flow control for CONTEXT messages, and their validation (SPEC.md 7.2).

A CONTEXT has one *row* per position: its taps, its token id, or both. The verifier may send a *window* of rows beyond
the rows that the worker has consumed. That total is its *credit*, which PONGs announce. A *bare* CONTEXT has only token
ids, and needs no credit.

The rows of a refused CONTEXT count as consumed. The verifier has counted them as sent, so its window would otherwise
stay smaller for ever.
"""

from typing import Final

from ..bodies import tokens_of, tokens_shape
from ..connection_state import ConnectionState
from ..digest import prefix_digest
from ..errors import ProtocolError
from ..events import ContextArrived, DrafterEvent
from ..frame import checked_bodies
from ..messages import Context
from ..negotiation import Negotiated
from ..prefix import Prefix
from ..registry import DTYPE_BYTES, BodyKind, Dtype, ErrorCode
from ..slots import DrafterSlot, check_context, check_owner, checked_tokens, require
from ..states import DrafterState

_NO_TAPS: Final = memoryview(b"")

_UPDATES_PER_WINDOW: Final = 4


class DrafterCredit:
    """Counts the context rows of all slots since ACCEPT, as they are received and as the worker consumes them."""

    def __init__(self, shared: ConnectionState[DrafterState]) -> None:
        self._shared = shared
        self.rows_received = 0
        self.rows_consumed = 0
        self._announced_limit = 0

    def start(self, terms: Negotiated) -> None:
        """Reset the counts for a new connection, whose ACCEPT announces one whole window."""
        self.rows_received = self.rows_consumed = 0
        self._announced_limit = terms.context_credit_rows

    def limit(self) -> int:
        """Return the total number of rows that the verifier may have sent."""
        return self._shared.terms().context_credit_rows + self.rows_consumed

    def outstanding(self) -> int:
        """Return the number of rows that have arrived and are not yet consumed."""
        return self.rows_received - self.rows_consumed

    def consume(self, rows: int) -> bool:
        """Move the window by ``rows``, and return whether the verifier should be told."""
        have_arrived = 0 <= rows <= self.outstanding()
        require(have_arrived, ErrorCode.CREDIT_EXCEEDED, "context_consumed.rows", "at most the arrived rows")
        self.rows_consumed += rows
        unannounced_rows = self.limit() - self._announced_limit
        return unannounced_rows * _UPDATES_PER_WINDOW >= self._shared.terms().context_credit_rows

    def announce(self) -> int:
        """Return the limit for a PONG, and record it as announced."""
        self._announced_limit = self.limit()
        return self._announced_limit

    def on_context(self, slot: DrafterSlot, prefix: Prefix, message: Context, view: memoryview) -> list[DrafterEvent]:
        """Extend the slot's context. Raises :class:`ProtocolError` when the rows cannot be used."""
        is_bare = self._shared.terms().bare_tokens and [body.kind for body in message.bodies] == [BodyKind.TOKENS]
        try:
            return self._take_context(slot, prefix, message, view, is_bare)
        except ProtocolError:
            self.rows_received += 0 if is_bare else message.rows
            self.rows_consumed += 0 if is_bare else message.rows
            raise

    def _take_context(
        self, slot: DrafterSlot, prefix: Prefix, message: Context, view: memoryview, is_bare: bool
    ) -> list[DrafterEvent]:
        tokens: tuple[int, ...] | None
        check_owner(slot, message.session, prefix.generation, "CONTEXT")
        check_context(slot, message.first_position)
        credit_rows = 0 if is_bare else message.rows
        require(credit_rows <= self.limit() - self.rows_received, ErrorCode.CREDIT_EXCEEDED, "CONTEXT.rows")
        terms = self._shared.terms()
        with_taps = terms.reads_taps and not is_bare
        needs_tokens = terms.reads_tokens or is_bare
        with_tokens = needs_tokens or len(message.bodies) == 2  # token ids are optional beside taps
        tap_shapes = (self._tap_shape(message.rows),) if with_taps else ()
        token_shapes = (tokens_shape(message.rows),) if with_tokens else ()
        shapes = tap_shapes + token_shapes
        require(tuple(body.shape for body in message.bodies) == shapes, ErrorCode.BAD_DESCRIPTOR, "CONTEXT.bodies")
        bodies = checked_bodies(prefix, message, view)
        taps = bodies[0] if with_taps else _NO_TAPS
        token_ids = bodies[-1] if with_tokens else None
        if needs_tokens:
            tokens = checked_tokens(bodies[-1], message.rows, terms, "CONTEXT")
        else:
            tokens = None if token_ids is None else tokens_of(token_ids)
        # Without the token ids, the running hash of the slot's tokens is unknown from here on.
        slot.digest = None if slot.digest is None or tokens is None else prefix_digest(tokens, slot.digest)
        slot.known_tokens = ()
        slot.context_end += message.rows
        self.rows_received += credit_rows
        return [
            ContextArrived(
                slot.index,
                slot.session,
                slot.generation,
                message.first_position,
                message.rows,
                taps,
                token_ids,
                is_bare,
            )
        ]

    def _tap_shape(self, rows: int) -> tuple[BodyKind, Dtype, int, int, int]:
        terms = self._shared.terms()
        entries = terms.tap_row_bytes // DTYPE_BYTES[terms.tap_dtype]
        return BodyKind.TAPS, terms.tap_dtype, rows, entries, rows * terms.tap_row_bytes

"""Builds the messages that a verifier may send next, for conformance cases that test a drafter.

A `SlotBook` is the harness's record of one slot, which holds one request on the drafter. *Taps* are the target's hidden
states, one row per position, and the *anchor* is the last committed token. SPEC.md 1 and 7 define the rest.
"""

from typing import Any

from ...bodies import BodyDescriptor, describe
from ...buffers import Buffer
from ...digest import prefix_digest
from ...frame import encode_frame
from ...limits import NO_COMMIT
from ...messages import (
    Context,
    Open,
    Step,
    StepItem,
)
from ...prefix import NO_KEY, Key
from ...registry import (
    DTYPE_BYTES,
    BodyKind,
    Checksum,
    Dtype,
    Lane,
    SupportPolicy,
    WireVersion,
)
from ..forge import token_bytes_of
from ..judging import SlotBook
from .handshake import HarnessHandshake

SESSION = 1000
"""The number after which the harness's session ids start."""


class MessageMaker:
    """Builds valid messages from the slots' current state. The case sends them, possibly after corrupting them."""

    def __init__(self, handshake: HarnessHandshake, slots: dict[int, SlotBook]) -> None:
        self._handshake = handshake
        self.facts = handshake.facts
        self.slots = slots
        self.generation = 0
        self._last_session = SESSION

    def new_generation(self) -> int:
        """Return a generation number above all earlier ones. Each OPEN, RESET, CANCEL and CLOSE needs a new number."""
        self.generation += 1
        return self.generation

    def open_message(self, slot: int = 0, **changes: Any) -> tuple[Open, Key]:
        """Build an OPEN with a new session and generation, by default in the first lane that both sides allow."""
        self.generation += 1
        self._last_session += 1
        tokens_only = self._handshake.terms.wire_version == WireVersion.V1_0
        lane_mask = 1 << (Lane.GREEDY - 1) if tokens_only else self.facts.compatibility.lanes
        lane = changes.pop("lane", None) or next(lane for lane in Lane if lane_mask & 1 << (lane - 1))
        max_support = SupportPolicy.K1 if tokens_only else self._handshake.terms.max_support
        values: dict[str, Any] = {
            "session": self._last_session,
            "seed": 2**64 - 5,
            "draft_temperature_micro": 1_000_000 if lane is Lane.RATIO else 0,
            "support": max(policy for policy in SupportPolicy if 0 < policy <= max_support),
            "lane": lane,
            "choice": 0,
            "context_start": 0,
            "start_digest": bytes(8),
            "processor_version": 0,
            "grammar_version": 0,
            "stop_version": 0,
        }
        return Open(**(values | changes)), Key(slot, self.generation)

    def token_at(self, book: SlotBook, position: int) -> int:
        """Return the token at ``position``, and invent it if it is not yet decided."""
        return book.tokens.setdefault(position, (3 + 7 * position) % min(97, self.facts.compatibility.vocab_size))

    def digest(self, book: SlotBook, end: int) -> bytes:
        """Return the prefix digest of all positions before ``end``."""
        return prefix_digest([self.token_at(book, p) for p in range(book.start, end)], book.start_digest)

    def taps(self, rows: int, fill: int = 1) -> bytes:
        """Return tap rows of small, finite numbers. A drafter without taps gets token ids of the value ``fill``."""
        if not self.facts.compatibility.reads_taps:
            return token_bytes_of([fill] * rows)
        return bytes([fill]) * (rows * self._handshake.terms.tap_row_bytes)

    def _token_ids(self, book: SlotBook, rows: int) -> bytes:
        return token_bytes_of([self.token_at(book, book.end + row) for row in range(rows)])

    def _body(self, book: SlotBook, rows: int, fill: int) -> bytes:
        """Return the drafter's input for the next ``rows`` positions: their taps, or their token ids."""
        return self.taps(rows, fill) if self.facts.compatibility.reads_taps else self._token_ids(book, rows)

    def context_frame(self, slot: int, rows: int, *, tokens: bool = True, fill: int = 1, **changes: Any) -> bytes:
        """Build a CONTEXT that continues the slot's context, without updating the `SlotBook`.

        ``tokens`` adds the optional body of token ids to the taps. ``fill`` is the value of every tap byte, and
        ``changes`` overrides fields of the message or its ``key``.
        """
        book = self.slots[slot]
        bodies: list[bytes] = [self._body(book, rows, fill)]
        descriptors = [self.describe_taps(bodies[0], rows)]
        if (tokens and self.facts.compatibility.reads_taps) or self.facts.compatibility.reads_final_norm:
            bodies.append(self._token_ids(book, rows))
            descriptors.append(self._describe_tokens(bodies[1], rows))
        values: dict[str, Any] = {
            "session": book.session,
            "first_position": book.end,
            "rows": rows,
            "bodies": tuple(descriptors),
        }
        key = changes.pop("key", Key(slot, book.generation))
        return bytes(encode_frame(Context(**(values | changes)), key, bodies))

    def _describe_tokens(self, ids: Buffer, rows: int, checksum: Checksum | None = None) -> BodyDescriptor:
        return describe(BodyKind.TOKENS, Dtype.INT32, rows, 1, ids, checksum or self._handshake.terms.checksum_kind)

    def describe_taps(self, taps: Buffer, rows: int, checksum: Checksum | None = None) -> Any:
        """Return the descriptor of a TAPS body, or of a TOKENS body for a drafter without taps."""
        if not self.facts.compatibility.reads_taps:
            return self._describe_tokens(taps, rows, checksum)
        dtype = self.facts.compatibility.tap_dtype
        entries = self._handshake.terms.tap_row_bytes // DTYPE_BYTES[dtype]
        return describe(BodyKind.TAPS, dtype, rows, entries, taps, checksum or self._handshake.terms.checksum_kind)

    def item(self, slot: int = 0, *, accept: int | None = 0, fill: int = 1, **changes: Any) -> StepItem:
        """Build a slot's next STEP item. It commits ``accept`` drafts of the last reply, or nothing if that is None.

        Its body is in ``taps`` even if it holds token ids, so that one case serves both kinds of drafter.
        """
        book = self.slots[slot]
        accepted = NO_COMMIT
        commit_token = 0
        rows = 1
        if book.reply is not None and accept is not None:
            last_item = book.reply.item
            accepted = min(accept, last_item.depth)
            for index in range(accepted):
                book.tokens[last_item.anchor_position + 1 + index] = book.reply.tokens[index]
            commit_token = self.token_at(book, last_item.anchor_position + 1 + accepted)
            rows = accepted + 1
        rows = changes.pop("tap_rows", rows)
        anchor_position = book.end + rows
        values: dict[str, Any] = {
            "session": book.session,
            "slot": slot,
            "generation": book.generation,
            "round": book.round + 1,
            "anchor_token": self.token_at(book, anchor_position),
            "anchor_position": anchor_position,
            "prefix_digest": self.digest(book, anchor_position),
            "depth": self._handshake.terms.max_depth,
            "lane": book.lane,
            "accepted_count": accepted,
            "commit_token": commit_token,
            "tap_first": book.end,
            "tap_rows": rows,
            "taps": self._body(book, rows, fill),
            "token_ids": self._token_ids(book, rows) if self.facts.compatibility.reads_final_norm else b"",
        }
        return StepItem(**(values | changes))

    def step_frame(self, *items: StepItem) -> bytes:
        """Encode a STEP with these items, without updating any `SlotBook`."""
        bodies = []
        descriptors = []
        for item in (item for item in items if item.tap_rows):
            bodies.append(item.taps)
            descriptors.append(self.describe_taps(item.taps, item.tap_rows))
            if self.facts.compatibility.reads_final_norm:
                bodies.append(item.token_ids)
                descriptors.append(self._describe_tokens(item.token_ids, item.tap_rows))
        key = Key(items[0].slot, items[0].generation, items[0].round) if len(items) == 1 else NO_KEY
        return bytes(encode_frame(Step(items, tuple(descriptors)), key, bodies))

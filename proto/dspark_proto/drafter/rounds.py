"""Validates a verifier's STEP and COMMIT messages on the drafter (SPEC.md 7.3, 7.4 and 7.7).

A STEP has one *item* per request. An item starts a *round* of drafting after the anchor, and brings taps or the token
ids up to there. COMMIT or the next STEP reports the accepted drafts. Both carry a *prefix digest*, a running hash of
the committed tokens, which is checked wherever the drafter knows the tokens. A repeated STEP gets the cached reply, so
that a round is never drafted twice.
"""

from typing import Final

from ..bodies import BodyDescriptor, tokens_shape
from ..buffers import Buffer, aligned
from ..connection_state import ConnectionState
from ..digest import prefix_digest
from ..errors import ProtocolError, RemoteProtocolError
from ..events import DrafterEvent, SlotCommitted, StepArrived
from ..frame import check_body
from ..limits import NO_COMMIT
from ..messages import Commit, Step, StepItem
from ..negotiation import Negotiated
from ..prefix import NO_KEY, Key, Prefix
from ..registry import DTYPE_BYTES, BodyKind, ErrorCode
from ..slots import DrafterSlot, check_commit, check_owner, check_step, checked_tokens, require
from ..states import DrafterState, SlotState
from .slot_table import DrafterSlotTable

_NO_TAPS: Final = memoryview(b"")

_NO_KEY: Final = (NO_KEY.slot, NO_KEY.generation, NO_KEY.round)

type _Body = tuple[BodyDescriptor, memoryview]
"""A body's descriptor, and its bytes, which are not yet checked and include the padding."""


class DrafterRounds:
    """Checks STEP and COMMIT against the round and the tokens that each slot holds."""

    def __init__(self, shared: ConnectionState[DrafterState], table: DrafterSlotTable) -> None:
        self._shared = shared
        self._table = table

    def on_step(self, prefix: Prefix, message: Step, view: memoryview) -> list[DrafterEvent]:
        """Start a round for each item; an item that is refused does not hold up the others."""
        # The frame's header repeats the key of a single item, and has no key for a batch.
        first_item = message.items[0]
        key = (first_item.slot, first_item.generation, first_item.round) if len(message.items) == 1 else _NO_KEY
        if (prefix.slot, prefix.generation, prefix.round) != key:
            raise RemoteProtocolError(ErrorCode.BAD_FIELD, "STEP.items")
        terms = self._shared.terms()
        bodies_per_item = 2 if terms.reads_final_norm else 1  # an MTP head gets both taps and token ids
        if len(message.bodies) != bodies_per_item * sum([item.tap_rows > 0 for item in message.items]):
            raise RemoteProtocolError(ErrorCode.BAD_DESCRIPTOR, "STEP.bodies")
        descriptors = iter(message.bodies)
        start = len(view) - prefix.body_bytes
        started_items = []
        for item in message.items:
            bodies: list[_Body] = []
            while item.tap_rows and len(bodies) < bodies_per_item:
                descriptor = next(descriptors)
                end = start + aligned(descriptor.body_bytes)
                bodies.append((descriptor, view[start:end]))
                start = end
            try:
                started_item = self._take_item(item, bodies, terms)
            except ProtocolError as error:
                self._table.refuse(error, Key(item.slot, item.generation, item.round))
            else:
                if started_item is not None:
                    started_items.append(started_item)
        return [StepArrived(tuple(started_items))] if started_items else []

    def on_commit(self, slot: DrafterSlot, prefix: Prefix, message: Commit) -> list[DrafterEvent]:
        """Take the outcome of the slot's last round, once."""
        check_owner(slot, message.session, prefix.generation, "COMMIT")
        last_item = slot.item
        reported_tokens = (*slot.drafted[: message.accepted_count], message.token)
        if slot.committed and slot.known_tokens[1:] == reported_tokens:  # `known_tokens` begins with the anchor
            raise RemoteProtocolError(ErrorCode.DUPLICATE, "COMMIT")
        check_commit(slot, message.accepted_count, message.token, following=None)
        assert last_item is not None
        require(prefix.round == slot.round, ErrorCode.STALE_ROUND, "prefix.round")
        position = last_item.anchor_position + message.accepted_count + 1
        require(message.position == position, ErrorCode.COMMIT_MISMATCH, "COMMIT.position")
        require(message.token < self._shared.terms().vocab_size, ErrorCode.TOKEN_OUT_OF_RANGE, "COMMIT.token")
        if slot.known_tokens:
            kept_tokens = (last_item.anchor_token, *slot.drafted[: message.accepted_count])
            self._check_digest(slot, kept_tokens, message.prefix_digest, "COMMIT.prefix_digest")
            slot.known_tokens = (*kept_tokens, message.token)
        slot.move("commit", "COMMIT")
        slot.committed = True
        return [
            SlotCommitted(
                slot.index, slot.session, slot.generation, slot.round, message.accepted_count, message.token, position
            )
        ]

    def _take_item(self, item: StepItem, bodies: list[_Body], terms: Negotiated) -> StepItem | None:
        """Start the item's round, and return the item with its bodies. For a retry, resend and return None."""
        slot = self._table.get(item.slot)
        # The usual item passes these three tests, which saves the call that finds out what is wrong.
        if slot.state is not SlotState.READY or slot.session != item.session or slot.generation != item.generation:
            check_owner(slot, item.session, item.generation, "STEP")
        checksum = b""
        for descriptor, _ in bodies:
            checksum += descriptor.checksum
        if slot.item is not None and item.round == slot.round:
            require(slot.is_retry(item, checksum), ErrorCode.ROUND_KEY_REUSED, "STEP.round")
            self._shared.count(ErrorCode.DUPLICATE)
            self._shared.outbox.extend(slot.reply_frames)
            return None
        check_step(slot, item, terms)
        item_with_bodies = _with_bodies(item, bodies, terms) if bodies else item.with_taps(_NO_TAPS)
        token_ids = item_with_bodies.token_ids
        tokens = checked_tokens(token_ids, item.tap_rows, terms, "STEP") if token_ids else None
        self._check_and_adopt_digest(slot, item, tokens)
        slot.start_round(item, checksum)
        slot.reply_frames = ()
        return item_with_bodies

    def _check_and_adopt_digest(self, slot: DrafterSlot, item: StepItem, tokens: tuple[int, ...] | None) -> None:
        """Check the item's prefix digest as far as the tokens are known, and adopt it.

        ``tokens`` are the token ids in the item's body, or None if it has no such body.
        """
        known_tokens = slot.known_tokens
        if known_tokens and item.accepted_count != NO_COMMIT:
            known_tokens = (*known_tokens[:1], *slot.drafted[: item.accepted_count], item.commit_token)
        if tokens is not None:
            # A drafter keeps the KV entries of accepted drafts, so the body must agree with those drafts.
            if tokens[: len(known_tokens)] != known_tokens[: len(tokens)]:
                raise RemoteProtocolError(ErrorCode.DIGEST_MISMATCH, "STEP.token_ids")
            known_tokens = tokens
        if len(known_tokens) >= item.tap_rows:
            self._check_digest(slot, known_tokens[: item.tap_rows], item.prefix_digest, "STEP.prefix_digest")
        slot.digest = item.prefix_digest
        slot.known_tokens = (item.anchor_token,)

    @staticmethod
    def _check_digest(slot: DrafterSlot, tokens: tuple[int, ...], digest: bytes, where: str) -> None:
        """Require that ``digest`` is ``slot.digest`` extended by ``tokens``, unless the slot's digest is unknown."""
        if slot.digest is not None and prefix_digest(tokens, slot.digest) != digest:
            raise RemoteProtocolError(ErrorCode.DIGEST_MISMATCH, where)


def _with_bodies(item: StepItem, bodies: list[_Body], terms: Negotiated) -> StepItem:
    """Return the item with its checked taps, from the first body, and its token ids, from the last."""
    taps: Buffer = b""
    if terms.tap_row_bytes:
        tap_descriptor, padded_taps = bodies[0]
        if not _are_taps(tap_descriptor, item.tap_rows, terms):
            raise RemoteProtocolError(ErrorCode.BAD_DESCRIPTOR, "STEP.bodies")
        taps = check_body(tap_descriptor, padded_taps)
        if len(bodies) == 1:
            return item.with_taps(taps)
    token_descriptor, padded_tokens = bodies[-1]
    if token_descriptor.shape != tokens_shape(item.tap_rows):
        raise RemoteProtocolError(ErrorCode.BAD_DESCRIPTOR, "STEP.bodies")
    return item.with_token_ids(check_body(token_descriptor, padded_tokens), taps)


def _are_taps(body: BodyDescriptor, rows: int, terms: Negotiated) -> bool:
    """Whether the body has the shape of ``rows`` tap rows."""
    return (
        body.kind is BodyKind.TAPS
        and body.dtype is terms.tap_dtype
        and body.rows == rows
        and body.entries * DTYPE_BYTES[body.dtype] == terms.tap_row_bytes
        and body.body_bytes == rows * terms.tap_row_bytes
    )

"""Drafters with one planted bug each in an edge case, which the conformance suite must detect.

They apply the wrong one of two overlapping rules, or mishandle a generation, round or nonce of 0. `INCOMING` filters
edit what a correct drafter (`peer.inner`) receives, or its state. `OUTGOING` filters act on what it sends. An edit
returns the frames that replace the given frame, or None to leave it unchanged.

A slot holds one request, and its generation rises whenever its state is discarded. Credit is the flow control for
context positions ("rows"). A dormant slot has lost its context, and waits for a RESET.
"""

from collections.abc import Callable
from typing import Any

from ...canonical import encode_canonical
from ...frame import Frame, encode_frame
from ...hello import Hello, Reject
from ...messages import Context, ErrorMessage, Open, Ping, Step
from ...prefix import NO_KEY, Key
from ...registry import ErrorCode, MessageType, Scope
from ...states import SlotState
from .. import repairs
from ..filters import (
    Filter,
    FilteredPeer,
    FilterTable,
    drop_if,
    has_type,
    on_message,
    reencode,
    replace_error_code,
    slot_of,
    try_decode,
)
from ..forge import NEWER_TYPE, bodies_of, with_control


def _free_slots_on_bad_hello(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    if has_type(raw, MessageType.HELLO) and try_decode(raw) is None:
        peer.inner.connection._slots.retire()
    return [raw]


def _replace_reject_with_error(peer: FilteredPeer, frame: Frame[Reject]) -> bytes | None:
    error = ErrorMessage(ErrorCode.BAD_FIELD, Scope.CONNECTION, 0, "HELLO")
    return bytes(encode_frame(error)) if frame.message.code is error.code else None


def _clear_counters(peer: FilteredPeer, frame: Frame) -> None:
    counters = peer.inner.connection.counters
    counters.update(dict.fromkeys(counters, 0))


def _obey_error(peer: FilteredPeer, frame: Frame[ErrorMessage]) -> None:
    """Free all slots when the verifier's ERROR has the scope CONNECTION, although it should only be counted."""
    if frame.message.scope is Scope.CONNECTION:
        peer.inner.connection._slots.retire()


def _accept_generation_zero(peer: FilteredPeer, frame: Frame) -> bytes | None:
    return None if frame.prefix.generation else reencode(frame, key=Key(frame.prefix.slot, 1))


def _share_generations(group_of: Callable[[FilteredPeer, Frame], Any]) -> Filter:
    """Return a filter that drops an OPEN whose generation is below the highest generation of its group.

    A correct drafter compares generations within one slot of one connection. `group_of` names the group instead.
    """

    def edit(peer: FilteredPeer, frame: Frame) -> list[bytes] | None:
        group = group_of(peer, frame)
        peer.memory[group] = max(peer.memory.get(group, 0), frame.prefix.generation)
        return [] if frame.prefix.generation < peer.memory[group] else None

    return on_message(Open, edit)


def _fail_slot_owner(peer: FilteredPeer, frame: Frame[ErrorMessage]) -> None:
    """Make a slot's current request fail when another request's OPEN of that slot is refused."""
    slot = slot_of(peer, frame.prefix.slot)
    if frame.message.where in ("OPEN.lane", "OPEN.support") and slot.state is SlotState.READY:
        slot.state = SlotState.DORMANT


def _drop_duplicate_item(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Repair a STEP whose last two items name the same slot, by dropping the second."""
    is_step = repairs.is_of_type(raw, MessageType.STEP)
    values: Any = repairs.decode_leniently(raw) if is_step else None
    match values:
        # A STEP's fields are [items, body descriptors], and an item's second field is its slot.
        case [[*others, [_, slot, *_] as kept, [_, last_slot, *_]], []] if slot == last_slot:
            return [with_control(raw, encode_canonical([[*others, kept], []]))]
    return [raw]


def _clear_batch_key(peer: FilteredPeer, frame: Frame[Step]) -> bytes | None:
    """Remove the key from the header of a STEP with several items, which must not have a key."""
    return reencode(frame, key=NO_KEY) if len(frame.message.items) > 1 else None


def _skip_credit_charge(when: Callable[[Any, Any, int], bool]) -> Filter:
    """Return a filter that cancels the credit charge of a CONTEXT for which `when(slot, credit, rows)` holds."""

    def edit(peer: FilteredPeer, frame: Frame[Context]) -> None:
        slot = slot_of(peer, frame.prefix.slot)
        credit = peer.inner.connection._credit
        rows = frame.message.rows
        if slot is not None and when(slot, credit, rows):
            credit.rows_received -= rows
            credit.rows_consumed -= rows

    return on_message(Context, edit)


def _parse_body_as_frame(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    return [raw, bodies_of(raw)] if has_type(raw, NEWER_TYPE) and bodies_of(raw) else [raw]


INCOMING: FilterTable = (
    ("hello-by-prefix", "frees its slots for a HELLO that it cannot decode", _free_slots_on_bad_hello),
    ("counts-anew", "clears its counters at HELLO", on_message(Hello, _clear_counters)),
    ("errors-uncounted", "does not count a verifier's ERROR", drop_if(ErrorMessage, lambda error: True)),
    ("obeys-error", "ends its slots when a verifier's ERROR says so", on_message(ErrorMessage, _obey_error)),
    ("no-nonce-0", "does not answer PING 0", drop_if(Ping, lambda ping: ping.nonce == 0)),
    ("generation-0", "opens a slot in generation 0", on_message(Open, _accept_generation_zero)),
    (
        "generations-shared",
        "compares generations across slots",
        _share_generations(lambda peer, frame: peer.inner.connection._slots.slots),
    ),
    (
        "generations-kept",
        "remembers generations over a HELLO",
        _share_generations(lambda peer, frame: frame.prefix.slot),
    ),
    ("first-of-a-slot", "drafts the first of a slot's two items", _drop_duplicate_item),
    ("no-round-0", "treats round 0 as a used one", drop_if(Step, lambda step: step.items[0].round == 0)),
    ("keyed-batch", "overlooks the key of a batch", on_message(Step, _clear_batch_key)),
    (
        "excess-uncounted",
        "does not count rows beyond the credit",
        _skip_credit_charge(lambda slot, credit, rows: rows > credit.limit() - credit.rows_received),
    ),
    (
        "dormant-uncounted",
        "does not count the rows of a dormant slot",
        _skip_credit_charge(lambda slot, credit, rows: slot.state is SlotState.DORMANT),
    ),
    ("body-as-frame", "skips an unknown message without its body", _parse_body_as_frame),
)

OUTGOING: FilterTable = (
    ("error-for-reject", "answers a wrong compat hash with ERROR", on_message(Reject, _replace_reject_with_error)),
    ("open-fails-owner", "fails a slot's owner for another session's OPEN", on_message(ErrorMessage, _fail_slot_owner)),
    (
        "exhausted-as-stale",
        "reports GENERATION_EXHAUSTED as STALE_GENERATION",
        replace_error_code(ErrorCode.GENERATION_EXHAUSTED, ErrorCode.STALE_GENERATION),
    ),
)

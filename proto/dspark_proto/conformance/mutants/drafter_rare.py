"""Drafters whose one planted bug shows only in a rare situation, such as the third round or the 65th RESET.

Some conformance cases play a valid conversation. Any badly broken drafter fails those cases. These mutants show that
they also find subtle bugs. `INCOMING` filters edit what a correct drafter receives, and `OUTGOING` what it sends.

In a reply, a row is one draft's distribution, and its support is its top-k, where 0 means dense (the whole vocabulary).
In CONTEXT, rows are token positions, and credit is their flow control.
"""

from collections.abc import Callable
from typing import Any

from ...canonical import encode_canonical
from ...frame import Frame, encode_frame
from ...hello import Accept
from ...messages import Completion, Context, ErrorMessage, Open, Pong, Row
from ...prefix import Key
from ...registry import ErrorCode, MessageType, Representation, Scope, SupportPolicy
from .. import repairs
from ..blocks import EditableReply
from ..facts import drafter_parameters, reference_facts
from ..filters import (
    Filter,
    FilteredPeer,
    FilterTable,
    edit_fields,
    edit_rows,
    edit_step_items,
    has_type,
    on_message,
    reencode,
    set_fields,
    slot_of,
)
from ..forge import prefix_field, sparse_reply_bytes, with_control, with_fields
from ..reference_drafter import ReferenceDrafter

FRAMES_PER_POLL = 4
"""The number of frames that the mutant with a small read buffer can receive in one poll."""


def _echo_previous_position(peer: FilteredPeer, frame: Frame[Completion]) -> bytes | None:
    """Make COMPLETION name the previous round's position, from the third round of a generation on."""
    completion = frame.message
    position_by_round = peer.memory.setdefault((frame.prefix.slot, frame.prefix.generation), {})
    position_by_round[frame.prefix.round] = completion.anchor_position
    earlier = sorted(position for number, position in position_by_round.items() if number < frame.prefix.round)
    if len(earlier) < 2:
        return None
    return reencode(frame, with_fields(completion, anchor_position=earlier[-1]))


def _refuse_early_retry(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Refuse a repeated STEP that arrives before the reply to the first."""
    if not repairs.is_of_type(raw, MessageType.STEP):
        return [raw]
    slot = slot_of(peer, prefix_field(raw, "slot"))
    key = repairs.key_of(raw)
    if slot is None or slot.state.value != "awaiting" or (slot.generation, slot.round) != (key.generation, key.round):
        return [raw]
    peer.inject.append(bytes(encode_frame(ErrorMessage(ErrorCode.ROUND_UNRESOLVED, Scope.ROUND, 0, "STEP"), key)))
    return []


def _truncate_long_step(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Cut a STEP with more items than allowed down to its first item."""
    values = repairs.decode_leniently(raw) if repairs.is_of_type(raw, MessageType.STEP) else None
    if values is None or not isinstance(values[0], list) or len(values[0]) <= 32:  # the first field lists the items
        return [raw]
    first_item = values[0][0]
    slot, generation, round_ = first_item[1:4]
    truncated_frame = with_control(raw, encode_canonical([[first_item], *values[1:]]))
    return [repairs.with_key(truncated_frame, Key(slot, generation, round_))]


def _drop_after(kind: MessageType, max_frames: int) -> Filter:
    """Return a filter that lets only `max_frames` frames of one type through, for each slot and connection."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        if has_type(raw, MessageType.HELLO):
            peer.memory.clear()
        if not repairs.is_of_type(raw, kind):
            return [raw]
        slot = prefix_field(raw, "slot")
        peer.memory[slot] = peer.memory.get(slot, 0) + 1
        return [raw] if peer.memory[slot] <= max_frames else []

    return apply


def _echo_pong(peer: FilteredPeer, frame: Frame[Pong]) -> None:
    peer.inject.append(bytes(encode_frame(frame.message)))


def _reuse_first_support(peer: FilteredPeer, message: Open) -> dict[str, Any]:
    """Give every slot the support of the first slot that was opened."""
    first_support: SupportPolicy = peer.memory.setdefault("support", message.support)
    return {"support": first_support} if first_support is not message.support else {}


def _replace_dense_with_sparse(peer: FilteredPeer, open_message: Open) -> dict[str, Any]:
    """Turn a request for dense rows, which should be refused without that capability, into one for sparse rows."""
    dense_agreed = peer.inner.connection.negotiated.dense_rows
    return {"support": SupportPolicy.K32} if open_message.support is SupportPolicy.DENSE and not dense_agreed else {}


def _add_one_count(block: EditableReply) -> None:
    """Make the probabilities of a dense row sum to more than 1."""
    if block.layout.support == 0:
        block.set_count(0, 0, block.count(0, 0) + 1)


def _label_as_sparse(peer: FilteredPeer, row: Row) -> dict[str, Any]:
    return {"representation": Representation.SPARSE} if row.support == 0 else {}


def _report_sparse_size(peer: FilteredPeer, accept: Accept) -> dict[str, Any]:
    return {"reply_bytes": sparse_reply_bytes(accept.max_depth, accept.max_support)} if accept.capabilities else {}


def _count_refused_rows(peer: FilteredPeer, frame: Frame[Context]) -> None:
    """Count the rows that the drafter will refuse because they do not continue the context."""
    context = frame.message
    slot = slot_of(peer, frame.prefix.slot)
    if slot is not None and context.first_position != slot.context_end:
        peer.memory["lost"] = peer.memory.get("lost", 0) + context.rows


def _withhold_credit(peer: FilteredPeer, pong: Pong) -> dict[str, Any]:
    """Subtract the rows that `_count_refused_rows` has counted from the credit that a PONG grants."""
    return {"credit_limit": pong.credit_limit - peer.memory.get("lost", 0)}


INCOMING: FilterTable = (
    (
        "accepts-four",
        "counts five accepted drafts as four",
        edit_step_items(lambda peer, item: {"accepted_count": 4} if item.accepted_count == 5 else {}),
    ),
    ("no-early-retry", "refuses a retry that comes before the reply", _refuse_early_retry),
    ("first-of-many", "takes the first item of a STEP that is too long", _truncate_long_step),
    ("64-resets", "ignores all RESETs of a slot after the 64th", _drop_after(MessageType.RESET, 64)),
    ("used-up-slots", "does not open a slot for the fourth time", _drop_after(MessageType.OPEN, 3)),
    ("pong-for-pong", "answers PONG with PONG", on_message(Pong, _echo_pong)),
    ("one-support", "has one support for all slots", edit_fields(Open, _reuse_first_support)),
    ("dense-unasked", "opens dense rows that were not agreed on", edit_fields(Open, _replace_dense_with_sparse)),
)

OUTGOING: FilterTable = (
    (
        "third-position",
        "names an older position from the third round on",
        on_message(Completion, _echo_previous_position),
    ),
    ("dense-sum", "sends dense rows that total too much", edit_rows(_add_one_count)),
    ("dense-named", "labels dense rows as sparse", edit_fields(Row, _label_as_sparse)),
    ("dense-bytes", "has sparse reply bytes for dense rows", edit_fields(Accept, _report_sparse_size)),
    ("dense-always", "claims dense rows that were not asked for", set_fields(Accept, capabilities=1)),
    ("compat-hash", "echoes another compatibility hash", set_fields(Accept, compat_hash=bytes(32))),
)


def make_credit_losing_drafter() -> FilteredPeer:
    """Return a drafter that never gives back the credit of refused rows."""
    drafter = ReferenceDrafter(drafter_parameters(reference_facts()))
    return FilteredPeer(drafter, on_message(Context, _count_refused_rows), edit_fields(Pong, _withhold_credit))


class SmallBufferPeer(FilteredPeer):
    """A peer that loses all but the first `max_frames` frames of each poll."""

    def __init__(self, make: Callable[[], Any], max_frames: int = FRAMES_PER_POLL) -> None:
        super().__init__(make(), self._drop_overflow)
        self._max_frames = max_frames
        self._received = 0

    def _drop_overflow(self, peer: FilteredPeer, raw: bytes) -> list[bytes]:
        self._received += 1
        return [raw] if self._received <= self._max_frames else []

    def expire(self, now_ns: int) -> list[bytes]:
        """Reset the count of received frames, and run the timers."""
        self._received = 0
        return super().expire(now_ns)

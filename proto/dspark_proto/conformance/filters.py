"""Frame filters that turn a correct peer into a *mutant*: a peer with a planted bug, to test the conformance cases.

A filter gets each incoming or outgoing frame, and returns the frames to deliver instead. This module plants no bug by
itself; the bugs are in `mutants`. Most filters let a frame that does not decode pass unchanged.
"""

from collections.abc import Callable
from copy import replace
from typing import Any, cast

from ..checksums import body_checksum
from ..errors import ProtocolError
from ..facts_file import Facts
from ..frame import Frame, decode_frame, encode_frame
from ..hello import Reject
from ..messages import Completion, ErrorMessage, Message, Row, Stats, Step, StepItem
from ..prefix import Key
from ..registry import ErrorCode, Representation
from ..rows import ReplyLayout
from ..states import SlotState
from .blocks import EditableReply, encode_rows
from .facts import drafter_parameters, reference_facts, verifier_parameters
from .forge import TYPE_BYTE
from .reference_drafter import ReferenceDrafter
from .reference_verifier import ReferenceVerifier

VOCAB_SIZE = 1000
"""The vocabulary size of the reference peers."""
_DEFAULT_FACTS = reference_facts()


Filter = Callable[["FilteredPeer", bytes], list[bytes]]
FilterTable = tuple[tuple[str, str, Filter], ...]
"""Mutants as (name, description of the bug, filter)."""


class FilteredPeer:
    """Wraps the correct peer `inner`, and passes its incoming and outgoing frames through filters.

    Filters keep their state in the dict `memory`. Frames that they append to `inject` are sent first, and unfiltered.
    """

    def __init__(self, inner: Any, incoming: Filter | None = None, outgoing: Filter | None = None) -> None:
        self.inner = inner
        self.memory: dict[Any, Any] = {}
        self.inject: list[bytes] = []
        self._incoming = incoming
        self._outgoing = outgoing

    def start(self, now_ns: int) -> list[bytes]:
        return self._filter_outgoing(self.inner.start(now_ns))

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        frames = [frame] if self._incoming is None else self._incoming(self, frame)
        answers = [answer for filtered_frame in frames for answer in self.inner.receive(filtered_frame, now_ns)]
        return self._filter_outgoing(answers)

    def expire(self, now_ns: int) -> list[bytes]:
        return self._filter_outgoing(self.inner.expire(now_ns))

    def held(self) -> dict[str, int]:
        leaks: dict[str, int] = self.inner.held()
        return leaks

    def _filter_outgoing(self, frames: list[bytes]) -> list[bytes]:
        if self._outgoing is not None:
            frames = [out for frame in frames for out in self._outgoing(self, frame)]
        injected = self.inject
        self.inject = []
        return injected + frames


def make_reference_verifier() -> ReferenceVerifier:
    """Return a verifier without any bug."""
    return ReferenceVerifier(verifier_parameters(reference_facts()))


def filtered_verifier(
    incoming: Filter | None = None, outgoing: Filter | None = None, facts: Facts = _DEFAULT_FACTS
) -> Callable[[], FilteredPeer]:
    """Return a factory of reference verifiers behind these filters."""
    return lambda: FilteredPeer(ReferenceVerifier(verifier_parameters(facts)), incoming, outgoing)


def filtered_drafter(
    incoming: Filter | None = None, outgoing: Filter | None = None, facts: Facts = _DEFAULT_FACTS
) -> Callable[[], FilteredPeer]:
    """Return a factory of reference drafters behind these filters."""
    return lambda: FilteredPeer(ReferenceDrafter(drafter_parameters(facts)), incoming, outgoing)


def repairing(repair: Callable[[bytes], bytes]) -> Filter:
    """Return an incoming filter that repairs one kind of fault, so that the peer seems not to check for it."""
    return lambda peer, frame: [repair(frame)]


def has_type(frame: bytes, message_type: int) -> bool:
    """Return whether a frame's prefix names this message type. The frame may be truncated or invalid."""
    return frame[TYPE_BYTE : TYPE_BYTE + 1] == bytes([message_type])


def try_decode(frame: bytes) -> Frame | None:
    """Decode a frame, or return None if it is invalid."""
    try:
        return decode_frame(frame)
    except ProtocolError:
        return None


def reencode(frame: Frame, message: Message | None = None, key: Key | None = None) -> bytes:
    """Encode a frame again, optionally with another message or key."""
    return bytes(encode_frame(message or frame.message, key or frame.prefix.key, frame.bodies))


type Edit[M: Message] = Callable[[FilteredPeer, Frame[M]], bytes | list[bytes] | None]
"""Returns the frame or frames that replace a decoded frame, or None to leave it unchanged."""


def on_message[M: Message](kind: type[M], edit: Edit[M]) -> Filter:
    """Return a filter that applies `edit` to the frames of one message type."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is None or not isinstance(frame.message, kind):
            return [raw]
        replacement = edit(peer, cast("Frame[M]", frame))
        if replacement is None:
            return [raw]
        return replacement if isinstance(replacement, list) else [replacement]

    return apply


def drop_if(kind: type[Message], when: Callable[[Any], bool]) -> Filter:
    """Return a filter that drops the messages of one type for which `when` holds."""
    return on_message(kind, lambda peer, frame: [] if when(frame.message) else None)


def edit_fields(kind: type[Message], change: Callable[[FilteredPeer, Any], dict[str, Any]]) -> Filter:
    """Return a filter that overwrites, in messages of one type, the fields that `change` returns."""

    def edit(peer: FilteredPeer, frame: Frame) -> bytes | None:
        changes = change(peer, frame.message)
        return reencode(frame, replace(frame.message, **changes)) if changes else None  # type: ignore[arg-type]

    return on_message(kind, edit)


def set_fields(kind: type[Message], **values: Any) -> Filter:
    """Return a filter that overwrites fields with fixed values, in messages of one type."""
    return edit_fields(kind, lambda peer, message: values)


def edit_step_items(change: Callable[[FilteredPeer, StepItem], dict[str, Any]]) -> Filter:
    """Return a filter that overwrites fields of each STEP item, and updates the frame's key if there is only one."""

    def edit(peer: FilteredPeer, frame: Frame[Step]) -> bytes:
        step = frame.message
        new_items = tuple(replace(item, **change(peer, item)) for item in step.items)
        first_item = new_items[0]
        key = Key(first_item.slot, first_item.generation, first_item.round) if len(new_items) == 1 else frame.prefix.key
        return reencode(frame, replace(step, items=new_items), key)

    return on_message(Step, edit)


def slot_of(peer: FilteredPeer, index: int) -> Any:
    """Return the wrapped peer's state of a slot, or None if the index is out of range."""
    slots = peer.inner.connection._slots
    return slots[index] if index < len(slots) else None


def rounds_in_flight(peer: FilteredPeer) -> dict[int, StepItem]:
    """Return the STEP items for which the wrapped verifier awaits a reply, by slot."""
    slots = peer.inner.connection._slots
    return {slot.index: slot.item for slot in slots if slot.state is SlotState.AWAITING and slot.item is not None}


def key_of_item(item: StepItem) -> Key:
    return Key(item.slot, item.generation, item.round)


def edit_reply_bytes(edit: Callable[[bytearray, ReplyLayout], None]) -> Filter:
    """Return an outgoing filter that edits a reply's bytes, and recomputes all checksums except the rows' CRCs."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is None:
            return [raw]
        message = frame.message
        if isinstance(message, Row) and message.representation is not Representation.TOKENS:
            layout = ReplyLayout(message.depth, message.support, VOCAB_SIZE)
            block = bytearray(b"".join(bytes(body) for body in frame.bodies))
            edit(block, layout)
            peer.memory["block"] = block  # for the checksum in the COMPLETION that follows
            return [encode_rows(message, frame.prefix.key, block, layout)]
        if isinstance(message, Completion) and "block" in peer.memory:
            checksum_kind = peer.inner.connection.negotiated.checksum
            checksum = body_checksum(checksum_kind, bytes(peer.memory.pop("block")))
            return [reencode(frame, replace(message, reply_checksum=checksum))]
        return [raw]

    return apply


def edit_rows(edit: Callable[[EditableReply], None]) -> Filter:
    """Return an outgoing filter that edits a reply, and recomputes all its checksums."""

    def change(data: bytearray, layout: ReplyLayout) -> None:
        block = EditableReply(data, layout, VOCAB_SIZE)
        edit(block)
        block.recompute_crcs()

    return edit_reply_bytes(change)


def replace_error_code(old: ErrorCode, new: ErrorCode) -> Filter:
    """Return an outgoing filter that reports the error code `old` as `new`, in ERROR, REJECT and STATS."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is None:
            return [raw]
        message = frame.message
        if isinstance(message, Stats):
            counters = tuple(replace(c, code=new if c.code is old else c.code) for c in message.counters)
            return [reencode(frame, replace(message, counters=counters))]
        if isinstance(message, ErrorMessage | Reject) and message.code is old:
            return [reencode(frame, replace(message, code=new))]
        return [raw]

    return apply

"""Drafters with one planted bug each in how they handle incoming frames, which the conformance suite must detect.

Each mutant is a filter in front of a correct drafter, and returns the frames that this drafter gets to see. A filter
that repairs an invalid frame simulates a missing check. A filter that drops a valid frame simulates a missing feature.

A session is a request, and occupies a slot. A frame's header is its *prefix*. The prefix holds the frame's key: that
slot, its generation (which rises whenever its state is discarded) and the round.
"""

from collections.abc import Callable
from copy import replace
from hashlib import sha256
from typing import Any

from ...frame import Frame, encode_frame
from ...hello import CAPACITIES, Hello
from ...limits import GENERATION_MAX, NO_COMMIT, SLOT_NONE
from ...messages import Cancel, Close, Commit, Context, ErrorMessage, Open, Ping, Reset, Stats, Step, StepItem
from ...negotiation import hello_message
from ...prefix import Key
from ...registry import Cause, ErrorCode, Lane, MessageType, Scope, SupportPolicy
from ...states import SlotState
from .. import repairs
from ..facts import reference_facts
from ..filters import (
    VOCAB_SIZE,
    Filter,
    FilteredPeer,
    FilterTable,
    drop_if,
    edit_fields,
    edit_step_items,
    has_type,
    key_of_item,
    on_message,
    reencode,
    repairing,
    set_fields,
    slot_of,
    try_decode,
)
from ..forge import FLAGS_BYTE, MAJOR_BYTE, TYPE_BYTE, patch_prefix, prefix_field, sparse_reply_bytes
from . import frame_checks


def _drop_bad_prefix(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Drop a frame with an invalid prefix, so that the drafter neither counts nor reports it."""
    if not repairs.has_valid_prefix(raw):
        return []
    has_known_header = (
        raw[MAJOR_BYTE] == 2 and raw[TYPE_BYTE] in {int(kind) for kind in MessageType} and raw[FLAGS_BYTE] == 0
    )
    return [raw] if has_known_header and 0 < prefix_field(raw, "control_length") <= 4096 else []


def _crash_if(when: Callable[[bytes], bool]) -> Filter:
    """Return a filter that drops everything from the first frame for which `when` holds."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        peer.memory["dead"] = peer.memory.get("dead") or when(raw)
        return [] if peer.memory["dead"] else [raw]

    return apply


def _repair_compatibility(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    compat = reference_facts().compatibility.encoded()
    return {"compat": compat, "compat_hash": sha256(compat).digest()} if hello.compat != compat else {}


def _clamp_hello(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    return [repairs.clamp_fields(raw)] if repairs.is_of_type(raw, MessageType.HELLO) else [raw]


def _clamp_except_hello(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    return [raw] if has_type(raw, MessageType.HELLO) else [repairs.clamp_fields(raw)]


def _ignore_capacities(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    """Overwrite the limits that the verifier offers with the drafter's own limits."""
    own_hello = hello_message(reference_facts().parameters(epoch=1), serial=1)
    capacities = {capacity.name: getattr(own_hello, capacity.name) for capacity in CAPACITIES}
    return capacities | {"reply_bytes": own_hello.reply_bytes}


def _wrap_slot(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Reduce a slot number that is out of range modulo the number of slots."""
    slot_count = len(peer.inner.connection._slots)
    if not repairs.has_valid_prefix(raw) or not slot_count or not slot_count <= prefix_field(raw, "slot") < SLOT_NONE:
        return [raw]
    return [patch_prefix(raw, "slot", prefix_field(raw, "slot") % slot_count)]


def _repair_generation(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Overwrite a frame's generation with the current one, as if only slot and round were compared."""
    keeps_generation = (MessageType.CONTEXT, MessageType.STEP, MessageType.COMMIT)
    if not repairs.has_valid_prefix(raw) or raw[TYPE_BYTE] not in keeps_generation:
        return [raw]
    slot = slot_of(peer, prefix_field(raw, "slot"))
    if slot is None:
        return [raw]
    frame = try_decode(patch_prefix(raw, "generation", slot.generation))
    if frame is None or not isinstance(frame.message, Step):
        return [patch_prefix(raw, "generation", slot.generation)]
    new_items = tuple(replace(item, generation=slot.generation) for item in frame.message.items)
    return [reencode(frame, replace(frame.message, items=new_items))]


def _repair_new_generation(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Replace a stale generation in OPEN, RESET, CANCEL or CLOSE with the slot's next one."""
    starts_generation = (MessageType.OPEN, MessageType.RESET, MessageType.CANCEL, MessageType.CLOSE)
    if not repairs.has_valid_prefix(raw) or raw[TYPE_BYTE] not in starts_generation:
        return [raw]
    slot = slot_of(peer, prefix_field(raw, "slot"))
    if slot is None or prefix_field(raw, "generation") > slot.generation:
        return [raw]
    return [patch_prefix(raw, "generation", slot.generation + 1)]


def _repair_session(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Replace a message's session with the session that owns the slot."""
    frame = try_decode(raw)
    if frame is None or not isinstance(frame.message, Context | Step | Commit | Reset | Cancel | Close):
        return [raw]
    slot = slot_of(peer, frame.prefix.slot)
    if slot is None or slot.state is SlotState.FREE:
        return [raw]
    message: Any = frame.message
    if isinstance(message, Step):
        new_items = tuple(replace(item, session=slot.session) for item in message.items)
        return [reencode(frame, replace(message, items=new_items))]
    return [reencode(frame, replace(message, session=slot.session))]


def _close_before_open(peer: FilteredPeer, frame: Frame) -> list[bytes] | None:
    """Close the session in an occupied slot, so that an OPEN which should be refused succeeds."""
    slot = slot_of(peer, frame.prefix.slot)
    if slot is None or slot.state is SlotState.FREE:
        return None
    key = Key(slot.index, slot.generation + 1)
    close_frame = bytes(encode_frame(Close(slot.session, Cause.FINISHED), key))
    return [close_frame, reencode(frame, key=Key(slot.index, frame.prefix.generation + 2))]


def _repair_context_position(peer: FilteredPeer, frame: Frame[Context]) -> bytes | None:
    slot = slot_of(peer, frame.prefix.slot)
    return reencode(frame, replace(frame.message, first_position=slot.context_end)) if slot is not None else None


def _slot_of_new_round(peer: FilteredPeer, item: StepItem) -> Any:
    """Return the item's slot if the item starts a new round in its current generation, and otherwise None."""
    slot = slot_of(peer, item.slot)
    starts_new_round = slot is not None and slot.generation == item.generation and item.round != slot.round
    return slot if starts_new_round and slot.state is SlotState.READY else None


def _repair_positions(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    slot = _slot_of_new_round(peer, item)
    if slot is None:
        return {}
    return {"tap_first": slot.context_end, "anchor_position": slot.context_end + item.tap_rows}


def _repair_lane(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    slot = _slot_of_new_round(peer, item)
    return {"lane": slot.lane} if slot is not None else {}


def _wrap_tokens(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    return {"anchor_token": item.anchor_token % VOCAB_SIZE, "commit_token": item.commit_token % VOCAB_SIZE}


def _remove_commit(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    """Remove the previous round's result from a STEP item."""
    return {"accepted_count": NO_COMMIT, "commit_token": 0}


def _repair_round(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    """Replace a stale round number with the slot's next one."""
    slot = slot_of(peer, item.slot)
    is_stale = slot is not None and item.round < slot.round and slot.generation == item.generation
    return {"round": slot.round + 1} if is_stale else {}


def _replay_first_step(peer: FilteredPeer, frame: Frame[Step]) -> bytes | None:
    """Replace a STEP with the first STEP that had its key, so that it gets the cached reply whatever it asks for."""
    first_step = peer.memory.setdefault(frame.prefix.key, reencode(frame))
    return bytes(first_step) if len(frame.message.items) == 1 else None


def _repair_key(peer: FilteredPeer, frame: Frame[Step]) -> bytes | None:
    """Make the key in the prefix of a STEP match its only item."""
    items = frame.message.items
    return reencode(frame, key=key_of_item(items[0])) if len(items) == 1 else None


def _keep_first_item(peer: FilteredPeer, frame: Frame[Step]) -> bytes | None:
    """Drop all items of a batched STEP except the first."""
    step = frame.message
    if len(step.items) < 2:
        return None
    item = step.items[0]
    return bytes(encode_frame(Step((item,), step.bodies[:1]), key_of_item(item), frame.bodies[:1]))


def _replay_accept(peer: FilteredPeer, frame: Frame[Hello]) -> list[bytes]:
    """Answer a repeated HELLO with the old ACCEPT, so that the drafter does not free its slots."""
    hello = frame.message
    if peer.memory.get("hello") == hello.epoch and peer.inner.connection.negotiated is not None:
        peer.inject.append(bytes(encode_frame(replace(peer.memory["accept"], serial=hello.serial))))
        return []
    peer.memory["hello"] = hello.epoch
    return [reencode(frame)]


def _answer_error(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    if repairs.is_of_type(raw, MessageType.ERROR):
        answer = ErrorMessage(ErrorCode.UNEXPECTED_MESSAGE, Scope.FRAME, 0, "ERROR")
        peer.inject.append(bytes(encode_frame(answer, repairs.key_of(raw))))
    return [raw]


def _drop_retry(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Drop a STEP that has been received before."""
    if not has_type(raw, MessageType.STEP):
        return [raw]
    seen_steps = peer.memory.setdefault("steps", set())
    repeated = raw in seen_steps
    seen_steps.add(raw)
    return [] if repeated else [raw]


def _drop_ping_while_drafting(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Drop a PING while any round is in flight."""
    drafting = any(slot.state is SlotState.AWAITING for slot in peer.inner.connection._slots)
    return [] if drafting and has_type(raw, MessageType.PING) else [raw]


def _drop_if_dormant(peer: FilteredPeer, frame: Frame) -> list[bytes] | None:
    slot = slot_of(peer, frame.prefix.slot)
    return [] if slot is not None and slot.state is SlotState.DORMANT else None


def _drop_by_prefix(kind: MessageType, field: str, when: Callable[[int], bool]) -> Filter:
    """Return a filter that drops the frames of one type if `when` holds for a field of their prefix."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        is_dropped = repairs.is_of_type(raw, kind) and when(prefix_field(raw, field))
        return [] if is_dropped else [raw]

    return apply


def _wrap_generation(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Wrap a generation above the limit around to 1."""
    if not repairs.has_valid_prefix(raw) or prefix_field(raw, "generation") <= GENERATION_MAX:
        return [raw]
    return [patch_prefix(raw, "generation", prefix_field(raw, "generation") - GENERATION_MAX)]


def _drop_second_reset(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    if not has_type(raw, MessageType.RESET):
        return [raw]
    peer.memory["resets"] = peer.memory.get("resets", 0) + 1
    return [] if peer.memory["resets"] == 2 else [raw]


# In HELLO's mask `checksums`, the value 1 is CRC32C and 2 is XXH3-64.
INCOMING: FilterTable = (
    *frame_checks.IN_BOTH_PEERS,
    *((name, bug, repairing(repair)) for name, bug, repair in frame_checks.IN_CODECS_AND_DRAFTERS),
    ("clamps", "clamps fields into their ranges", _clamp_except_hello),
    ("clamps-hello", "clamps the fields of a HELLO", _clamp_hello),
    ("uncounted", "drops bad prefixes without counting", _drop_bad_prefix),
    ("dies-short", "crashes on a short frame", _crash_if(lambda frame: len(frame) < 48)),
    ("dies-big", "crashes on a big frame", _crash_if(lambda frame: len(frame) > 2**20)),
    ("dies-garbage", "crashes on garbage", _crash_if(lambda frame: frame[:4] != b"DSPK")),
    ("any-compat", "accepts any compatibility fields", edit_fields(Hello, _repair_compatibility)),
    ("any-version", "accepts any wire version", set_fields(Hello, wire_versions=(0x0200,))),
    ("any-auth", "ignores auth", edit_fields(Hello, lambda peer, message: {"auth": b""} if message.auth else {})),
    (
        "any-checksums",
        "goes on without a common checksum",
        edit_fields(Hello, lambda peer, message: {"checksums": 3} if not message.checksums & 3 else {}),
    ),
    (
        "crc-only",
        "always chooses CRC32C",
        edit_fields(Hello, lambda peer, message: {"checksums": 1} if message.checksums & 1 else {}),
    ),
    (
        "xxh3-only",
        "always chooses XXH3-64",
        edit_fields(Hello, lambda peer, message: {"checksums": 2} if message.checksums & 3 else {}),
    ),
    ("own-capacities", "ignores the verifier's capacities", edit_fields(Hello, _ignore_capacities)),
    (
        "any-reply-bytes",
        "does not check reply bytes",
        edit_fields(
            Hello, lambda peer, message: {"reply_bytes": sparse_reply_bytes(message.max_depth, message.max_support)}
        ),
    ),
    (
        "needs-one-version",
        "knows only the first version",
        edit_fields(Hello, lambda peer, message: {"wire_versions": message.wire_versions[:1]}),
    ),
    (
        "strict-checksums",
        "refuses unknown checksum bits",
        edit_fields(Hello, lambda peer, message: {"checksums": 2**14} if message.checksums >> 2 else {}),
    ),
    ("remembers", "keeps slots across HELLO", on_message(Hello, _replay_accept)),
    ("slot-modulo", "takes slots modulo their number", _wrap_slot),
    ("any-generation", "compares slot and round only", _repair_generation),
    ("any-new-generation", "does not compare generations of OPEN, RESET, CANCEL, CLOSE", _repair_new_generation),
    ("any-session", "lets any session speak for a slot", _repair_session),
    ("steals-slots", "ends a session for a new one", on_message(Open, _close_before_open)),
    (
        "support-clamped",
        "clamps the support",
        edit_fields(
            Open,
            lambda peer, message: (
                {"support": SupportPolicy.K16} if message.support > peer.inner.connection.negotiated.max_support else {}
            ),
        ),
    ),
    ("first-slot-only", "refuses the last slot", _drop_by_prefix(MessageType.OPEN, "slot", lambda slot: slot == 3)),
    ("starts-at-zero", "contexts start at 0", set_fields(Open, context_start=0)),
    (
        "no-seed",
        "refuses negative seeds",
        drop_if(Open, lambda opened: opened.seed >= 2**63 and opened.seed != 2**64 - 5),
    ),
    ("small-seeds", "refuses seed 0", drop_if(Open, lambda opened: opened.seed == 0)),
    ("sessions-32", "refuses sessions above 2^32", drop_if(Open, lambda opened: opened.session >= 2**32)),
    ("ratio-only", "drafts for the ratio lane in every lane", set_fields(Open, lane=Lane.RATIO)),
    ("leaks", "ignores CLOSE", on_message(Close, lambda peer, frame: [])),
    ("dormant-close", "ignores CLOSE of a dormant slot", on_message(Close, _drop_if_dormant)),
    (
        "generations-32",
        "refuses generations from 2^32",
        _drop_by_prefix(MessageType.OPEN, "generation", lambda generation: generation >= 2**32),
    ),
    ("generation-wraps", "begins generations again after the last", _wrap_generation),
    ("deaf-while-drafting", "does not answer PING while it drafts", _drop_ping_while_drafting),
    ("no-cancel", "ignores CANCEL", lambda peer, frame: [] if has_type(frame, MessageType.CANCEL) else [frame]),
    ("reset-lost", "ignores the second RESET of a session", _drop_second_reset),
    ("any-position", "appends CONTEXT wherever it says", on_message(Context, _repair_context_position)),
    (
        "tokens-needed",
        "ignores CONTEXT without tokens",
        on_message(Context, lambda peer, frame: None if len(frame.bodies) == 2 else []),
    ),
    ("small-context", "ignores CONTEXT of more than 32 rows", drop_if(Context, lambda context: context.rows > 32)),
    ("any-anchor", "does not check anchors and tap positions", edit_step_items(_repair_positions)),
    ("any-lane", "does not check the lane of STEP", edit_step_items(_repair_lane)),
    ("any-token", "takes tokens modulo the vocabulary", edit_step_items(_wrap_tokens)),
    ("any-depth", "clamps the depth", edit_step_items(lambda peer, item: {"depth": min(item.depth, 5)})),
    ("full-depth", "drafts the full depth always", edit_step_items(lambda peer, item: {"depth": 5})),
    ("any-round", "accepts rounds in any order", edit_step_items(_repair_round)),
    ("no-step-commit", "ignores commits in STEP", edit_step_items(_remove_commit)),
    ("reused-key", "answers a used key from its cache", on_message(Step, _replay_first_step)),
    ("any-prefix-key", "does not compare prefix and item", on_message(Step, _repair_key)),
    ("first-item", "takes only the first item of a STEP", on_message(Step, _keep_first_item)),
    ("no-context-version", "forgets the context version", edit_step_items(lambda peer, item: {"context_version": 0})),
    ("needs-taps", "ignores STEP without taps", on_message(Step, lambda peer, frame: None if frame.bodies else [])),
    ("no-retry", "ignores retries", _drop_retry),
    (
        "rounds-31",
        "refuses rounds from 2^31",
        _drop_by_prefix(MessageType.STEP, "round", lambda round_: round_ >= 2**31),
    ),
    ("no-commit", "ignores COMMIT", on_message(Commit, lambda peer, frame: [])),
    ("error-for-error", "answers ERROR with ERROR", _answer_error),
    (
        "any-epoch-ping",
        "answers PINGs of any epoch",
        edit_fields(
            Ping,
            lambda peer, message: (
                {"epoch": peer.inner.connection.negotiated.peer_epoch} if peer.inner.connection.negotiated else {}
            ),
        ),
    ),
    ("report-for-report", "answers a report with a report", set_fields(Stats, is_report=0)),
    (
        "no-hello-required",
        "says nothing before HELLO",
        lambda peer, frame: (
            []
            if peer.inner.connection.state.value == "awaiting_hello" and not has_type(frame, MessageType.HELLO)
            else [frame]
        ),
    ),
)

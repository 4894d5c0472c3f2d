"""Verifiers with one planted bug each, which the conformance suite must detect.

Most are filters around a correct reference verifier. An `_INCOMING` filter that repairs an invalid frame simulates a
missing check. A filter that forges an ERROR simulates an overreaction. An `_OUTGOING` filter corrupts what is sent.

A verifier asks for drafts with STEP, which has one item per request (session), and also commits the previous round. The
drafter replies with ROW frames, which hold the drafts and their distributions, and then with COMPLETION. A frame's
header is its *prefix*, which holds its key: the slot, the slot's generation and the round.
"""

from collections.abc import Callable
from copy import replace
from functools import partial
from struct import unpack_from
from typing import Any

from ...checksums import body_checksum
from ...events import ProposalReady
from ...frame import Frame, encode_frame
from ...hello import Accept, Hello, Reject
from ...limits import NO_COMMIT, SLOT_NONE
from ...messages import Completion, Drain, ErrorMessage, Open, Ping, Pong, Reset, Row, Step, StepItem
from ...negotiation import accept_message, negotiate
from ...prefix import Key
from ...registry import ErrorCode, MessageType, Scope, SupportPolicy
from ...rows import ReplyLayout
from ...states import SlotState
from .. import repairs
from ..blocks import EditableReply, layout_of
from ..clock import NS_PER_MS
from ..facts import reference_facts, verifier_parameters
from ..filters import (
    VOCAB_SIZE,
    Filter,
    FilteredPeer,
    FilterTable,
    drop_if,
    edit_fields,
    edit_step_items,
    filtered_verifier,
    has_type,
    key_of_item,
    make_reference_verifier,
    on_message,
    reencode,
    repairing,
    rounds_in_flight,
    set_fields,
    try_decode,
)
from ..forge import FLAGS_BYTE, MAJOR_BYTE, TYPE_BYTE, prefix_field, with_fields
from ..record import Role
from ..reference_verifier import ReferenceVerifier
from . import frame_checks, verifier_rare, verifier_terms
from .mutant import Mutant, MutantTable

_SLOT_COUNT = 4
"""The number of slots of the reference verifier."""
_REPLY_TYPES = (MessageType.ROW, MessageType.COMPLETION)


def _encode_next_step(item: StepItem) -> bytes:
    """Encode a STEP for the round after `item`, at the same position and without a commit."""
    next_item = replace(
        item, round=item.round + 1, tap_first=item.anchor_position, tap_rows=0, taps=b"", accepted_count=NO_COMMIT
    )
    return bytes(encode_frame(Step((next_item,), ()), Key(item.slot, item.generation, next_item.round)))


class _PatchedVerifier(ReferenceVerifier):
    """A verifier with the one changed behaviour that `bug` selects. `verifier_mutants` describes each bug."""

    def __init__(self, bug: str) -> None:
        self._bug = bug
        super().__init__(verifier_parameters(reference_facts()))
        self.checks_rows = self._bug != "rows"
        self._rounds_with_early_step: set[Key] = set()
        if self._bug == "lease":
            self.connection._leases.drop = lambda slot: None  # type: ignore[method-assign]

    def expire(self, now_ns: int) -> list[bytes]:
        if self._bug == "deadlines":
            return []
        early_steps = self._make_early_steps(now_ns) if self._bug == "impatient" else []
        return early_steps + super().expire(now_ns)

    def _make_early_steps(self, now_ns: int) -> list[bytes]:
        """Return an extra STEP for each round that has been in flight for a third of its deadline."""
        frames = []
        for slot in self.connection._slots:
            if (
                slot.state is SlotState.AWAITING
                and slot.item is not None
                and slot.key not in self._rounds_with_early_step
            ):
                terms = self.connection.negotiated
                assert terms is not None
                if slot.deadline_ns - now_ns < terms.step_deadline_ms * NS_PER_MS * 2 // 3:
                    self._rounds_with_early_step.add(slot.key)
                    frames.append(_encode_next_step(slot.item))
        return frames

    def _verify(self, proposal: ProposalReady) -> None:
        if self._bug == "release":
            proposal.lease.retain()
        super()._verify(proposal)

    def start(self, now_ns: int) -> list[bytes]:
        if self._bug == "generations":
            serial = self.connection._handshake.serial
            self.connection = make_reference_verifier().connection
            self._sessions = []
            self.connection._handshake.serial = serial
        return super().start(now_ns)


def _item_in_flight(peer: FilteredPeer, frame: Frame) -> Any:
    return rounds_in_flight(peer).get(frame.prefix.slot)


def _match_by_slot(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Give a reply the key of its slot's current round, whatever generation and round it names."""
    if not repairs.has_valid_prefix(raw) or raw[TYPE_BYTE] not in _REPLY_TYPES:
        return [raw]
    item = rounds_in_flight(peer).get(prefix_field(raw, "slot"))
    return [raw] if item is None else [repairs.with_key(raw, key_of_item(item))]


def _wrap_slot(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Redirect a reply for a slot that is out of range to that slot modulo the number of slots."""
    if not repairs.has_valid_prefix(raw) or raw[TYPE_BYTE] not in _REPLY_TYPES:
        return [raw]
    slot = prefix_field(raw, "slot")
    item = rounds_in_flight(peer).get(slot % _SLOT_COUNT) if _SLOT_COUNT <= slot < SLOT_NONE else None
    return [raw] if item is None else [repairs.with_key(raw, key_of_item(item))]


def _match_by_session(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Redirect a reply without a slot to the current round of its session."""
    frame = try_decode(raw)
    if frame is None or frame.prefix.slot != SLOT_NONE or not isinstance(frame.message, Row | Completion):
        return [raw]
    rounds = [item for item in rounds_in_flight(peer).values() if item.session == frame.message.session]
    return [reencode(frame, key=key_of_item(item)) for item in rounds] or [raw]


def _repair_epoch_and_session(peer: FilteredPeer, frame: Frame) -> bytes | None:
    """Overwrite a reply's epoch and session with the expected ones."""
    terms = peer.inner.connection.negotiated
    item = _item_in_flight(peer, frame)
    if terms is None or item is None:
        return None
    return reencode(frame, with_fields(frame.message, epoch=terms.peer_epoch, session=item.session))


def _drop_interleaved_rows(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Drop the ROWs of other rounds while one reply is incomplete."""
    frame = try_decode(raw)
    if frame is None or not isinstance(frame.message, Row | Completion):
        return [raw]
    item = _item_in_flight(peer, frame)
    if item is None or key_of_item(item) != frame.prefix.key:
        return [raw]
    incomplete_key = peer.memory.get("reply")
    keys_in_flight = {key_of_item(other_item) for other_item in rounds_in_flight(peer).values()}
    if isinstance(frame.message, Row) and incomplete_key in keys_in_flight and incomplete_key != frame.prefix.key:
        return []
    peer.memory["reply"] = frame.prefix.key if isinstance(frame.message, Row) else None
    return [raw]


class _SinglePollVerifier(FilteredPeer):
    """A verifier that uses only the ROWs that arrive in the same poll as their COMPLETION."""

    def __init__(self) -> None:
        super().__init__(make_reference_verifier(), self._hold_rows)

    @staticmethod
    def _hold_rows(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is not None and isinstance(frame.message, Row):
            peer.memory.setdefault("rows", []).append(raw)
            return []
        is_completion = frame is not None and isinstance(frame.message, Completion)
        return [*peer.memory.pop("rows", []), raw] if is_completion else [raw]

    def expire(self, now_ns: int) -> list[bytes]:
        self.memory.pop("rows", None)
        return super().expire(now_ns)


def _make_overcommitting_verifier() -> FilteredPeer:
    """Return a verifier with three rounds in flight, whatever limit the drafter has set."""
    inner = make_reference_verifier()
    inner.session_count_wanted = 3
    return FilteredPeer(inner, set_fields(Accept, max_in_flight=4))


def _remember_row(peer: FilteredPeer, frame: Frame[Row]) -> None:
    """Store each ROW under its key."""
    peer.memory.setdefault(frame.prefix.key, []).append(frame)


def _repair_completion(change: Callable[[FilteredPeer, Frame], dict[str, Any]]) -> Filter:
    """Return a filter that overwrites fields of COMPLETION with the expected values, which `change` computes."""

    def edit(peer: FilteredPeer, frame: Frame) -> bytes | None:
        changes = change(peer, frame)
        return reencode(frame, replace(frame.message, **changes)) if changes else None  # type: ignore[arg-type]

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        on_message(Row, _remember_row)(peer, raw)
        return on_message(Completion, edit)(peer, raw)

    return apply


def _expected_echoes(peer: FilteredPeer, frame: Frame) -> dict[str, Any]:
    item = _item_in_flight(peer, frame)
    if item is None:
        return {}
    return {
        "anchor_position": item.anchor_position,
        "context_version": item.context_version,
        "prefix_digest": item.prefix_digest,
    }


def _expected_sizes(peer: FilteredPeer, frame: Frame) -> dict[str, Any]:
    rows = peer.memory.get(frame.prefix.key)
    if not rows or frame.message.status:  # type: ignore[attr-defined]
        return {}
    row = rows[0].message
    return {"row_count": row.depth, "reply_bytes": layout_of(row, VOCAB_SIZE).total_bytes}


def _expected_checksum(peer: FilteredPeer, frame: Frame) -> dict[str, Any]:
    rows = peer.memory.get(frame.prefix.key)
    terms = peer.inner.connection.negotiated
    if not rows or terms is None or rows[0].message.row_count != rows[0].message.depth:
        return {}
    return {"reply_checksum": body_checksum(terms.checksum, b"".join(bytes(body) for body in rows[0].bodies))}


def _repair_rows(clamp: bool) -> Filter:
    """Return a filter that recomputes the rows' CRCs. With `clamp`, it first forces their fields into range."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is None or not isinstance(frame.message, Row | Completion):
            return [raw]
        if isinstance(frame.message, Completion):
            block = peer.memory.pop("block", None)
            terms = peer.inner.connection.negotiated
            if block is None or terms is None:
                return [raw]
            return [reencode(frame, replace(frame.message, reply_checksum=body_checksum(terms.checksum, bytes(block))))]
        row = frame.message
        if row.row_count != row.depth or row.support == 0:
            return [raw]
        layout = ReplyLayout(row.depth, row.support, VOCAB_SIZE)
        data = bytearray(b"".join(bytes(body) for body in frame.bodies))
        if len(data) != layout.total_bytes:
            return [raw]
        original_bytes = bytes(data)
        block = EditableReply(data, layout, VOCAB_SIZE)
        if clamp:
            _clamp_records(block)
        block.recompute_crcs()
        if bytes(data) == original_bytes:
            return [raw]
        peer.memory["block"] = data
        bodies = [bytes(data[start : start + length]) for start, length in layout.spans(0, layout.depth)]
        return [repairs.fix_body_checksums(bytes(encode_frame(row, frame.prefix.key, bodies)))]

    return apply


def _clamp_records(block: EditableReply) -> None:
    """Force each row's token, number of entries and confidence into their valid ranges."""
    for row in range(block.layout.depth):
        token, entries, _crc, confidence = unpack_from("<iIII", block.data, row * 16)
        entry_ids = [block.id(row, column) for column in range(min(2, block.layout.support))]
        block.set_token(row, token if 0 <= token < VOCAB_SIZE else entry_ids[0])
        block.set_entry_count(row, entries if 1 <= entries <= block.layout.support else len(entry_ids))
        block.set_confidence(row, min(confidence, 2**24))


def _sort_rows(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Hold ROWs back until their COMPLETION, and deliver them in order."""
    frame = try_decode(raw)
    if frame is None:
        return [raw]
    if isinstance(frame.message, Row):
        peer.memory.setdefault("rows", []).append((frame.message.first_row, raw))
        return []
    if isinstance(frame.message, Completion):
        rows = sorted(peer.memory.pop("rows", []))
        return [*(row for _, row in rows), raw]
    return [raw]


def _reuse_old_rows(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Supply the last complete ROW again when a COMPLETION arrives without a ROW."""
    frame = try_decode(raw)
    if frame is None or frame.prefix.slot >= _SLOT_COUNT:
        return [raw]
    if isinstance(frame.message, Row) and frame.message.row_count == frame.message.depth:
        peer.memory["last"] = frame
        peer.memory["last row key"] = frame.prefix.key
    item = _item_in_flight(peer, frame)
    lacks_row = isinstance(frame.message, Completion) and peer.memory.get("last row key") != frame.prefix.key
    if not lacks_row or item is None or "last" not in peer.memory or frame.message.status:  # type: ignore[attr-defined]
        return [raw]
    last_row: Frame = peer.memory["last"]
    terms = peer.inner.connection.negotiated
    row = with_fields(last_row.message, session=item.session)
    checksum = body_checksum(terms.checksum, b"".join(bytes(body) for body in last_row.bodies))
    completion = with_fields(frame.message, reply_checksum=checksum)
    return [reencode(last_row, row, frame.prefix.key), reencode(frame, completion)]


def _fail_on_duplicate(kind: type[Row] | type[Completion]) -> Filter:
    """Return a filter that turns a harmless duplicate into an ERROR, which ends the slot's generation."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is None or not isinstance(frame.message, kind):
            return [raw]
        seen_frames = peer.memory.setdefault("seen", set())
        if raw in seen_frames and frame.prefix.slot < _SLOT_COUNT:
            slot = peer.inner.connection._slots[frame.prefix.slot]
            error = ErrorMessage(ErrorCode.DUPLICATE, Scope.SLOT, 0, "x")
            return [bytes(encode_frame(error, Key(slot.index, slot.generation, max(slot.round, 0))))]
        seen_frames.add(raw)
        return [raw]

    return apply


def _hide_failure(peer: FilteredPeer, completion: Completion) -> dict[str, Any]:
    """Turn a reported failure into a corrupt reply, so that only the round ends and not the generation."""
    return {"status": 0, "reply_checksum": b"\1" * 8} if completion.status else {}


def _repair_accept(peer: FilteredPeer, frame: Frame[Accept]) -> bytes | None:
    """Replace an ACCEPT with a correct one, unless it is stale, lowers a limit or chooses another checksum."""
    parameters = reference_facts().parameters(frame.message.epoch, step_deadline_ms=300)
    hello: Hello = peer.memory["hello"]
    correct = accept_message(parameters, hello, negotiate(parameters, hello))
    is_stale = (frame.message.serial, frame.message.verifier_epoch) != (hello.serial, hello.epoch)
    has_lower_limits = any(
        getattr(frame.message, name) < getattr(correct, name)
        for name in ("max_slots", "max_depth", "max_support", "max_in_flight")
    )
    keep = is_stale or has_lower_limits or frame.message.checksum_kind is not correct.checksum_kind
    return None if keep else reencode(frame, replace(correct, heartbeat_ms=min(frame.message.heartbeat_ms, 1000)))


def _remember_hello(peer: FilteredPeer, frame: Frame) -> None:
    peer.memory["hello"] = frame.message


def _ignore_negotiated_limits(peer: FilteredPeer, accept: Accept) -> dict[str, Any]:
    """Overwrite the limits in ACCEPT with the limits that the verifier offered."""
    offered = peer.inner.connection.parameters
    depth = offered.max_depth
    support = offered.max_support
    return {
        "max_slots": offered.max_slots,
        "max_depth": depth,
        "max_support": support,
        "reply_bytes": ReplyLayout(depth, support).total_bytes,
    }


def _repair_handshake_echo(peer: FilteredPeer, accept: Accept | Reject) -> dict[str, Any]:
    connection = peer.inner.connection
    return {"serial": connection._handshake.serial, "verifier_epoch": connection.parameters.epoch}


def _repair_epoch(peer: FilteredPeer, message: Any) -> dict[str, Any]:
    terms = peer.inner.connection.negotiated
    return {"epoch": terms.peer_epoch} if terms is not None else {}


def _widen_error_scope(peer: FilteredPeer, error: ErrorMessage) -> dict[str, Any]:
    return {"scope": Scope.SLOT} if error.scope is Scope.FRAME else {}


def _narrow_error_scope(peer: FilteredPeer, error: ErrorMessage) -> dict[str, Any]:
    return {"scope": Scope.FRAME} if error.scope in (Scope.ROUND, Scope.SLOT, Scope.SESSION) else {}


def _repair_error_key(peer: FilteredPeer, frame: Frame) -> bytes | None:
    """Give an ERROR the key of its slot's current round, whatever generation it names."""
    item = _item_in_flight(peer, frame)
    return reencode(frame, key=key_of_item(item)) if item is not None else None


def _fail_rounds_if(is_bad: Callable[[bytes], bool]) -> Filter:
    """Return a filter that fails all rounds in flight for a bad frame, which should only be dropped."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        if not is_bad(raw):
            return [raw]
        error = ErrorMessage(ErrorCode.BAD_FIELD, Scope.ROUND, 0, "x")
        items_in_flight = rounds_in_flight(peer).values()
        return [bytes(encode_frame(error, key_of_item(item))) for item in items_in_flight]

    return apply


def _has_bad_control(raw: bytes) -> bool:
    kinds = {
        MessageType.HELLO,
        MessageType.ACCEPT,
        MessageType.OPEN,
        MessageType.PONG,
        MessageType.PING,
        MessageType.STATS,
    }
    return repairs.has_valid_prefix(raw) and raw[TYPE_BYTE] in kinds and try_decode(raw) is None


def _has_bad_prefix_field(raw: bytes) -> bool:
    if not repairs.has_valid_prefix(raw):
        return False
    is_too_long = prefix_field(raw, "control_length") > 4096 or prefix_field(raw, "body_length") > 2**26
    return raw[FLAGS_BYTE] > 0 or raw[TYPE_BYTE] > MessageType.STATS or is_too_long


def _send_extra_step(peer: FilteredPeer, frame: Frame[Step]) -> list[bytes] | None:
    """Send a second STEP before the first one is answered."""
    step = frame.message
    count = peer.memory["count"] = peer.memory.get("count", 0) + 1
    if count != 1 or len(step.items) != 1:
        return None
    return [reencode(frame), _encode_next_step(step.items[0])]


def _answer_error(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    if repairs.is_of_type(raw, MessageType.ERROR):
        peer.inject.append(bytes(encode_frame(ErrorMessage(ErrorCode.UNEXPECTED_MESSAGE, Scope.FRAME, 0, "ERROR"))))
    return [raw]


def _commit_unused_round(peer: FilteredPeer, item: Any) -> dict[str, Any]:
    """Make a STEP commit the previous round, even if its reply was not used."""
    if item.accepted_count != NO_COMMIT or item.round <= 1:
        return {}
    return {"accepted_count": 0, "commit_token": item.anchor_token}


def _open_before_accept(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Send an OPEN when a PING arrives before ACCEPT."""
    if peer.inner.connection.state.value == "hello_sent" and has_type(raw, MessageType.PING):
        open_message = Open(1, 1, 0, SupportPolicy.K1, 3, 0, 0, bytes(8), 0, 0, 0)  # type: ignore[arg-type]
        peer.inject.append(bytes(encode_frame(open_message, Key(0, 1))))
    return [raw]


_INCOMING: FilterTable = (
    *frame_checks.IN_BOTH_PEERS,
    ("clamps", "clamps fields into their ranges", repairing(repairs.clamp_fields)),
    ("by-slot", "matches replies by slot only", _match_by_slot),
    ("any-slot", "takes slots modulo their number", _wrap_slot),
    ("by-session", "accepts replies without a slot", _match_by_session),
    ("by-arrival", "cannot take replies of two slots at once", _drop_interleaved_rows),
    ("row-owner", "does not compare session and epoch of ROW", on_message(Row, _repair_epoch_and_session)),
    (
        "completion-owner",
        "does not compare session and epoch of COMPLETION",
        on_message(Completion, _repair_epoch_and_session),
    ),
    ("no-echo", "does not compare what COMPLETION echoes", _repair_completion(_expected_echoes)),
    ("no-sizes", "does not compare counts and bytes of COMPLETION", _repair_completion(_expected_sizes)),
    ("no-reply-checksum", "does not compare the reply checksum", _repair_completion(_expected_checksum)),
    ("no-row-crc", "does not compare row crcs", _repair_rows(clamp=False)),
    ("no-row-ranges", "clamps the fields of records", _repair_rows(clamp=True)),
    ("sorts-rows", "puts rows into order", _sort_rows),
    ("old-rows", "uses older rows where some are missing", _reuse_old_rows),
    ("whole-rows", "accepts one ROW only", drop_if(Row, lambda row: row.row_count < row.depth)),
    ("row-once", "ends a generation for a ROW twice", _fail_on_duplicate(Row)),
    ("completion-once", "ends a generation for a COMPLETION twice", _fail_on_duplicate(Completion)),
    ("no-status", "goes on after a failed round", edit_fields(Completion, _hide_failure)),
    (
        "row-fields",
        "ignores depth and support of ROW",
        edit_fields(
            Row,
            lambda peer, message: {
                "depth": max(message.depth, len(message.bodies) and message.bodies[0].rows),
                "support": message.bodies[1].entries if len(message.bodies) > 1 else message.support,
            },
        ),
    ),
    (
        "any-draft-time",
        "refuses long draft times",
        edit_fields(
            Completion, lambda peer, message: {"reply_checksum": b"\1" * 8} if message.draft_us > 2**31 else {}
        ),
    ),
    ("own-terms", "ignores what the drafter agreed to", edit_fields(Accept, _ignore_negotiated_limits)),
    ("stale-accept", "does not compare what ACCEPT echoes", edit_fields(Accept, _repair_handshake_echo)),
    ("stale-reject", "does not compare what REJECT echoes", edit_fields(Reject, _repair_handshake_echo)),
    ("xxh3-only", "always sends XXH3-64", set_fields(Accept, checksum_kind=2)),
    ("more-credit", "sends more context than granted", set_fields(Accept, context_credit_rows=64)),
    ("foreign-credit", "accepts credit of any epoch", edit_fields(Pong, _repair_epoch)),
    ("foreign-ping", "answers PINGs of any epoch", edit_fields(Ping, _repair_epoch)),
    ("foreign-drain", "drains for any epoch", edit_fields(Drain, _repair_epoch)),
    ("no-drain", "ignores DRAIN", on_message(Drain, lambda peer, frame: [])),
    ("broad-errors", "ends a generation for an ERROR of scope FRAME", edit_fields(ErrorMessage, _widen_error_scope)),
    ("narrow-errors", "ends nothing for an ERROR", edit_fields(ErrorMessage, _narrow_error_scope)),
    ("any-error", "does not compare generations of ERROR", on_message(ErrorMessage, _repair_error_key)),
    ("error-for-error", "answers ERROR with ERROR", _answer_error),
    (
        "junk-prefix",
        "ends rounds for a bad prefix",
        _fail_rounds_if(lambda frame: not repairs.has_valid_prefix(frame) or frame[MAJOR_BYTE] != 2),
    ),
    ("junk-fields", "ends rounds for bad fields", _fail_rounds_if(_has_bad_prefix_field)),
    ("junk-control", "ends rounds for bad control", _fail_rounds_if(_has_bad_control)),
    (
        "unasked-stats",
        "ends rounds for an unasked report",
        _fail_rounds_if(lambda frame: has_type(frame, MessageType.STATS)),
    ),
    ("early", "opens sessions before ACCEPT", _open_before_accept),
)

_OUTGOING: FilterTable = (
    (
        "small-nonce",
        "answers small nonces with the next",
        edit_fields(Pong, lambda peer, message: {"nonce": message.nonce + 1} if 0 < message.nonce < 100 else {}),
    ),
    ("wrong-hash", "sends another compatibility hash", set_fields(Hello, compat_hash=bytes(32))),
    ("same-serial", "has one serial for every HELLO", set_fields(Hello, serial=1)),
    ("no-crc32c", "does not offer CRC32C", set_fields(Hello, checksums=2)),
    (
        "wrong-nonce",
        "answers PING with the next nonce",
        edit_fields(Pong, lambda peer, message: {"nonce": (message.nonce + 1) % 2**64}),
    ),
    ("no-pings", "never sends PING", on_message(Ping, lambda peer, frame: [])),
    (
        "wrong-digest",
        "sends a wrong digest in every fifth round",
        edit_step_items(lambda peer, item: {"prefix_digest": b"\1" * 8} if item.round % 5 == 4 else {}),
    ),
    ("two-steps", "sends a second STEP too early", on_message(Step, _send_extra_step)),
    ("commits-anyway", "commits rounds that it refused", edit_step_items(_commit_unused_round)),
    (
        "never-commits",
        "never commits",
        edit_step_items(lambda peer, item: {"accepted_count": NO_COMMIT, "commit_token": 0}),
    ),
    (
        "late-anchor",
        "counts one accepted draft too many",
        edit_step_items(
            lambda peer, item: {"accepted_count": item.accepted_count + 1} if item.accepted_count < 5 else {}
        ),
    ),
    ("no-reset", "never sends RESET", on_message(Reset, lambda peer, frame: [])),
    (
        "slots-drift",
        "names another slot in STEP",
        edit_step_items(lambda peer, item: {"slot": (item.slot + item.round // 9) % 4}),
    ),
)


def verifier_mutants() -> list[Mutant]:
    """Return the mutants of this module and of all `verifier_*` modules."""
    factories: list[tuple[str, str, Callable[[], Any]]] = [
        (
            "believing",
            "does not validate ACCEPT",
            filtered_verifier(on_message(Accept, _repair_accept), on_message(Hello, _remember_hello)),
        ),
        ("no-nonce-0", "does not answer PING 0", filtered_verifier(drop_if(Ping, lambda ping: ping.nonce == 0))),
        ("any-row", "samples from rows that are no distribution", partial(_PatchedVerifier, "rows")),
        ("no-deadlines", "waits for ever", partial(_PatchedVerifier, "deadlines")),
        ("leaks-refused", "leaks the reply buffers of refused rounds", partial(_PatchedVerifier, "lease")),
        ("leaks-used", "leaks the reply buffers of used rounds", partial(_PatchedVerifier, "release")),
        ("rows-together", "needs ROW and COMPLETION at once", _SinglePollVerifier),
        ("more-rounds", "has more rounds in flight than agreed", _make_overcommitting_verifier),
        ("impatient", "sends a new round before the last is answered", partial(_PatchedVerifier, "impatient")),
        ("old-generations", "starts generations again after a reconnect", partial(_PatchedVerifier, "generations")),
    ]
    incoming_filters = (*_INCOMING, *verifier_terms.INCOMING, *verifier_rare.INCOMING)
    outgoing_filters = (*_OUTGOING, *verifier_terms.OUTGOING, *verifier_rare.OUTGOING)
    incoming = [(name, bug, filtered_verifier(incoming=change)) for name, bug, change in incoming_filters]
    outgoing = [(name, bug, filtered_verifier(outgoing=change)) for name, bug, change in outgoing_filters]
    without_secret: MutantTable = (*incoming, *outgoing, *factories, *verifier_terms.MUTANTS, *verifier_rare.MUTANTS)
    mutants = [Mutant(f"verifier-{name}", Role.VERIFIER, bug, make) for name, bug, make in without_secret]
    with_secret = verifier_terms.MUTANTS_WITH_SECRET
    return mutants + [
        Mutant(f"verifier-{name}", Role.VERIFIER, bug, make, secret=True) for name, bug, make in with_secret
    ]

"""Conformance cases that send damaged and hostile frames to a connected drafter. Spec: SPEC.md 4, 5, 12, 13.

A frame has a 48-byte header (the *prefix*, family PFX), msgpack fields (the *control*, family CAN) and bodies. Family
SEC checks limits. A bad frame that names no open slot must only be counted and dropped. A bad frame for an open slot
must get an ERROR, and fail that slot until it is reset. Other slots keep drafting.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace
from functools import partial
from typing import Any

from ...buffers import aligned
from ...frame import encode_frame
from ...messages import Context, ErrorMessage, Open, Ping, Step
from ...prefix import Key
from ...registry import BodyKind, Checksum, Dtype, ErrorCode, MessageType, Scope
from ..as_verifier.steps import expect_fails_slot
from ..as_verifier.under_test import DrafterHarness
from ..forge import (
    EMPTY_CONTROL,
    INVALID_MSGPACK,
    PREFIX_BYTES,
    encode_unchecked,
    field_index,
    flip_bit,
    patch_prefix,
    prefix_field,
    raw_frame,
    with_control,
)
from ..judging import expect_same_bytes
from ..record import CaseFamily, Level, Role

PFX = CaseFamily("PFX", Role.DRAFTER)
CAN = CaseFamily("CAN", Role.DRAFTER)
SEC = CaseFamily("SEC", Role.DRAFTER)
E = ErrorCode
_BUG_NOT_DROPPED = "a fault that nobody counts, or that ends more than the frame"


def _ping_frame(harness: DrafterHarness) -> bytes:
    return bytes(encode_frame(Ping(harness.wire.epoch, 99)))


def _drops_patched_ping(field: str, value: int, code: ErrorCode, harness: DrafterHarness) -> None:
    """Require that a PING with one prefix field changed is counted, and has no other effect."""
    harness.connect_and_open()
    harness.expect_dropped(code, patch_prefix(_ping_frame(harness), field, value))
    harness.expect_slot_works()


for _number, _title, _requirement, _field, _value, _code in (
    (100, "another magic", "REQ-PFX-2", "magic", 0x4B505358, E.BAD_MAGIC),
    (101, "major version 1", "REQ-PFX-4", "major", 1, E.BAD_VERSION),
    (102, "major version 3", "REQ-PFX-4", "major", 3, E.BAD_VERSION),
    (103, "type 0", "REQ-PFX-5", "type", 0, E.UNKNOWN_TYPE),
    (104, "type 255", "REQ-PFX-5", "type", 255, E.UNKNOWN_TYPE),
    (105, "a flag", "REQ-PFX-6", "flags", 0x80, E.RESERVED_NOT_ZERO),
    (106, "a reserved bit", "REQ-PFX-6", "reserved", 1, E.RESERVED_NOT_ZERO),
    (107, "control length 0", "REQ-PFX-7", "control_length", 0, E.LIMIT_EXCEEDED),
    (108, "control length 4,097", "REQ-PFX-7", "control_length", 4097, E.LIMIT_EXCEEDED),
    (109, "33 bodies", "REQ-PFX-7", "body_count", 33, E.LIMIT_EXCEEDED),
    (110, "a body of 2^63 bytes", "REQ-PFX-7", "body_length", 2**63, E.LIMIT_EXCEEDED),
    (111, "a body count without bodies", "REQ-PFX-8", "body_count", 1, E.WRONG_SIZE),
):
    PFX.add(
        _number,
        f"{_title} is counted and dropped",
        _requirement,
        _BUG_NOT_DROPPED,
        partial(_drops_patched_ping, _field, _value, _code),
    )


@PFX.case(112, "frames of 0, 1 and 47 bytes", "REQ-PFX-1", bug="a short frame that ends the reader")
def short_frames(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.expect_dropped(E.WRONG_SIZE, b"", b"D", _ping_frame(harness)[:47])
    harness.expect_slot_works()


@PFX.case(113, "a damaged bit in each prefix field", "REQ-PFX-3", bug="a prefix that is used although damaged")
def damaged_prefix(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    frames = [flip_bit(_ping_frame(harness), offset, offset % 8) for offset in range(4, PREFIX_BYTES, 3)]
    harness.expect_dropped(E.BAD_PREFIX_CRC, *frames)
    harness.expect_slot_works()


@PFX.case(114, "another minor version is answered", "REQ-PFX-4", bug="refusing a newer minor version")
def other_minor_version(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    harness.wire.send(patch_prefix(harness.make.step_frame(item), "minor", 9))
    harness.slots[0].advance(item)
    harness.expect_reply(item)


@PFX.case(115, "bytes after the frame", "REQ-FRM-1", bug="a second frame hidden behind the first")
def trailing_bytes(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    ping = _ping_frame(harness)
    harness.expect_dropped(E.WRONG_SIZE, ping + b"\0", ping + ping, ping[:60])
    harness.expect_slot_works()


@PFX.case(116, "garbage between valid frames", "REQ-ERR-5", bug="a reader that does not get over one bad frame")
def garbage_between_frames(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for size in (48, 64, 1000):
        harness.expect_dropped(E.BAD_MAGIC, bytes(range(1, 256)) * (size // 255) + b"g" * (size % 255))
        harness.expect_slot_works()


def _open_and_make_step(harness: DrafterHarness) -> tuple[bytes, Key]:
    """Open a slot, and return a valid, unsent STEP for it with its key (slot, generation, round)."""
    harness.connect_and_open()
    item = harness.make.step_item()
    return harness.make.step_frame(item), Key(item.slot, item.generation, item.round)


@PFX.case(120, "STEP with damaged control", "REQ-CRC-2", bug="decoding control before its checksum")
def step_with_damaged_control(harness: DrafterHarness) -> None:
    frame, key = _open_and_make_step(harness)
    expect_fails_slot(harness, E.BAD_CONTROL_CRC, flip_bit(frame, PREFIX_BYTES + 3), key)


@PFX.case(121, "STEP with a damaged tap", "REQ-CRC-3", bug="a body that is used although damaged")
def step_with_damaged_body(harness: DrafterHarness) -> None:
    frame, key = _open_and_make_step(harness)
    start = len(frame) - prefix_field(frame, "body_length")
    expect_fails_slot(harness, E.BAD_BODY_CHECKSUM, flip_bit(frame, start + 1, 4), key)


@PFX.case(122, "CONTEXT with padding that is not zero", "REQ-FRM-3", bug="left-over memory in padding")
def context_with_nonzero_padding(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    frame = harness.make.context_frame(0, 1)
    expect_fails_slot(harness, E.BAD_PADDING, flip_bit(frame, len(frame) - 1), Key(0, tracked.generation))


@PFX.case(123, "STEP with padding after control that is not zero", "REQ-FRM-3", bug="left-over memory in padding")
def step_with_nonzero_padding(harness: DrafterHarness) -> None:
    frame, key = _open_and_make_step(harness)
    end = PREFIX_BYTES + prefix_field(frame, "control_length")
    harness.skip_unless(aligned(end) > end, "a STEP with padding")
    expect_fails_slot(harness, E.BAD_PADDING, flip_bit(frame, end), key)


@PFX.case(124, "STEP that is one block too long", "REQ-FRM-1", bug="a frame length that is not recomputed")
def step_too_long(harness: DrafterHarness) -> None:
    frame, key = _open_and_make_step(harness)
    expect_fails_slot(harness, E.WRONG_SIZE, frame + bytes(64), key)


def _refuses_bad_descriptor(change: dict[str, Any], harness: DrafterHarness) -> None:
    """Send a CONTEXT in which the descriptor of the hidden states (TAPS) does not fit the message."""
    tracked = harness.connect_and_open()
    taps = harness.make.taps(2)
    valid_descriptor = harness.make.describe_taps(taps, 2)
    descriptor = replace(valid_descriptor, **change)
    if descriptor == valid_descriptor:  # a body of token ids already has one int32 per row
        descriptor = replace(valid_descriptor, **{name: {"entries": 2, "dtype": Dtype.FP32}[name] for name in change})
    message = Context(tracked.session, tracked.context_end, 2, (descriptor,))
    expect_fails_slot(harness, E.BAD_DESCRIPTOR, bytes(encode_frame(message, tracked.key, [taps])), tracked.key)


_DESCRIPTOR_CHANGES: tuple[tuple[int, str, dict[str, Any]], ...] = (
    (125, "rows", {"rows": 3}),
    (126, "entries", {"entries": 1}),
    (127, "kind", {"kind": BodyKind.Q}),
    (128, "dtype", {"dtype": Dtype.INT32}),
)
for _number, _title, _change in _DESCRIPTOR_CHANGES:
    PFX.add(
        _number,
        f"a descriptor whose {_title} do not fit the message",
        "REQ-BOD-1",
        "two sources for one size, and the wrong one believed",
        partial(_refuses_bad_descriptor, _change),
    )


@PFX.case(129, "a body under the other checksum", "REQ-BOD-2", bug="a checksum kind that the peer chooses per frame")
def other_checksum(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    other_kind = Checksum.CRC32C if harness.negotiated.checksum_kind is Checksum.XXH3_64 else Checksum.XXH3_64
    taps = harness.make.taps(1)
    descriptor = harness.make.describe_taps(taps, 1, other_kind)
    message = Context(tracked.session, tracked.context_end, 1, (descriptor,))
    expect_fails_slot(harness, E.BAD_DESCRIPTOR, bytes(encode_frame(message, tracked.key, [taps])), tracked.key)


@PFX.case(130, "fewer bodies than descriptors", "REQ-FRM-4", bug="a body count that is not compared with control")
def missing_body(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.compatibility.reads_taps, "drafting from taps")
    tracked = harness.connect_and_open()
    frame = harness.make.context_frame(0, 1)
    first_body_bytes = aligned(len(harness.make.taps(1)))
    truncated_frame = patch_prefix(patch_prefix(frame, "body_count", 1), "body_length", first_body_bytes)
    truncated_frame = truncated_frame[: len(frame) - prefix_field(frame, "body_length") + first_body_bytes]
    expect_fails_slot(harness, E.BAD_DESCRIPTOR, truncated_frame, Key(0, tracked.generation))


@CAN.case(200, "STEP in a longer encoding", "REQ-CAN-1", bug="a decoder that takes any msgpack")
def noncanonical_step(harness: DrafterHarness) -> None:
    frame, key = _open_and_make_step(harness)
    control = frame[PREFIX_BYTES : PREFIX_BYTES + prefix_field(frame, "control_length")]
    array16_header = b"\xdc\x00\x02"
    expect_fails_slot(harness, E.NONCANONICAL, with_control(frame, array16_header + control[1:]), key)


@CAN.case(201, "control that is not msgpack", "REQ-CAN-1", bug="a decoder whose exceptions get out")
def not_msgpack(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    bad_controls = (INVALID_MSGPACK, b"\x92\x01", b"\xdd\xff\xff\xff\xff", b"\x91" * 4000 + b"\0", b"\x92\xc0\xc0")
    harness.expect_dropped(E.NONCANONICAL, *[raw_frame(MessageType.PING, control) for control in bad_controls])
    harness.expect_slot_works()


@CAN.case(202, "PING with a field less, a field more, and a wrong type", "REQ-CAN-4", bug="fields that are not counted")
def ping_with_wrong_fields(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    bad_controls = (b"\x91\x01", b"\x93\1\1\1", b"\x92\xa1x\1")
    harness.expect_dropped(E.BAD_FIELD, *[raw_frame(MessageType.PING, control) for control in bad_controls])
    harness.expect_slot_works()


def _refuses_open_field(field: str, value: int, harness: DrafterHarness) -> None:
    harness.connect()
    message, key = harness.make.open_message()
    frame = encode_unchecked(message, {field_index(Open, field): value}, key)
    harness.expect_error(E.BAD_FIELD, frame, key)
    harness.open_slot(prompt_rows=4)
    harness.expect_slot_works()


for _number, _field, _value in ((203, "support", 17), (204, "lane", 9), (205, "draft_temperature_micro", 10**8 + 1)):
    CAN.add(
        _number,
        f"OPEN with {_field} {_value}",
        "REQ-VER-1",
        "an unknown id that falls through to a default",
        partial(_refuses_open_field, _field, _value),
    )


@CAN.case(206, "CLOSE with an unknown cause", "REQ-VER-1", bug="an unknown id that falls through to a default")
def unknown_cause(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    key = Key(0, harness.make.new_generation())
    frame = raw_frame(MessageType.CLOSE, b"\x92\xcd" + tracked.session.to_bytes(2, "big") + b"\x63", key)
    harness.expect_error(E.BAD_FIELD, frame, key)


@CAN.case(207, "STEP with 33 items", "REQ-LIM-1", bug="a list without a limit")
def too_many_items(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item(tap_rows=0, anchor_position=harness.slots[0].context_end)
    frame = encode_unchecked(Step((item,), ()), {0: [item.values()] * 33})
    harness.expect_dropped(E.BAD_FIELD, frame)
    harness.expect_slot_works()


def _refuses_slot_out_of_range(slot: int, harness: DrafterHarness) -> None:
    """Require that an OPEN of the out-of-range ``slot`` is refused, and that a valid slot then works."""
    harness.connect()
    message, _ = harness.make.open_message()
    key = Key(slot, 1)
    harness.expect_error(E.SLOT_OUT_OF_RANGE, encode_frame(message, key), key, Scope.SESSION)
    harness.open_slot()
    harness.expect_slot_works()


@SEC.case(1, "OPEN of the first slot beyond the negotiated number", "REQ-LIM-1", bug="an index that is not bounded")
def first_slot_out_of_range(harness: DrafterHarness) -> None:
    harness.connect()
    _refuses_slot_out_of_range(harness.negotiated.max_slots, harness)


for _number, _value in ((2, 1024), (3, 2**31), (4, 2**32 - 2)):
    SEC.add(
        _number,
        f"OPEN of slot {_value}",
        "REQ-LIM-1",
        "an index that is not bounded",
        partial(_refuses_slot_out_of_range, _value),
    )


@SEC.case(
    5, "every message type for a slot out of range", "REQ-PFX-9", bug="an index that is checked in some messages only"
)
def slot_out_of_range_in_every_type(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    key = Key(harness.negotiated.max_slots, 1, 1)
    for kind in (
        MessageType.OPEN,
        MessageType.CONTEXT,
        MessageType.STEP,
        MessageType.COMMIT,
        MessageType.RESET,
        MessageType.CANCEL,
        MessageType.CLOSE,
    ):
        harness.expect_error(E.SLOT_OUT_OF_RANGE, raw_frame(kind, EMPTY_CONTROL, key), key, Scope.SESSION)
    harness.expect_slot_works()


@SEC.case(6, "50 HELLOs in a row", "REQ-SEC-3", bug="memory that each HELLO takes and none gives back")
def hello_flood(harness: DrafterHarness) -> None:
    for _ in range(50):
        harness.connect()
    harness.open_slot()
    harness.expect_slot_works()
    harness.close_slot()
    harness.probe.expect_no_resources()


@SEC.case(7, "ERROR texts are constant", "REQ-ERR-3", bug="received bytes in log lines and answers")
def constant_text(harness: DrafterHarness) -> None:
    harness.connect()
    texts = set()
    for session in (0x41414141, 0x42424242):
        message, key = harness.make.open_message(session=session, slot=harness.negotiated.max_slots)
        harness.wire.send(encode_frame(message, key))
        frame, _ = harness.wire.expect(ErrorMessage)
        texts.add(getattr(frame.message, "where", ""))
    expect_same_bytes([b"one text"], [b"one text" if len(texts) == 1 else b"several texts"])


@SEC.case(8, "a thousand junk frames leave one slot unharmed", "REQ-ERR-5", bug="a fault budget that is shared")
def junk_flood(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    frames = [flip_bit(_ping_frame(harness), 4 + index % 40) for index in range(250)]
    for _ in range(4):
        harness.expect_dropped(E.BAD_PREFIX_CRC, *frames)
    harness.expect_slot_works()


@SEC.case(9, "HELLO with more bytes than compat and auth may have", "REQ-LIM-1", bug="text without a limit")
def long_hello(harness: DrafterHarness) -> None:
    harness.connect()
    hello = harness.handshake.make_hello()
    for name, size in (("compat", 1025), ("auth", 65)):
        harness.expect_dropped(E.BAD_FIELD, encode_unchecked(hello, {field_index(type(hello), name): bytes(size)}))


@SEC.case(10, "a frame of the largest control", "REQ-LIM-1", bug="a limit that is one too low", level=Level.SHOULD)
def largest_control(harness: DrafterHarness) -> None:
    harness.connect()
    harness.expect_dropped(E.NONCANONICAL, raw_frame(MessageType.PING, b"\x92" + bytes(4095)))

"""Conformance cases that send damaged and hostile frames to a connected drafter. Spec: SPEC.md 4, 5, 12, 13.

A frame has a 48-byte *prefix* (family PFX), a msgpack *control* (family CAN) and bodies. Family SEC checks limits. A
bad frame that names no open slot must only be counted (`t.drops`). A bad frame for an open slot must get an ERROR
(`t.refuses`), and fail that slot until it is reset (`t.is_dead`). Other slots keep drafting (`t.alive`).

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from dataclasses import replace
from functools import partial
from typing import Any

from ...buffers import aligned
from ...frame import encode_frame
from ...messages import Context, Open, Ping, Step
from ...prefix import Key
from ...registry import BodyKind, Checksum, Dtype, ErrorCode, MessageType, Scope
from ..as_verifier import DrafterUnderTest
from ..forge import PREFIX_BYTES, field_of, flipped, patched, position_of, raw_frame, with_control, with_values
from ..record import CaseFamily, Level, Role

PFX = CaseFamily("PFX", Role.DRAFTER)
CAN = CaseFamily("CAN", Role.DRAFTER)
SEC = CaseFamily("SEC", Role.DRAFTER)
E = ErrorCode
_BUG_NOT_DROPPED = "a fault that nobody counts, or that ends more than the frame"


def _ping(t: DrafterUnderTest) -> bytes:
    return bytes(encode_frame(Ping(t.wire.epoch, 99)))


def _drops_patched_ping(field: str, value: int, code: ErrorCode, t: DrafterUnderTest) -> None:
    """Require that a PING with one prefix field changed is counted, and has no other effect."""
    t.hello()
    t.open()
    t.drops(code, patched(_ping(t), field, value))
    t.alive()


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
def short(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.drops(E.WRONG_SIZE, b"", b"D", _ping(t)[:47])
    t.alive()


@PFX.case(113, "a damaged bit in each prefix field", "REQ-PFX-3", bug="a prefix that is used although damaged")
def prefix_crc(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    frames = [flipped(_ping(t), offset, offset % 8) for offset in range(4, PREFIX_BYTES, 3)]
    t.drops(E.BAD_PREFIX_CRC, *frames)
    t.alive()


@PFX.case(114, "another minor version is answered", "REQ-PFX-4", bug="refusing a newer minor version")
def minor(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    item = t.make.item()
    t.wire.send(patched(t.make.step_frame(item), "minor", 9))
    t.slots[0].round = item.round
    t.slots[0].end = item.anchor_position
    t.reply(item)


@PFX.case(115, "bytes after the frame", "REQ-FRM-1", bug="a second frame hidden behind the first")
def trailing(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.drops(E.WRONG_SIZE, _ping(t) + b"\0", _ping(t) + _ping(t), _ping(t)[:60])
    t.alive()


@PFX.case(116, "garbage between valid frames", "REQ-ERR-5", bug="a reader that does not get over one bad frame")
def garbage(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    for size in (48, 64, 1000):
        t.drops(E.BAD_MAGIC, bytes(range(1, 256)) * (size // 255) + b"g" * (size % 255))
        t.alive()


def _valid_step(t: DrafterUnderTest) -> tuple[bytes, Key]:
    """Open a slot, and return a valid, unsent STEP for it with its key (slot, generation, round)."""
    t.hello()
    t.open()
    item = t.make.item()
    return t.make.step_frame(item), Key(item.slot, item.generation, item.round)


def _fails_slot(code: ErrorCode, frame: bytes, key: Key, t: DrafterUnderTest) -> None:
    """Require that the frame gets an ERROR under ``key``, and that its slot fails until RESET."""
    t.refuses(code, frame, key)
    t.is_dead()


@PFX.case(120, "STEP with damaged control", "REQ-CRC-2", bug="decoding control before its checksum")
def step_control(t: DrafterUnderTest) -> None:
    frame, key = _valid_step(t)
    _fails_slot(E.BAD_CONTROL_CRC, flipped(frame, PREFIX_BYTES + 3), key, t)


@PFX.case(121, "STEP with a damaged tap", "REQ-CRC-3", bug="a body that is used although damaged")
def step_body(t: DrafterUnderTest) -> None:
    frame, key = _valid_step(t)
    start = len(frame) - field_of(frame, "body_length")
    _fails_slot(E.BAD_BODY_CHECKSUM, flipped(frame, start + 1, 4), key, t)


@PFX.case(122, "CONTEXT with padding that is not zero", "REQ-FRM-3", bug="left-over memory in padding")
def context_padding(t: DrafterUnderTest) -> None:
    t.hello()
    book = t.open()
    frame = t.make.context_frame(0, 1)
    _fails_slot(E.BAD_PADDING, flipped(frame, len(frame) - 1), Key(0, book.generation), t)


@PFX.case(123, "STEP with padding after control that is not zero", "REQ-FRM-3", bug="left-over memory in padding")
def step_padding(t: DrafterUnderTest) -> None:
    frame, key = _valid_step(t)
    end = PREFIX_BYTES + field_of(frame, "control_length")
    t.require(aligned(end) > end, "a STEP with padding")
    _fails_slot(E.BAD_PADDING, flipped(frame, end), key, t)


@PFX.case(124, "STEP that is one block too long", "REQ-FRM-1", bug="a frame length that is not recomputed")
def step_long(t: DrafterUnderTest) -> None:
    frame, key = _valid_step(t)
    _fails_slot(E.WRONG_SIZE, frame + bytes(64), key, t)


def _refuses_bad_descriptor(change: dict[str, Any], t: DrafterUnderTest) -> None:
    """Send a CONTEXT in which the descriptor of the hidden states (TAPS) does not fit the message."""
    t.hello()
    book = t.open()
    taps = t.make.taps(2)
    valid_descriptor = t.make.describe_taps(taps, 2)
    descriptor = replace(valid_descriptor, **change)
    if descriptor == valid_descriptor:  # a body of token ids already has one int32 per row
        descriptor = replace(valid_descriptor, **{name: {"entries": 2, "dtype": Dtype.FP32}[name] for name in change})
    frame = encode_frame(Context(book.session, book.end, 2, (descriptor,)), Key(0, book.generation), [taps])
    _fails_slot(E.BAD_DESCRIPTOR, bytes(frame), Key(0, book.generation), t)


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
def other_checksum(t: DrafterUnderTest) -> None:
    t.hello()
    book = t.open()
    other_kind = Checksum.CRC32C if t.terms.checksum_kind is Checksum.XXH3_64 else Checksum.XXH3_64
    taps = t.make.taps(1)
    descriptor = t.make.describe_taps(taps, 1, other_kind)
    frame = encode_frame(Context(book.session, book.end, 1, (descriptor,)), Key(0, book.generation), [taps])
    _fails_slot(E.BAD_DESCRIPTOR, bytes(frame), Key(0, book.generation), t)


@PFX.case(130, "fewer bodies than descriptors", "REQ-FRM-4", bug="a body count that is not compared with control")
def missing_body(t: DrafterUnderTest) -> None:
    t.require(t.facts.compatibility.reads_taps, "drafting from taps")
    t.hello()
    book = t.open()
    frame = t.make.context_frame(0, 1)
    first_body_bytes = aligned(len(t.make.taps(1)))
    truncated_frame = patched(patched(frame, "body_count", 1), "body_length", first_body_bytes)
    truncated_frame = truncated_frame[: len(frame) - field_of(frame, "body_length") + first_body_bytes]
    _fails_slot(E.BAD_DESCRIPTOR, truncated_frame, Key(0, book.generation), t)


@CAN.case(200, "STEP in a longer encoding", "REQ-CAN-1", bug="a decoder that takes any msgpack")
def overlong(t: DrafterUnderTest) -> None:
    frame, key = _valid_step(t)
    control = frame[PREFIX_BYTES : PREFIX_BYTES + field_of(frame, "control_length")]
    _fails_slot(E.NONCANONICAL, with_control(frame, b"\xdc\x00\x02" + control[1:]), key, t)


@CAN.case(201, "control that is not msgpack", "REQ-CAN-1", bug="a decoder whose exceptions get out")
def not_msgpack(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    bad_controls = (b"\xc1", b"\x92\x01", b"\xdd\xff\xff\xff\xff", b"\x91" * 4000 + b"\0", b"\x92\xc0\xc0")
    t.drops(E.NONCANONICAL, *[raw_frame(MessageType.PING, control) for control in bad_controls])
    t.alive()


@CAN.case(202, "PING with a field less, a field more, and a wrong type", "REQ-CAN-4", bug="fields that are not counted")
def fields(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.drops(
        E.BAD_FIELD, *[raw_frame(MessageType.PING, control) for control in (b"\x91\x01", b"\x93\1\1\1", b"\x92\xa1x\1")]
    )
    t.alive()


def _refuses_open_field(field: str, value: int, t: DrafterUnderTest) -> None:
    t.hello()
    message, key = t.make.open_message()
    frame = with_values(message, {position_of(Open, field): value}, key)
    t.refuses(E.BAD_FIELD, frame, key)
    t.open(prompt=4)
    t.alive()


for _number, _field, _value in ((203, "support", 17), (204, "lane", 9), (205, "draft_temperature_micro", 10**8 + 1)):
    CAN.add(
        _number,
        f"OPEN with {_field} {_value}",
        "REQ-VER-1",
        "an unknown id that falls through to a default",
        partial(_refuses_open_field, _field, _value),
    )


@CAN.case(206, "CLOSE with an unknown cause", "REQ-VER-1", bug="an unknown id that falls through to a default")
def unknown_cause(t: DrafterUnderTest) -> None:
    t.hello()
    book = t.open()
    key = Key(0, t.make.new_generation())
    frame = raw_frame(MessageType.CLOSE, b"\x92\xcd" + book.session.to_bytes(2, "big") + b"\x63", key)
    t.refuses(E.BAD_FIELD, frame, key)


@CAN.case(207, "STEP with 33 items", "REQ-LIM-1", bug="a list without a limit")
def many_items(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    item = t.make.item(tap_rows=0, anchor_position=t.slots[0].end)
    frame = with_values(Step((item,), ()), {0: [item.values()] * 33})
    t.drops(E.BAD_FIELD, frame)
    t.alive()


def _refuses_slot_out_of_range(slot: int, t: DrafterUnderTest) -> None:
    """Require that an OPEN of the out-of-range ``slot`` is refused, and that a valid slot then works."""
    t.hello()
    message, _ = t.make.open_message()
    key = Key(slot, 1)
    t.refuses(E.SLOT_OUT_OF_RANGE, encode_frame(message, key), key, Scope.SESSION)
    t.open()
    t.alive()


@SEC.case(1, "OPEN of the first slot beyond the negotiated number", "REQ-LIM-1", bug="an index that is not bounded")
def slot_beyond(t: DrafterUnderTest) -> None:
    t.hello()
    _refuses_slot_out_of_range(t.terms.max_slots, t)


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
def types_beyond(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    key = Key(t.terms.max_slots, 1, 1)
    for kind in (
        MessageType.OPEN,
        MessageType.CONTEXT,
        MessageType.STEP,
        MessageType.COMMIT,
        MessageType.RESET,
        MessageType.CANCEL,
        MessageType.CLOSE,
    ):
        t.refuses(E.SLOT_OUT_OF_RANGE, raw_frame(kind, b"\x90", key), key, Scope.SESSION)
    t.alive()


@SEC.case(6, "50 HELLOs in a row", "REQ-SEC-3", bug="memory that each HELLO takes and none gives back")
def hello_flood(t: DrafterUnderTest) -> None:
    for _ in range(50):
        t.hello()
    t.open()
    t.alive()
    t.close()
    t.probe.holds_nothing()


@SEC.case(7, "ERROR texts are constant", "REQ-ERR-3", bug="received bytes in log lines and answers")
def constant_text(t: DrafterUnderTest) -> None:
    from ...messages import ErrorMessage

    t.hello()
    texts = set()
    for session in (0x41414141, 0x42424242):
        message, key = t.make.open_message(session=session, slot=t.terms.max_slots)
        t.wire.send(encode_frame(message, key))
        frame, _ = t.wire.expect(ErrorMessage)
        texts.add(getattr(frame.message, "where", ""))
    t.same_bytes([b"one text"], [b"one text" if len(texts) == 1 else b"several texts"])


@SEC.case(8, "a thousand junk frames leave one slot unharmed", "REQ-ERR-5", bug="a fault budget that is shared")
def junk(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    frames = [flipped(_ping(t), 4 + index % 40) for index in range(250)]
    for _ in range(4):
        t.drops(E.BAD_PREFIX_CRC, *frames)
    t.alive()


@SEC.case(9, "HELLO with more bytes than compat and auth may have", "REQ-LIM-1", bug="text without a limit")
def long_hello(t: DrafterUnderTest) -> None:
    t.hello()
    hello = t.handshake.offer()
    for name, size in (("compat", 1025), ("auth", 65)):
        t.drops(E.BAD_FIELD, with_values(hello, {position_of(type(hello), name): bytes(size)}))


@SEC.case(10, "a frame of the largest control", "REQ-LIM-1", bug="a limit that is one too low", level=Level.SHOULD)
def largest(t: DrafterUnderTest) -> None:
    t.hello()
    t.drops(E.NONCANONICAL, raw_frame(MessageType.PING, b"\x92" + bytes(4095)))

"""Conformance cases (family CAN, "canonical") for how a codec decodes a frame's *control*. Spec: SPEC.md 5.

The control is one msgpack array of a message's fields. Only the shortest encoding of integers, bytes, strings and
arrays is allowed, and every field has a range. These cases give the codec every other form, and require the right
error.

Each case gives its number, title, requirement, and the bug that it would catch.
"""

import struct
from functools import partial

from ...canonical import Value, encode_canonical
from ...fields import Bin, Choice, Records, Text, UInt
from ...messages import Message
from ...registry import ErrorCode
from ..as_codec import CodecHarness
from ..examples import example_frame, examples
from ..forge import control_of, encode_unchecked, field_index, raw_frame, with_control
from ..record import CaseFamily, Role, Script

CAN = CaseFamily("CAN", Role.CODEC)
E = ErrorCode
_BUG_LONG_FORM = "accepting a longer encoding of the same value"
_BUG_WRONG_TYPE = "a type outside the profile"


def _refuses_ping_control(control: bytes, harness: CodecHarness) -> None:
    harness.expect_refused(with_control(example_frame("PING"), control), E.NONCANONICAL)


# Invalid controls of a PING, as (number, title, control, bug). 0x92 begins its array of two fields.
_INVALID_PING_CONTROLS = (
    (1, "uint8 for a small number", b"\x92\xcc\x01\x02", _BUG_LONG_FORM),
    (2, "uint16 for a small number", b"\x92\xcd\x00\x01\x02", _BUG_LONG_FORM),
    (3, "uint32 for a small number", b"\x92\xce\x00\x00\x00\x01\x02", _BUG_LONG_FORM),
    (4, "uint64 for a small number", b"\x92\xcf" + bytes(7) + b"\x01\x02", _BUG_LONG_FORM),
    (5, "uint16 for 200", b"\x92\xcd\x00\xc8\x02", _BUG_LONG_FORM),
    (6, "uint32 for 300", b"\x92\xce\x00\x00\x01\x2c\x02", _BUG_LONG_FORM),
    (7, "uint64 for 2^20", b"\x92\xcf" + (2**20).to_bytes(8, "big") + b"\x02", _BUG_LONG_FORM),
    (8, "int8 for a positive number", b"\x92\xd0\x01\x02", _BUG_LONG_FORM),
    (9, "int16 for a positive number", b"\x92\xd1\x01\x2c\x02", _BUG_LONG_FORM),
    (10, "int32 for a positive number", b"\x92\xd2\x00\x01\x00\x00\x02", _BUG_LONG_FORM),
    (11, "int64 for a positive number", b"\x92\xd3" + (2**40).to_bytes(8, "big") + b"\x02", _BUG_LONG_FORM),
    (12, "array16 for two fields", b"\xdc\x00\x02\x01\x02", _BUG_LONG_FORM),
    (13, "array32 for two fields", b"\xdd\x00\x00\x00\x02\x01\x02", _BUG_LONG_FORM),
    (14, "a map at the top", b"\x81\x01\x02", _BUG_WRONG_TYPE),
    (15, "a map as a field", b"\x92\x80\x02", _BUG_WRONG_TYPE),
    (16, "a map with a key twice", b"\x82\x01\x02\x01\x03", _BUG_WRONG_TYPE),
    (17, "nil", b"\x92\xc0\x02", _BUG_WRONG_TYPE),
    (18, "false for 0", b"\x92\xc2\x02", _BUG_WRONG_TYPE),
    (19, "true for 1", b"\x92\xc3\x02", _BUG_WRONG_TYPE),
    (20, "float32 for an integer", b"\x92\xca" + struct.pack(">f", 1.0) + b"\x02", _BUG_WRONG_TYPE),
    (21, "float64 for an integer", b"\x92\xcb" + struct.pack(">d", 1.0) + b"\x02", _BUG_WRONG_TYPE),
    (22, "float64 -0.0", b"\x92\xcb" + struct.pack(">d", -0.0) + b"\x02", _BUG_WRONG_TYPE),
    (23, "float64 not a number", b"\x92\xcb" + struct.pack(">d", float("nan")) + b"\x02", _BUG_WRONG_TYPE),
    (24, "a fixed extension", b"\x92\xd4\x05\x01\x02", _BUG_WRONG_TYPE),
    (25, "an extension of 8 bits of length", b"\x92\xc7\x01\x05\x01\x02", _BUG_WRONG_TYPE),
    (26, "a timestamp", b"\x92\xd6\xff\x00\x00\x00\x00\x02", _BUG_WRONG_TYPE),
    (27, "the byte that msgpack never uses", b"\x92\xc1\x02", _BUG_WRONG_TYPE),
    (28, "a byte after the array", b"\x92\x01\x02\x00", "reading one object and ignoring the rest"),
    (29, "a second array after the first", b"\x92\x01\x02\x92\x01\x02", "reading one object and ignoring the rest"),
    (30, "an array that promises more than there is", b"\x93\x01\x02", "reading past the end"),
    (31, "an integer cut short", b"\x92\x01\xcd\x01", "reading past the end"),
    (32, "a lone array header", b"\x92", "reading past the end"),
    (33, "an array of 2^32 - 1", b"\xdd\xff\xff\xff\xff", "allocating what a header promises"),
    (34, "a map of 2^32 - 1", b"\xdf\xff\xff\xff\xff", "allocating what a header promises"),
    (35, "a bin of 2^32 - 1 bytes", b"\x92\xc6\xff\xff\xff\xff\x02", "allocating what a header promises"),
    (36, "a string of 2^32 - 1 bytes", b"\x92\xdb\xff\xff\xff\xff\x02", "allocating what a header promises"),
    (37, "an integer at the top", b"\x01", _BUG_WRONG_TYPE),
    (38, "a string at the top", b"\xa2ab", _BUG_WRONG_TYPE),
    (39, "a bin at the top", b"\xc4\x02ab", _BUG_WRONG_TYPE),
    (40, "1,000 nested arrays", b"\x91" * 1000 + b"\x01", "recursion that the peer controls"),
    (41, "4,000 nested arrays", b"\x91" * 4000 + b"\x01", "recursion that the peer controls"),
    (42, "a fourth level of arrays", b"\x92\x91\x91\x91\x01\x02", "no limit of depth"),
)
_OTHER_REQUIREMENTS = dict.fromkeys((33, 34, 35, 36), "REQ-LIM-1") | dict.fromkeys((40, 41, 42), "REQ-CAN-2")
for _number, _title, _control, _bug in _INVALID_PING_CONTROLS:
    _requirement = _OTHER_REQUIREMENTS.get(_number, "REQ-CAN-1")
    CAN.add(_number, _title, _requirement, _bug, partial(_refuses_ping_control, _control))


def _refuses_replaced_value(
    name: str, old: bytes, new: bytes, codes: tuple[ErrorCode, ...], harness: CodecHarness
) -> None:
    """Require a refusal of the example message ``name`` when its encoded value ``old`` is replaced by ``new``."""
    control = control_of(example_frame(name))
    assert control.count(old) == 1, (name, control.hex())
    harness.expect_refused(with_control(example_frame(name), control.replace(old, new)), *codes)


def _bad_digest(encoded: bytes, *codes: ErrorCode) -> Script:
    """Return a script that puts ``encoded`` in place of the example COMMIT's digest, and expects one of ``codes``."""
    return partial(_refuses_replaced_value, "COMMIT", b"\xc4\x08" + _DIGEST, encoded, codes)


def _bad_text(encoded: bytes, *codes: ErrorCode) -> Script:
    """Return a script that puts ``encoded`` in place of the example ERROR's text, and expects one of ``codes``."""
    return partial(_refuses_replaced_value, "ERROR", b"\xae" + _TEXT, encoded, codes)


_DIGEST = bytes(range(8))
_TEXT = b"STEP.tap_first"
_EITHER_CODE = (E.NONCANONICAL, E.BAD_FIELD)
_BUG_TERMINAL = "text that a terminal interprets"
_BUG_BYTES_OR_TEXT = "bytes and text confused"
_BUG_DIGEST_LENGTH = "a digest of another length"

for _number, _title, _script in (
    (50, "bin16 for 8 bytes", _bad_digest(b"\xc5\x00\x08" + _DIGEST, E.NONCANONICAL)),
    (51, "bin32 for 8 bytes", _bad_digest(b"\xc6\x00\x00\x00\x08" + _DIGEST, E.NONCANONICAL)),
    (52, "str8 for a short string", _bad_text(b"\xd9\x0e" + _TEXT, E.NONCANONICAL)),
    (53, "str16 for a short string", _bad_text(b"\xda\x00\x0e" + _TEXT, E.NONCANONICAL)),
    (54, "str32 for a short string", _bad_text(b"\xdb\x00\x00\x00\x0e" + _TEXT, E.NONCANONICAL)),
):
    CAN.add(_number, _title, "REQ-CAN-1", _BUG_LONG_FORM, _script)
CAN.add(55, "a string that is not UTF-8", "REQ-CAN-1", _BUG_WRONG_TYPE, _bad_text(b"\xa2\xff\xfe", *_EITHER_CODE))
CAN.add(56, "a string that is not ASCII", "REQ-CAN-5", _BUG_TERMINAL, _bad_text(b"\xa2\xc3\xa9", *_EITHER_CODE))
CAN.add(57, "a control character in a string", "REQ-CAN-5", _BUG_TERMINAL, _bad_text(b"\xa2\x1b[", *_EITHER_CODE))
CAN.add(
    58, "a string of 97 bytes", "REQ-CAN-5", "text without a limit", _bad_text(b"\xd9\x61" + b"x" * 97, E.BAD_FIELD)
)
CAN.add(59, "bytes where text is due", "REQ-CAN-4", _BUG_BYTES_OR_TEXT, _bad_text(b"\xc4\x0e" + _TEXT, E.BAD_FIELD))
CAN.add(60, "text where bytes are due", "REQ-CAN-4", _BUG_BYTES_OR_TEXT, _bad_digest(b"\xa812345678", E.BAD_FIELD))
CAN.add(61, "a digest of 7 bytes", "REQ-CAN-3", _BUG_DIGEST_LENGTH, _bad_digest(b"\xc4\x07" + bytes(7), E.BAD_FIELD))
CAN.add(62, "a digest of 9 bytes", "REQ-CAN-3", _BUG_DIGEST_LENGTH, _bad_digest(b"\xc4\x09" + bytes(9), E.BAD_FIELD))
CAN.add(
    63,
    "a digest as an array of bytes",
    "REQ-CAN-3",
    "bytes and arrays confused",
    _bad_digest(b"\x98" + _DIGEST, E.BAD_FIELD),
)


@CAN.case(64, "a negative number", "REQ-CAN-1", bug="signed integers")
def negative_number(harness: CodecHarness) -> None:
    _refuses_replaced_value("COMMIT", b"\x2a", b"\xff", _EITHER_CODE, harness)  # the token 42 becomes -1


@CAN.case(65, "the largest numbers of each width", "REQ-CAN-1", bug="a width that is not implemented")
def integer_width_limits(harness: CodecHarness) -> None:
    message, key, _ = examples()["PING"]
    for value in (0, 127, 128, 255, 256, 2**16 - 1, 2**16, 2**32 - 1, 2**32, 2**63, 2**64 - 1):
        harness.expect_accepted(encode_unchecked(message, {1: value}, key))


@CAN.case(66, "text of 0, 31, 32 and 96 bytes", "REQ-CAN-5", bug="a string form that is not implemented")
def text_length_limits(harness: CodecHarness) -> None:
    message, key, _ = examples()["ERROR"]
    for length in (0, 31, 32, 96):
        harness.expect_accepted(encode_unchecked(message, {3: "~" * length}, key))


def _refuses_wrong_field_count(name: str, harness: CodecHarness) -> None:
    """Require a refusal of a message with one field too few, and with one too many."""
    message, key, bodies = examples()[name]
    values = message.values()
    too_few = list(values[:-1])
    too_many = [*values, 0]
    for wrong_values in (too_few, too_many):
        harness.expect_refused(raw_frame(message.TYPE, encode_canonical(wrong_values), key, bodies), E.BAD_FIELD)


def _refuses_wrong_types(name: str, harness: CodecHarness) -> None:
    """Require a refusal of a value of the wrong type in each field."""
    message, key, bodies = examples()[name]
    for position, field in enumerate(message.LAYOUT):
        wrong: Value = b"x" if isinstance(field, UInt | Choice) else 7
        harness.expect_refused(encode_unchecked(message, {position: wrong}, key, bodies), E.BAD_FIELD)


def _out_of_range_values(message: Message) -> list[tuple[int, Value]]:
    """Return values just outside the range of each bounded field, with that field's position."""
    bad_values: list[tuple[int, Value]] = []
    for position, field in enumerate(message.LAYOUT):
        match field:
            case UInt():
                bad_values += [(position, field.maximum + 1)] if field.maximum < 2**64 - 1 else []
                bad_values += [(position, field.minimum - 1)] if field.minimum > 0 else []
            case Choice():
                member_ids = {int(member) for member in field.members}
                bad_values.append((position, next(i for i in range(200, 256) if i not in member_ids)))
            case Bin():
                bad_values.append((position, bytes(field.maximum + 1)))
                bad_values += [(position, bytes(field.minimum - 1))] if field.minimum > 0 else []
            case Text():
                bad_values.append((position, "x" * (field.maximum + 1)))
            case Records():
                bad_values += [(position, [])] if field.minimum_count > 0 else []
    return bad_values


def _refuses_out_of_range(name: str, harness: CodecHarness) -> None:
    message, key, bodies = examples()[name]
    for position, value in _out_of_range_values(message):
        harness.expect_refused(encode_unchecked(message, {position: value}, key, bodies), E.BAD_FIELD)


for _name in examples():
    _type = int(examples()[_name].message.TYPE)
    CAN.add(
        300 + _type,
        f"{_name}: a field less, a field more",
        "REQ-CAN-4",
        "fields counted from one end only",
        partial(_refuses_wrong_field_count, _name),
    )
    CAN.add(
        400 + _type,
        f"{_name}: each field of another type",
        "REQ-CAN-4",
        "a field whose type is not checked",
        partial(_refuses_wrong_types, _name),
    )
    if _out_of_range_values(examples()[_name].message):
        CAN.add(
            500 + _type,
            f"{_name}: each field just outside its range",
            "REQ-LIM-1",
            "a limit that is checked after use, or never",
            partial(_refuses_out_of_range, _name),
        )


@CAN.case(160, "STEP item: each field outside its range", "REQ-LIM-1", bug="limits of nested records not checked")
def step_item_out_of_range(harness: CodecHarness) -> None:
    message, key, bodies = examples()["STEP"]
    item = message.items[0]  # type: ignore[attr-defined]
    for position, field in enumerate(item.LAYOUT):
        values = list(item.values())
        match field:
            case UInt():
                values[position] = field.maximum + 1 if field.maximum < 2**64 - 1 else b"x"
            case Choice():
                values[position] = 200
            case _:
                values[position] = bytes(9)
        harness.expect_refused(encode_unchecked(message, {0: [values]}, key, bodies), E.BAD_FIELD)


@CAN.case(161, "descriptor: each field outside its range", "REQ-BOD-1", bug="limits of descriptors not checked")
def descriptor_out_of_range(harness: CodecHarness) -> None:
    message, key, bodies = examples()["STEP"]
    body = message.bodies[0]  # type: ignore[attr-defined]
    for position, field in enumerate(body.LAYOUT):
        values = list(body.values())
        match field:
            case UInt():
                values[position] = field.maximum + 1
            case Choice():
                values[position] = 200
            case _:
                values[position] = bytes(7)
        harness.expect_refused(encode_unchecked(message, {1: [values]}, key, bodies), E.BAD_FIELD)


@CAN.case(162, "STEP with 33 items", "REQ-LIM-1", bug="a list without a limit")
def too_many_items(harness: CodecHarness) -> None:
    message, key, bodies = examples()["STEP"]
    items = [item.values() for item in message.items] * 33  # type: ignore[attr-defined]
    harness.expect_refused(encode_unchecked(message, {0: items}, key, bodies), E.BAD_FIELD, E.LIMIT_EXCEEDED)


@CAN.case(163, "HELLO with no and with 9 wire versions", "REQ-LIM-1", bug="a list without a limit")
def wrong_version_count(harness: CodecHarness) -> None:
    message, key, _ = examples()["HELLO"]
    field_position = field_index(type(message), "wire_versions")
    for versions in ([], [0x0200] * 9):
        harness.expect_refused(encode_unchecked(message, {field_position: list(versions)}, key), E.BAD_FIELD)


@CAN.case(164, "STATS with 129 counters", "REQ-LIM-1", bug="a list without a limit")
def too_many_counters(harness: CodecHarness) -> None:
    message, key, _ = examples()["STATS"]
    field_position = field_index(type(message), "counters")
    harness.expect_refused(
        encode_unchecked(message, {field_position: [[1, 1]] * 129}, key), E.BAD_FIELD, E.NONCANONICAL
    )

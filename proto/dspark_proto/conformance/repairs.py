"""Simulates peers that skip a validity check, to test that the conformance cases notice.

Each *repair* fixes one kind of fault in a received frame before a correct peer sees it. That peer then behaves as if it
did not check for the fault. A repair takes any bytes, and changes nothing else. Only mutants use repairs.

A frame is a 48-byte header (the *prefix*), the *control* (the message's fields in msgpack), and raw *bodies*.
"""

from collections.abc import Callable
from typing import Any

import msgpack  # type: ignore[import-untyped]  # ships no annotations

from ..bodies import BodyDescriptor
from ..buffers import aligned
from ..canonical import encode_canonical
from ..checksums import body_checksum, crc32c
from ..fields import Bin, Choice, Field, Records, Text, UInt, UInts
from ..frame import MESSAGES
from ..prefix import Key
from ..registry import Checksum, MessageType
from .forge import (
    PREFIX_BYTES,
    TYPE_BYTE,
    control_of,
    patch_prefix,
    prefix_field,
    prefix_with_crc,
    raw_frame,
    with_control,
)

Repair = Callable[[bytes], bytes]
_TYPES = {int(kind) for kind in MessageType}
_TYPES_WITH_BODIES = (MessageType.CONTEXT, MessageType.STEP, MessageType.ROW)
_CONTROL_BYTES_MAX = 4096
# A body's descriptor is a list of seven fields. These are the indexes of its length and its checksum kind.
_LENGTH_INDEX = 4
CHECKSUM_KIND_INDEX = 5


def has_valid_prefix(frame: bytes) -> bool:
    """Return whether the prefix is complete and has the right magic and CRC, so that its fields can be read."""
    return len(frame) >= PREFIX_BYTES and frame[:4] == b"DSPK" and prefix_with_crc(frame) == frame[:PREFIX_BYTES]


def is_of_type(frame: bytes, kind: MessageType) -> bool:
    """Return whether the prefix is valid, and names this message type."""
    return has_valid_prefix(frame) and frame[TYPE_BYTE] == kind


def fix_magic(frame: bytes) -> bytes:
    return patch_prefix(frame, "magic", b"DSPK") if len(frame) >= PREFIX_BYTES else frame


def fix_prefix_crc(frame: bytes) -> bytes:
    if len(frame) < PREFIX_BYTES or frame[:4] != b"DSPK":
        return frame
    return prefix_with_crc(frame) + frame[PREFIX_BYTES:]


def fix_major_version(frame: bytes) -> bytes:
    return patch_prefix(frame, "major", 2) if has_valid_prefix(frame) else frame


def fix_unknown_type(frame: bytes) -> bytes:
    """Turn an unknown message type into PING."""
    return (
        patch_prefix(frame, "type", MessageType.PING)
        if has_valid_prefix(frame) and frame[TYPE_BYTE] not in _TYPES
        else frame
    )


def clear_flags(frame: bytes) -> bytes:
    return patch_prefix(frame, "flags", 0) if has_valid_prefix(frame) else frame


def clear_reserved(frame: bytes) -> bytes:
    return patch_prefix(frame, "reserved", 0) if has_valid_prefix(frame) else frame


def fix_lengths(frame: bytes) -> bytes:
    """Replace the prefix's lengths with values that are within the limits and fit the frame's real size."""
    if not has_valid_prefix(frame):
        return frame
    control_bytes = prefix_field(frame, "control_length")
    remaining_bytes = len(frame) - aligned(PREFIX_BYTES + min(control_bytes or 1, _CONTROL_BYTES_MAX))
    fixed = patch_prefix(frame, "control_length", min(control_bytes, _CONTROL_BYTES_MAX) or 1)
    fixed = patch_prefix(fixed, "body_length", max(0, remaining_bytes // 64 * 64))
    return patch_prefix(fixed, "body_count", min(prefix_field(frame, "body_count"), 32) if remaining_bytes >= 64 else 0)


def fix_frame_size(frame: bytes) -> bytes:
    """Pad the frame with zeros, or cut it, to the length that its prefix declares."""
    if not has_valid_prefix(frame):
        return frame
    body_bytes = prefix_field(frame, "body_length")
    control_bytes = prefix_field(frame, "control_length")
    if body_bytes > 2**20 or control_bytes > _CONTROL_BYTES_MAX:
        return frame
    total_bytes = aligned(PREFIX_BYTES + control_bytes) + body_bytes
    return frame[:total_bytes] + bytes(max(0, total_bytes - len(frame)))


def fix_control_crc(frame: bytes) -> bytes:
    return patch_prefix(frame, "control_crc", crc32c(control_of(frame))) if has_valid_prefix(frame) else frame


def clear_padding(frame: bytes) -> bytes:
    if not has_valid_prefix(frame) or prefix_field(frame, "control_length") > _CONTROL_BYTES_MAX:
        return frame
    out = bytearray(frame)
    end = PREFIX_BYTES + prefix_field(frame, "control_length")
    out[end : aligned(end)] = bytes(len(out[end : aligned(end)]))
    start = aligned(end)
    for descriptor in raw_descriptors(frame):
        body_end = start + descriptor[_LENGTH_INDEX]
        start += aligned(descriptor[_LENGTH_INDEX])
        out[body_end:start] = bytes(len(out[body_end:start]))
    return bytes(out)


def decode_leniently(frame: bytes) -> list[Any] | None:
    """Decode the control leniently. Return None if it is not a msgpack array."""
    try:
        values = msgpack.unpackb(control_of(frame), raw=False, strict_map_key=False)
    except Exception:  # a repair leaves alone what it cannot read
        return None
    return values if isinstance(values, list) else None


def raw_descriptors(frame: bytes) -> list[list[Any]]:
    """Return a frame's body descriptors as raw lists, or an empty list if any is malformed."""
    values = decode_leniently(frame) if frame[TYPE_BYTE] in _TYPES_WITH_BODIES else None
    descriptors = values[-1] if values and isinstance(values[-1], list) else []
    return descriptors if all(map(_is_well_formed, descriptors)) else []


def _is_well_formed(descriptor: Any) -> bool:
    has_all_fields = isinstance(descriptor, list) and len(descriptor) == len(BodyDescriptor.LAYOUT)
    return has_all_fields and isinstance(descriptor[_LENGTH_INDEX], int) and descriptor[_LENGTH_INDEX] < 2**24


def fix_body_checksums(frame: bytes, kind: int | None = None) -> bytes:
    """Recompute the body checksums. With ``kind``, also replace the checksum algorithm."""
    if not has_valid_prefix(frame) or not (descriptors := raw_descriptors(frame)):
        return frame
    values = decode_leniently(frame)
    assert values is not None
    start = aligned(PREFIX_BYTES + prefix_field(frame, "control_length"))
    new_descriptors: list[Any] = []
    for descriptor in descriptors:
        checksum_kind = kind or descriptor[CHECKSUM_KIND_INDEX]
        if checksum_kind not in (Checksum.CRC32C, Checksum.XXH3_64):
            return frame
        data = frame[start : start + descriptor[_LENGTH_INDEX]]
        new_descriptors.append(
            [*descriptor[:CHECKSUM_KIND_INDEX], checksum_kind, body_checksum(Checksum(checksum_kind), data)]
        )
        start += aligned(descriptor[_LENGTH_INDEX])
    if new_descriptors == descriptors:
        return frame
    return with_control(frame, encode_canonical([*values[:-1], new_descriptors]))


def make_canonical(frame: bytes) -> bytes:
    """Re-encode any msgpack control in the canonical form."""
    if not has_valid_prefix(frame) or crc32c(control_of(frame)) != prefix_field(frame, "control_crc"):
        return frame
    values = decode_leniently(frame)
    if values is None:
        try:
            unpacker = msgpack.Unpacker(raw=False, strict_map_key=False)
            unpacker.feed(control_of(frame))
            values = unpacker.unpack()
        except Exception:  # a repair leaves alone what it cannot read
            return frame
    plain = _to_allowed_types(values)
    return with_control(frame, encode_canonical(plain)) if isinstance(plain, list) else frame


def _to_allowed_types(value: Any) -> Any:
    """Reduce a value to the allowed types: maps become lists, floats and booleans become integers, and nil 0."""
    if isinstance(value, list):
        return [_to_allowed_types(item) for item in value]
    if isinstance(value, dict):
        return [_to_allowed_types(item) for pair in value.items() for item in pair]
    if value is None or isinstance(value, bool | float):
        return int(value) if value and value == value else 0  # NaN differs from itself
    return value if isinstance(value, int | str | bytes) else 0


def clamp_fields(frame: bytes) -> bytes:
    """Replace each invalid or missing field with the nearest valid value, and drop surplus fields."""
    if not has_valid_prefix(frame) or frame[TYPE_BYTE] not in _TYPES:
        return frame
    if crc32c(control_of(frame)) != prefix_field(frame, "control_crc"):
        return frame
    values = decode_leniently(frame)
    if values is None or encode_canonical(values) != control_of(frame):
        return frame
    fixed = _nearest_valid_values(MESSAGES[MessageType(frame[TYPE_BYTE])].LAYOUT, values)
    return with_control(frame, encode_canonical(fixed)) if fixed != values else frame


def _nearest_valid_values(layout: tuple[Field, ...], values: list[Any]) -> list[Any]:
    filled = [*values, *[None] * len(layout)][: len(layout)]
    return [_nearest_valid_value(field, value) for field, value in zip(layout, filled, strict=True)]


def _nearest_valid_value(field: Field, value: Any) -> Any:
    match field:
        case UInt():
            number = value if isinstance(value, int) else field.minimum
            return max(field.minimum, min(field.maximum, number))
        case Choice():
            member_ids = [int(member) for member in field.members]
            return value if value in member_ids else member_ids[0]
        case Bin():
            raw = value if isinstance(value, bytes) else b""
            return raw[: field.maximum] + bytes(max(0, field.minimum - len(raw)))
        case Text():
            text = value if isinstance(value, str) else ""
            return "".join(char for char in text if " " <= char <= "~")[: field.maximum]
        case UInts():
            numbers = value if isinstance(value, list) else []
            return (numbers or [0x0200] * field.minimum_count)[: field.maximum_count]
        case Records():
            return _nearest_records(field, value)
    return value


def _nearest_records(field: Records, value: Any) -> Any:
    records = value if isinstance(value, list) else []
    records = (records or [[]] * field.minimum_count)[: field.maximum_count]
    return [_nearest_valid_values(field.item.LAYOUT, record if isinstance(record, list) else []) for record in records]


def with_key(frame: bytes, key: Key) -> bytes:
    """Return the frame with another slot, generation and round in its prefix."""
    moved = patch_prefix(patch_prefix(frame, "slot", key.slot), "generation", key.generation)
    return patch_prefix(moved, "round", key.round)


def fix_body_count(frame: bytes) -> bytes:
    """Repair descriptors that contradict the prefix's body count or length, by keeping only the first body."""
    if not has_valid_prefix(frame) or frame[TYPE_BYTE] not in _TYPES_WITH_BODIES:
        return frame
    values = decode_leniently(frame)
    descriptors = raw_descriptors(frame)
    if values is None or not descriptors:
        return frame
    body_length = prefix_field(frame, "body_length")
    described_length = sum(aligned(descriptor[_LENGTH_INDEX]) for descriptor in descriptors)
    if len(descriptors) == prefix_field(frame, "body_count") and described_length == body_length:
        return frame
    body = bytes(frame[len(frame) - body_length :])[: descriptors[0][_LENGTH_INDEX]]
    checksum_kind = descriptors[0][CHECKSUM_KIND_INDEX]
    descriptor = [
        *descriptors[0][:_LENGTH_INDEX],
        len(body),
        checksum_kind,
        body_checksum(Checksum(checksum_kind), body),
    ]
    return raw_frame(frame[TYPE_BYTE], encode_canonical([*values[:-1], [descriptor]]), key_of(frame), [body])


def key_of(frame: bytes) -> Key:
    """Return the slot, generation and round in the prefix."""
    return Key(prefix_field(frame, "slot"), prefix_field(frame, "generation"), prefix_field(frame, "round"))

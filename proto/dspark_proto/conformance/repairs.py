"""Simulates peers that skip a validity check, to test that the conformance cases notice.

Each *repair* fixes one kind of fault in a received frame before a correct peer sees it. That peer then behaves as if it
did not check for the fault. A repair takes any bytes, and changes nothing else. Only mutants use repairs.

A frame is a 48-byte *prefix*, the *control* (the message's fields in msgpack), and raw *bodies* (SPEC.md 4).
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
from .forge import PREFIX_BYTES, control_of, field_of, patched, raw_frame, sealed_prefix, with_control

Repair = Callable[[bytes], bytes]
_TYPES = {int(kind) for kind in MessageType}


def has_valid_prefix(frame: bytes) -> bool:
    """Return whether the prefix is complete and has the right magic and CRC, so that its fields can be read."""
    return len(frame) >= PREFIX_BYTES and frame[:4] == b"DSPK" and sealed_prefix(frame) == frame[:PREFIX_BYTES]


def any_magic(frame: bytes) -> bytes:
    """Repair a wrong magic."""
    return patched(frame, "magic", b"DSPK") if len(frame) >= PREFIX_BYTES else frame


def prefix_crc(frame: bytes) -> bytes:
    """Repair a wrong prefix CRC."""
    if len(frame) < PREFIX_BYTES or frame[:4] != b"DSPK":
        return frame
    return sealed_prefix(frame) + frame[PREFIX_BYTES:]


def any_major(frame: bytes) -> bytes:
    """Repair a wrong major version."""
    return patched(frame, "major", 2) if has_valid_prefix(frame) else frame


def known_type(frame: bytes) -> bytes:
    """Turn an unknown message type into PING."""
    return patched(frame, "type", MessageType.PING) if has_valid_prefix(frame) and frame[6] not in _TYPES else frame


def no_flags(frame: bytes) -> bytes:
    """Clear the flags."""
    return patched(frame, "flags", 0) if has_valid_prefix(frame) else frame


def no_reserved(frame: bytes) -> bytes:
    """Clear the reserved field."""
    return patched(frame, "reserved", 0) if has_valid_prefix(frame) else frame


def true_lengths(frame: bytes) -> bytes:
    """Replace the prefix's lengths with values that are within the limits and fit the frame's real size."""
    if not has_valid_prefix(frame):
        return frame
    control_bytes = field_of(frame, "control_length")
    remaining_bytes = len(frame) - aligned(PREFIX_BYTES + min(control_bytes or 1, 4096))
    fixed = patched(frame, "control_length", min(control_bytes, 4096) or 1)
    fixed = patched(fixed, "body_length", max(0, remaining_bytes // 64 * 64))
    return patched(fixed, "body_count", min(field_of(frame, "body_count"), 32) if remaining_bytes >= 64 else 0)


def exact_size(frame: bytes) -> bytes:
    """Pad the frame with zeros, or cut it, to the length that its prefix declares."""
    if not has_valid_prefix(frame):
        return frame
    body_bytes = field_of(frame, "body_length")
    control_bytes = field_of(frame, "control_length")
    if body_bytes > 2**20 or control_bytes > 4096:
        return frame
    total_bytes = aligned(PREFIX_BYTES + control_bytes) + body_bytes
    return frame[:total_bytes] + bytes(max(0, total_bytes - len(frame)))


def control_crc(frame: bytes) -> bytes:
    """Repair a wrong control CRC."""
    return patched(frame, "control_crc", crc32c(control_of(frame))) if has_valid_prefix(frame) else frame


def padding(frame: bytes) -> bytes:
    """Zero all padding bytes."""
    if not has_valid_prefix(frame) or field_of(frame, "control_length") > 4096:
        return frame
    out = bytearray(frame)
    end = PREFIX_BYTES + field_of(frame, "control_length")
    out[end : aligned(end)] = bytes(len(out[end : aligned(end)]))
    start = aligned(end)
    for descriptor in described_bodies(frame):
        stop = start + descriptor[4]
        out[stop : start + aligned(descriptor[4])] = bytes(len(out[stop : start + aligned(descriptor[4])]))
        start += aligned(descriptor[4])
    return bytes(out)


def values_of(frame: bytes) -> list[Any] | None:
    """Decode the control leniently. Return None if it is not a msgpack array."""
    try:
        values = msgpack.unpackb(control_of(frame), raw=False, strict_map_key=False)
    except Exception:  # a repair leaves alone what it cannot read
        return None
    return values if isinstance(values, list) else None


def described_bodies(frame: bytes) -> list[list[Any]]:
    """Return a frame's body descriptors as raw lists, or an empty list if any is malformed.

    Only CONTEXT, STEP and ROW (types 17 to 19) have bodies. A descriptor has seven fields, of which index 4 is the
    body's length in bytes, 5 its checksum kind, and 6 its checksum.
    """
    values = values_of(frame) if frame[6] in (17, 18, 19) else None
    descriptors = values[-1] if values and isinstance(values[-1], list) else []
    well_formed = [
        descriptor
        for descriptor in descriptors
        if isinstance(descriptor, list) and len(descriptor) == 7 and isinstance(descriptor[4], int)
    ]
    return (
        well_formed
        if len(well_formed) == len(descriptors) and all(descriptor[4] < 2**24 for descriptor in well_formed)
        else []
    )


def redescribed(frame: bytes, kind: int | None = None) -> bytes:
    """Recompute the body checksums. With ``kind``, also replace their kind."""
    if not has_valid_prefix(frame) or not (descriptors := described_bodies(frame)):
        return frame
    values = values_of(frame)
    assert values is not None
    start = aligned(PREFIX_BYTES + field_of(frame, "control_length"))
    new_descriptors = []
    for descriptor in descriptors:
        checksum_kind = kind or descriptor[5]
        if checksum_kind not in (1, 2):
            return frame
        data = frame[start : start + descriptor[4]]
        new_descriptors.append([*descriptor[:5], checksum_kind, body_checksum(Checksum(checksum_kind), data)])
        start += aligned(descriptor[4])
    return with_control(frame, _encoded([*values[:-1], new_descriptors])) if new_descriptors != descriptors else frame


def reencoded(frame: bytes) -> bytes:
    """Re-encode any msgpack control in the canonical form."""
    if not has_valid_prefix(frame) or crc32c(control_of(frame)) != field_of(frame, "control_crc"):
        return frame
    values = values_of(frame)
    if values is None:
        try:
            unpacker = msgpack.Unpacker(raw=False, strict_map_key=False)
            unpacker.feed(control_of(frame))
            values = unpacker.unpack()
        except Exception:  # a repair leaves alone what it cannot read
            return frame
    plain = _to_allowed_types(values)
    return with_control(frame, encode_canonical(plain)) if isinstance(plain, list) else frame


def _encoded(values: list[Any]) -> bytes:
    """Encode values without validating them."""
    return encode_canonical(values)


def _to_allowed_types(value: Any) -> Any:
    """Reduce a value to the allowed types: maps become lists, floats and booleans become integers, and nil 0."""
    if isinstance(value, list):
        return [_to_allowed_types(item) for item in value]
    if isinstance(value, dict):
        return [_to_allowed_types(item) for pair in value.items() for item in pair]
    if value is None or isinstance(value, bool | float):
        return int(value) if value and value == value else 0
    return value if isinstance(value, int | str | bytes) else 0


def clamped(frame: bytes) -> bytes:
    """Replace each invalid or missing field with the nearest valid value, and drop surplus fields."""
    if (
        not has_valid_prefix(frame)
        or frame[6] not in _TYPES
        or crc32c(control_of(frame)) != field_of(frame, "control_crc")
    ):
        return frame
    values = values_of(frame)
    if values is None or encode_canonical(values) != control_of(frame):
        return frame
    layout = MESSAGES[MessageType(frame[6])].LAYOUT
    filled = [*values, *[None] * len(layout)][: len(layout)]
    fixed = [_nearest_valid_value(field, value) for field, value in zip(layout, filled, strict=True)]
    return with_control(frame, encode_canonical(fixed)) if fixed != values else frame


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
    rows = value if isinstance(value, list) else []
    fixed = []
    for row in (rows or [[]] * field.minimum_count)[: field.maximum_count]:
        layout = field.item.LAYOUT
        filled = [*(row if isinstance(row, list) else []), *[None] * len(layout)][: len(layout)]
        fixed.append(
            [
                _nearest_valid_value(item_field, item_value)
                for item_field, item_value in zip(layout, filled, strict=True)
            ]
        )
    return fixed


def with_key(frame: bytes, key: Key) -> bytes:
    """Return the frame with another slot, generation and round in its prefix."""
    moved = patched(patched(frame, "slot", key.slot), "generation", key.generation)
    return patched(moved, "round", key.round)


def counted_bodies(frame: bytes) -> bytes:
    """Repair descriptors that contradict the prefix's body count or length, by keeping only the first body."""
    if not has_valid_prefix(frame) or frame[6] not in (17, 18, 19):
        return frame
    values = values_of(frame)
    descriptors = described_bodies(frame)
    if values is None or not descriptors:
        return frame
    body_length = field_of(frame, "body_length")
    if (
        len(descriptors) == field_of(frame, "body_count")
        and sum(aligned(descriptor[4]) for descriptor in descriptors) == body_length
    ):
        return frame
    body = bytes(frame[len(frame) - body_length :])[: descriptors[0][4]]
    new_descriptors = [
        [*descriptors[0][:4], len(body), descriptors[0][5], body_checksum(Checksum(descriptors[0][5]), body)]
    ]
    assert len(BodyDescriptor.LAYOUT) == len(new_descriptors[0])
    return raw_frame(frame[6], _encoded([*values[:-1], new_descriptors]), key_of(frame), [body])


def key_of(frame: bytes) -> Key:
    """Return the slot, generation and round in the prefix."""
    return Key(field_of(frame, "slot"), field_of(frame, "generation"), field_of(frame, "round"))

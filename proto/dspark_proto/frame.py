"""Encodes and decodes whole frames of the wire protocol, without any connection state (SPEC.md 4).

A frame is a 48-byte header (the *prefix*), the message's fields in canonical msgpack (the *control*), and raw arrays
(the *bodies*). Prefix and control together, and each body, are zero-padded to a multiple of 64 bytes. Each part is
checked before it is used to size the next. Encoding writes into one buffer, and decoding returns views.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from . import hello, messages
from .bodies import BodyDescriptor
from .buffers import ZEROS, Buffer, aligned, byte_view
from .canonical import decode_canonical, encode_canonical
from .checksums import BODY_CHECKSUMS, crc32c
from .errors import LocalProtocolError, RemoteProtocolError
from .limits import BODY_BYTES_MAX, PREFIX_BYTES
from .messages import Message
from .prefix import NO_KEY, Key, Keyed, Prefix, read_prefix, write_prefix
from .registry import ErrorCode, MessageType

MESSAGES: Final[dict[MessageType, type[Message]]] = {
    kind.TYPE: kind for module in (hello, messages) for kind in vars(module).values() if hasattr(kind, "TYPE")
}
"""The class of each type of message."""


@dataclass(frozen=True, slots=True)
class Frame[M: Message = Message]:
    """A decoded frame; ``bodies`` are views into the buffer that it was decoded from."""

    prefix: Prefix
    message: M
    bodies: tuple[memoryview, ...]


def descriptors_of(message: Message) -> tuple[BodyDescriptor, ...]:
    """Return the body descriptors of ``message``. There are none for a message without bodies."""
    bodies: tuple[BodyDescriptor, ...] = getattr(message, "bodies", ())
    return bodies


def encode_frame(message: Message, key: Key = NO_KEY, bodies: Sequence[Buffer] = ()) -> memoryview:
    """Encode a message and its bodies into a new buffer, which the caller owns.

    ``key`` is the slot, generation and round that the frame is about.
    """
    control = encode_canonical(message.values())
    sizes = _body_sizes(message, bodies)
    out = memoryview(bytearray(aligned(PREFIX_BYTES + len(control)) + sum(map(aligned, sizes))))
    _write(out, message, key, control, bodies, sizes)
    return out


def encode_frame_into(out: memoryview, message: Message, key: Keyed = NO_KEY, bodies: Sequence[Buffer] = ()) -> int:
    """Write a frame into the writable ``out`` and return its length.

    Raises :class:`LocalProtocolError` WRONG_SIZE when ``out`` is too small or a body differs from its
    descriptor, LIMIT_EXCEEDED when the bodies are over their limit.
    """
    sizes = _body_sizes(message, bodies)
    control = encode_canonical(message.values())
    length = aligned(PREFIX_BYTES + len(control)) + sum(map(aligned, sizes))
    if length > len(out):
        raise LocalProtocolError(ErrorCode.WRONG_SIZE, message.NAME, f"the buffer needs {length} bytes")
    _write(out, message, key, control, bodies, sizes)
    return length


def _body_sizes(message: Message, bodies: Sequence[Buffer]) -> list[int]:
    descriptors = descriptors_of(message)
    if not descriptors and not bodies:
        return []
    sizes = [body.body_bytes for body in descriptors]
    if sizes != [len(body) for body in bodies]:
        raise LocalProtocolError(ErrorCode.WRONG_SIZE, f"{message.NAME}.bodies", "bodies differ from descriptors")
    if sum(map(aligned, sizes)) > BODY_BYTES_MAX:
        raise LocalProtocolError(ErrorCode.LIMIT_EXCEEDED, f"{message.NAME}.bodies", "send fewer rows")
    return sizes


def _write(
    out: memoryview, message: Message, key: Keyed, control: bytes, bodies: Sequence[Buffer], sizes: list[int]
) -> None:
    body_bytes = sum(map(aligned, sizes))
    control_crc = crc32c(control)
    prefix = Prefix(
        message.TYPE, len(control), len(bodies), body_bytes, key.generation, key.slot, key.round, control_crc
    )
    write_prefix(out, prefix)
    end = _write_padded(out, PREFIX_BYTES, control)
    for body in bodies:
        end = _write_padded(out, end, body)


def _write_padded(out: memoryview, start: int, part: Buffer) -> int:
    """Copy ``part`` to ``out[start:]``, zero up to the next alignment and return that position."""
    end = start + len(part)
    padded_end = aligned(end)
    out[start:end] = part
    out[end:padded_end] = ZEROS[: padded_end - end]
    return padded_end


def decode_control(prefix: Prefix, view: memoryview, absent_bytes: int = 0) -> Message:
    """Check and decode the control of the received frame ``view``, and return its message.

    ``view`` lacks the frame's last ``absent_bytes`` if the transport has received them into another buffer.

    Raises :class:`RemoteProtocolError`, in this order: WRONG_SIZE, BAD_CONTROL_CRC, NONCANONICAL, BAD_FIELD,
    BAD_PADDING, BAD_DESCRIPTOR.
    """
    if len(view) + absent_bytes != prefix.frame_bytes:
        raise RemoteProtocolError(ErrorCode.WRONG_SIZE, "frame")
    end = PREFIX_BYTES + prefix.control_bytes
    control = view[PREFIX_BYTES:end]
    if crc32c(control) != prefix.control_crc:
        raise RemoteProtocolError(ErrorCode.BAD_CONTROL_CRC, "control")
    try:
        message = MESSAGES[prefix.type].from_values(decode_canonical(control))
    except LocalProtocolError as error:
        error.as_remote()
    _check_zero(view, end, aligned(end))
    _check_descriptors(prefix, message)
    return message


def _check_descriptors(prefix: Prefix, message: Message) -> None:
    descriptors = descriptors_of(message)
    if (
        len(descriptors) != prefix.body_count
        or sum(aligned(descriptor.body_bytes) for descriptor in descriptors) != prefix.body_bytes
    ):
        raise RemoteProtocolError(ErrorCode.BAD_DESCRIPTOR, f"{message.NAME}.bodies")


def body_views(prefix: Prefix, message: Message, view: memoryview) -> list[memoryview]:
    """Return unchecked views of the bodies with their padding. ``check_body`` must accept each view before use."""
    views = []
    start = len(view) - prefix.body_bytes
    for descriptor in descriptors_of(message):
        end = start + aligned(descriptor.body_bytes)
        views.append(view[start:end])
        start = end
    return views


def check_body(descriptor: BodyDescriptor, padded: memoryview) -> memoryview:
    """Check a body's padding and checksum, and return the body without its padding.

    Raises :class:`RemoteProtocolError` BAD_PADDING or BAD_BODY_CHECKSUM.
    """
    length = descriptor.body_bytes
    if length == len(padded):
        body = padded
    else:
        if padded[length:] != ZEROS[: len(padded) - length]:
            raise RemoteProtocolError(ErrorCode.BAD_PADDING, "padding")
        body = padded[:length]
    if BODY_CHECKSUMS[descriptor.checksum_kind](body) != descriptor.checksum:
        raise RemoteProtocolError(ErrorCode.BAD_BODY_CHECKSUM, "body")
    return body


def checked_bodies(prefix: Prefix, message: Message, view: memoryview) -> tuple[memoryview, ...]:
    """Check every body of the frame ``view`` with :func:`check_body`, and return views of the bodies."""
    return tuple(map(check_body, descriptors_of(message), body_views(prefix, message, view), strict=True))


def decode_frame(buffer: Buffer) -> Frame:
    """Decode one whole frame without any connection state, for tools and tests."""
    view = byte_view(buffer)
    prefix = read_prefix(view)
    message = decode_control(prefix, view)
    return Frame(prefix, message, checked_bodies(prefix, message, view))


def _check_zero(view: memoryview, start: int, end: int) -> None:
    if view[start:end] != ZEROS[: end - start]:
        raise RemoteProtocolError(ErrorCode.BAD_PADDING, "padding")

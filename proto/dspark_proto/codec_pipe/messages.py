"""Encodes and decodes the messages with which `dspark conformance codec` tests a codec over its stdin and stdout.

A message is a little-endian u32 length, and then one JSON object in UTF-8. A request is ``{"op": ..., ...}``, as
`answers` lists them. An answer is one of:

- ``{"ok": true, "value": ..., "canonical_hex": ...}``
- ``{"error_code": "BAD_PADDING", "scope": "FRAME"}``
- ``{"unsupported": true}``

Bytes are lower-case hex, and ``{"hex": "..."}`` inside a frame's fields. Integers go up to 2^64 - 1, and must not pass
through a float. A length is checked before anything is read, so a huge or deeply nested object cannot crash the reader.
"""

import json
from typing import Any, BinaryIO, Final

MESSAGE_BYTES_MAX: Final = 16 * 2**20
LENGTH_BYTES: Final = 4

Object = dict[str, Any]


class PipeError(ValueError):
    """The bytes on the pipe are not a valid message."""


def write_message(stream: BinaryIO, message: Object) -> None:
    """Write one message and flush. Raises :class:`PipeError` when it is too long."""
    stream.write(encode_message(message))
    stream.flush()


def encode_message(message: Object) -> bytes:
    """Encode one message. Raises :class:`PipeError` if it is too long."""
    data = json.dumps(message, separators=(",", ":")).encode()
    if len(data) > MESSAGE_BYTES_MAX:
        raise PipeError(f"a message of {len(data)} bytes; at most {MESSAGE_BYTES_MAX} are allowed")
    return len(data).to_bytes(LENGTH_BYTES, "little") + data


def decode_length(length: bytes) -> int:
    """Decode a message's length from its first four bytes. Raises :class:`PipeError` above the limit."""
    body_bytes = int.from_bytes(length, "little")
    if body_bytes > MESSAGE_BYTES_MAX:
        raise PipeError(f"a message claims {body_bytes} bytes; at most {MESSAGE_BYTES_MAX} are allowed")
    return body_bytes


def parse_message(data: bytes) -> Object:
    """Parse a message's JSON object. Raises :class:`PipeError`."""
    try:
        message = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise PipeError(f"not JSON in UTF-8: {error}") from error
    if not isinstance(message, dict):
        raise PipeError("not a JSON object")
    return message


def read_message(stream: BinaryIO) -> Object | None:
    """Read the next message, or return None at the end of the stream. Raises :class:`PipeError`."""
    length_prefix = stream.read(LENGTH_BYTES)
    if not length_prefix:
        return None
    body_bytes = decode_length(length_prefix) if len(length_prefix) == LENGTH_BYTES else 0
    data = stream.read(body_bytes)
    if len(length_prefix) < LENGTH_BYTES or len(data) < body_bytes:
        raise PipeError("the stream ends inside a message")
    return parse_message(data)

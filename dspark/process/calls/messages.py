"""The messages between a parent and its child: one line of JSON, followed by a payload of bytes."""

import json
from collections.abc import Mapping
from typing import IO, Any, NamedTuple


class CallReply(NamedTuple):
    """The result of a call. `value` is anything that JSON can hold."""

    value: Any = None
    payload: bytes = b""


def encode_header(header: Mapping[str, object], payload: bytes) -> bytes:
    """Return the line that precedes `payload`. Raises TypeError for a value that JSON cannot hold."""
    return json.dumps({**header, "payload_bytes": len(payload)}).encode() + b"\n"


def write_message(stream: IO[bytes], header_line: bytes, payload: bytes) -> None:
    stream.write(header_line)
    stream.write(payload)
    stream.flush()


def read_message(stream: IO[bytes]) -> tuple[dict[str, Any], bytes] | None:
    """Return the next header and payload, or None if the other side has ended."""
    line = stream.readline()
    if not line.endswith(b"\n"):
        return None
    header = json.loads(line)
    payload = stream.read(header["payload_bytes"])
    return (header, payload) if len(payload) == header["payload_bytes"] else None

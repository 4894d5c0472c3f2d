"""Measures a JSON text without parsing it, so that a text that would take too much memory can be refused.

Parsing cannot be interrupted and holds the GIL, and `[]` takes 20 times its size in memory.
"""

import numpy as np

from dspark_spark.requests import preparation

MAX_CONTAINERS = 2**18
"""The limit on a body's objects and lists: one per 16 bytes of the largest body. `{"type":"string"}` has 17."""
_CONTAINERS_PER_PART = 4
_BYTES_PER_CONTAINER = 128
"""The memory of an object or a list, apart from its keys and values."""
_BYTES_PER_VALUE = 56
"""The memory of a key or a value and of its place in a container, apart from its text."""
_MAX_BYTES_PER_CHARACTER = 4
"""One emoji makes Python store each character of its string in this many bytes."""


def count_containers(text: bytes) -> int:
    """Return the number of objects and lists. Up to `MAX_SMALL_CONTAINERS`, it may include brackets within strings."""
    bracket_count = text.count(b"{") + text.count(b"[")
    if bracket_count <= preparation.MAX_SMALL_CONTAINERS:
        return bracket_count
    # Without these two escapes, every quote opens or closes a string.
    characters = np.frombuffer(text.replace(b"\\\\", b"").replace(b'\\"', b""), np.uint8)
    is_in_string = np.logical_xor.accumulate(characters == ord('"'))
    is_bracket = (characters == ord("{")) | (characters == ord("["))
    return int(np.count_nonzero(is_bracket & ~is_in_string))


def estimate_parsed_bytes(text: bytes) -> int:
    """Return about how much more memory than the text itself its parsed form takes. It errs on the high side."""
    container_count = text.count(b"{") + text.count(b"[")
    value_count = text.count(b",") + text.count(b":")
    is_ascii = text.isascii() and b"\\u" not in text
    wide_bytes = 0 if is_ascii else (_MAX_BYTES_PER_CHARACTER - 1) * len(text)
    return container_count * _BYTES_PER_CONTAINER + value_count * _BYTES_PER_VALUE + wide_bytes


def charge_embedded_json(text: bytes) -> None:
    """Count JSON inside a string against the request's limit on parts, before it is parsed. Raises ApiError 400."""
    preparation.count_parts(count_containers(text) // _CONTAINERS_PER_PART)

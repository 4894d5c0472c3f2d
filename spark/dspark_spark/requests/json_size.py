"""Counts the objects and lists of a JSON text without parsing it, so that a text with too many can be refused.

Parsing cannot be interrupted and holds the GIL, and `[]` takes 20 times its size in memory.
"""

import numpy as np

from dspark_spark.requests import preparation

MAX_CONTAINERS = 2**18
"""The limit on a body's objects and lists: one per 16 bytes of the largest body. `{"type":"string"}` has 17."""
_CONTAINERS_PER_PART = 4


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


def charge_embedded_json(text: bytes) -> None:
    """Count JSON inside a string against the request's limit on parts, before it is parsed. Raises ApiError 400."""
    preparation.count_parts(count_containers(text) // _CONTAINERS_PER_PART)

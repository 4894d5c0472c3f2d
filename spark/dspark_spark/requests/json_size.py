"""Counts the objects and lists of a JSON text without parsing it.

Parsing cannot be interrupted and holds the GIL, and `[]` takes 20 times its size in memory. So the count comes first.
"""

import numpy as np

from dspark_spark.requests import preparation

MAX_CONTAINERS = 2**18
"""The objects and lists of a body. That is one for every 16 bytes of the largest, and `{"type":"string"}` has 17."""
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
    """Charge the request for JSON within one of its strings, before that is parsed. Raises ApiError 400."""
    preparation.count_parts(count_containers(text) // _CONTAINERS_PER_PART)

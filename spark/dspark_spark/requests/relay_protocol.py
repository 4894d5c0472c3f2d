"""What a replica and the router's relay say to each other, so that a stream can continue on another replica.

The relay adds `SECRET_HEADER` to a request. A replica that knows the same secret answers a stream with
`JOURNAL_HEADER`, and ends each of its frames with one *entry*: a line that begins with a colon, like a comment of
server-sent events. The relay passes a frame on once its entry has arrived, and keeps the entries as the stream's
*journal*. So the journal always describes exactly what the client has got.

To move the stream, the relay sends the request again, with the journal's lines appended to the body and their size in
`JOURNAL_BYTES_HEADER`. A replica that knows nothing of journals finds that body invalid, and so cannot start over.

The relay needs to understand only the entries below. `dspark_spark.http.journal` owns the content of the others.
"""

from __future__ import annotations

SECRET_VARIABLE = "DSPARK_RELAY_SECRET"
"""The environment variable that gives the relay and the replicas their secret."""
HEADER_PREFIX = b"x-dspark-relay"
"""The beginning of all headers of this protocol. The router removes such headers from clients' requests."""
SECRET_HEADER = HEADER_PREFIX
NO_SECRET = b"-"
"""The value of `SECRET_HEADER` from a relay without a secret."""
JOURNAL_HEADER = HEADER_PREFIX + b"-journal"
JOURNAL_BYTES_HEADER = HEADER_PREFIX + b"-journal-bytes"

MAX_JOURNAL_BYTES = 32 << 20
"""The size above which a stream can no longer move. A token takes about 30 bytes, and 600 with 20 logprobs."""
PING_INTERVAL_S = 2.0
"""The longest time for which a replica sends no entry."""

PING = b""
"""The entry that only shows that the replica runs. It is not kept."""
END = b"end"
"""The entry after the last frame."""
FAILURE = b"failure"
"""The entry after an error event for which the replica is to blame. The client gets it only if the stream cannot move.
"""
DELTA_PREFIX = b"["
"""The beginning of each entry that adds tokens."""


def format_entry(entry: bytes) -> bytes:
    """Return the line of an entry, which must hold no line break."""
    return b":" + entry + b"\n"

"""What a replica and the router's relay say to each other, so that a stream can continue on another replica.

The relay adds `SECRET_HEADER` to a request. A replica that knows the same secret answers a stream with
`JOURNAL_HEADER`, and ends each of its frames with one *entry*: a line that begins with a colon, like a comment of
server-sent events. The relay passes a frame on once its entry has arrived, and keeps the entries as the stream's
*journal*. So the journal always describes exactly what the client has got.

To move the stream, the relay sends the request again, with the journal's lines appended to the body and their size in
`JOURNAL_BYTES_HEADER`. A replica that knows nothing of journals finds that body invalid, and so cannot start over.

A relay that sends `NOTICES_HEADER` also gets *notices*. These entries tell it whether a request may be what has ended
its replica, and are not kept. A relay of 0.8.0 would keep them, so it gets none. With that header, a replica also gives
a moved stream to its engine only after it has sent the answer's headers. So an offer without an answer has never run.

The relay needs to understand only the entries below. `dspark_spark.http.journal` owns the content of the others.
"""

SECRET_VARIABLE = "DSPARK_RELAY_SECRET"
"""The environment variable that gives the relay and the replicas their secret."""
HEADER_PREFIX = b"x-dspark-relay"
"""The beginning of all headers of this protocol. The router removes such headers from clients' requests."""
SECRET_HEADER = HEADER_PREFIX
NO_SECRET = b"-"
"""The value of `SECRET_HEADER` from a relay without a secret."""
JOURNAL_HEADER = HEADER_PREFIX + b"-journal"
JOURNAL_BYTES_HEADER = HEADER_PREFIX + b"-journal-bytes"
NOTICES_HEADER = HEADER_PREFIX + b"-notices"
LIMITED_HEADER = HEADER_PREFIX + b"-limited"
"""Marks a moved stream that may have lost its place by reading too slowly. Its caller's limits apply to it again."""
CAPPED_HEADER = b"x-dspark-max-tokens"
"""The header by which a replica tells a client that it grants fewer tokens than were asked for."""
FIRST_CAP_HEADER = HEADER_PREFIX + b"-max-tokens"
"""Repeats the first replica's `CAPPED_HEADER` in a move, because a journal of 0.8.0 does not say what was granted."""
QUEUED_MS_HEADER = HEADER_PREFIX + b"-queued-ms"
"""The time for which a request has waited in the router's queue. The router adds it to the answer."""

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

WAITING = b"waiting"
"""The notice that all choices wait in the engine's queue. Without it, a stream counts as running."""
DRAINING = b"draining"
"""The same from a replica that drains. It keeps the request, in case that no other replica takes it."""
RUNNING = b"running"
"""The notice that a stream which has waited has got a slot."""
HANDED_BACK = b"handed-back"
"""The notice in place of `FAILURE` if nothing has crashed: a drain has run out, or the replica's context has."""
BUSY = b"busy"
"""The notice in place of status 503, as the whole answer to a moved stream whose headers have gone out already."""
SHUTDOWN_FIELD = b'"code":"server_shutdown"'
"""What shows that a `FAILURE` is the end of a drain, if its replica is of 0.8.0 and sends no notices."""
QUEUE_NOTICES = (WAITING, DRAINING, RUNNING)


def format_entry(entry: bytes) -> bytes:
    """Return the line of an entry, which must hold no line break."""
    return b":" + entry + b"\n"

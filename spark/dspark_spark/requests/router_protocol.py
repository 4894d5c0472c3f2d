"""The protocol between `dspark router`, a load balancer, and the dspark servers behind it, its *replicas*.

It lets the router *move* a stream: continue it on another replica, if its replica fails or drains. Both sides know the
secret in the environment variable `SECRET_VARIABLE`.

**Encryption.** The router opens each connection with `TLS_REQUEST`. After `TLS_ANSWER`, both ends start TLS with keys
that they derive from the secret. So a replica needs no second port, and direct clients still speak plain HTTP.

**Load.** The router reads `engine.load` in the replica's /ready, and sends `QUEUE_HEADER` with that request.

**Weights.** A replica with `TARGET_VARIABLE` also tells the router that value and the time of its start. The router
then compares its weights with those of the replicas that have the same value.

**Journals.** The router adds `SECRET_HEADER` to each request. The replica then answers a stream with `JOURNAL_HEADER`,
and ends each of its frames with one *entry*: a line that begins with a colon, like a comment of server-sent events.
The router passes a frame on once its entry has arrived, and keeps the entries as the stream's *journal*. So the journal
always describes exactly what the client has got.

To move the stream, the router sends the request again, with the journal's lines appended to the body and their size in
`JOURNAL_BYTES_HEADER`. A replica that knows nothing of journals finds that body invalid, and so cannot start over.

Some entries are *notices*, which are not kept. They tell the router whether a request may be what has ended its
replica. A moved stream reaches the engine only after the answer's headers, so an attempt without an answer has not run.

The router needs to understand only the entries below. `dspark_spark.http.journal` defines all other entries.
"""

SECRET_VARIABLE = "DSPARK_RELAY_SECRET"
TARGET_VARIABLE = "DSPARK_CLUSTER_TARGET"
TLS_REQUEST = b"OPTIONS /dspark-router-tls HTTP/1.1\r\n\r\n"
TLS_STATUS = 202
TLS_ANSWER = b"HTTP/1.1 %d Accepted\r\ncontent-length: 0\r\n\r\n" % TLS_STATUS

HEADER_PREFIX = b"x-dspark-relay"
"""The beginning of all headers of this protocol. The router removes such headers from clients' requests."""
SECRET_HEADER = HEADER_PREFIX
JOURNAL_HEADER = HEADER_PREFIX + b"-journal"
JOURNAL_BYTES_HEADER = HEADER_PREFIX + b"-journal-bytes"
QUEUE_HEADER = HEADER_PREFIX + b"-queue"
"""The header with the router's id and this replica's share of its queue, since autoscalers read only replicas."""
CHECK_HEADER = HEADER_PREFIX + b"-check"
"""The header that asks a replica only to validate a request, which is still waiting in the router's queue."""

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
"""The notice `WAITING` from a draining replica. It keeps the request, in case no other replica takes it."""
RUNNING = b"running"
"""The notice that a stream which has waited has got a slot."""
HANDED_BACK = b"handed-back"
"""The notice in place of `FAILURE` if nothing crashed: the drain's time is over, or the context is too short."""
BUSY = b"busy"
"""The notice in place of status 503, as the whole answer to a moved stream whose headers have gone out already."""
QUEUE_NOTICES = (WAITING, DRAINING, RUNNING)


def format_entry(entry: bytes) -> bytes:
    """Return the line of an entry, which must hold no line break."""
    return b":" + entry + b"\n"

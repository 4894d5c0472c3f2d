"""The protocol between `dspark router`, a load balancer, and the dspark servers behind it, its *replicas*.

It lets the router *move* a stream: resume it on another replica, if its replica fails or drains. Both sides know the
secret in the environment variable `SECRET_VARIABLE`.

**Encryption.** The router opens each connection with `TLS_REQUEST`. After `TLS_ANSWER`, both ends start TLS with keys
that they derive from the secret. So a replica needs no second port, and direct clients still speak plain HTTP.

**Load.** The router reads `engine.load` in the replica's /ready, and sends `QUEUE_HEADER` with that request.
That header and the secret together stand in for an API key there.

**Identity.** A replica reports the model name in `TARGET_VARIABLE`, if that is set, with its model's identity and its
start time. The router then checks that all replicas with that name have the same identity.

**Journals.** The router adds `SECRET_HEADER` to each request. The replica then answers a stream with `JOURNAL_HEADER`,
and ends each group of server-sent events (a *frame*) with one *entry*: a line in the form of an SSE comment. The
router forwards a frame once its entry has arrived, and keeps the entries as the stream's *journal*. So the journal
always describes exactly what the client has received.

To move the stream, the router sends the request again, with the journal's lines appended to the body and their size in
`JOURNAL_BYTES_HEADER`. A replica without support for journals refuses that body, and so cannot restart the answer.

Some entries are *notices*, which are not kept. From them the router knows whether a request was running when its
replica crashed, and so may be the cause. A moved stream that has got no response headers has not reached the engine.

The router needs to understand only the entries below. `dspark_spark.http.journal` defines all other entries.
"""

from dspark.process.access import status_token

SECRET_VARIABLE = status_token.ROUTER_SECRET_VARIABLE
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
"""The entry after an error event that is the replica's fault. The client sees it only if the stream cannot move."""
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
"""The notice that replaces status 503 for a moved stream, whose response headers have already been sent."""
QUEUE_NOTICES = (WAITING, DRAINING, RUNNING)


def format_entry(entry: bytes) -> bytes:
    """Return the line of an entry, which must hold no line break."""
    return b":" + entry + b"\n"

"""Writes the rules that keep clients without a key from exhausting the router.

The router knows no key, and one address may be a proxy with all users behind it. So these rules cost a client nothing
until the router runs short, and then take away conveniences first: keep-alive, and the wait for a body.

- With half of the connections in use, each is closed after its answer.
- With seven eighths in use, an address that holds more than 1/32 of the limit gets no new one.
- With 128 unfinished uploads, further requests pass without waiting for their bodies. They may miss their
  conversation's replica, and do not move after a failure.
"""

from collections.abc import Iterator, Sequence

from dspark.app.router.errors import HEADERS_TOO_LARGE
from dspark.app.router.rules import set_variable
from dspark.app.router.seats import SEATS

MAX_CONNECTIONS = 8192
MAX_HEAD_BYTES = 64 << 10
REQUEST_TIMEOUT_S = 60
"""These three limits are those of a replica."""
MAX_AWAITED_BODIES = 128
"""How many unfinished uploads the router holds. Further ones flow to a replica, which checks their key first."""
_FILES_PER_CLIENT = 4.5
_RESERVED_FILES = 384
"""These two give the number of clients. They are generous, and routing by load lives on what they leave."""
_ACCEPTED_PER_CLIENT = 2.125
"""A client's connection has a counterpart on the private frontend, which also keeps some idle ones."""
_FILES_PER_ACCEPTED = 2
_FIXED_FILES = SEATS + 48
"""The open files that HAProxy sets aside for each seat's health check, for listeners and for the control sockets."""
_FILES_PER_REPORTING_SEAT = 3
"""What it sets aside for the further checks of a seat that reports its slots, even while that seat is free."""
_LIMIT_PER_REPORTING_SEAT = 128
"""One seat can report its slots for this many open files of the limit."""

COUNTER_SECTIONS = """\
backend addresses
    stick-table type ipv6 size 64k expire 1s store conn_cur

backend stages
    stick-table type string size 8 store conn_cur
"""


def connections_for(max_open_files: int | None) -> int:
    """Return how many clients a router can serve at once under a limit on open files."""
    if max_open_files is None:
        return MAX_CONNECTIONS
    affordable = int((max_open_files - _RESERVED_FILES) / _FILES_PER_CLIENT)
    return max(32, min(MAX_CONNECTIONS, affordable))


def reporting_seats_for(max_open_files: int | None) -> int:
    """Return how many of the first seats can report their slots, under a limit on open files."""
    if max_open_files is None:
        return SEATS
    return min(SEATS, max_open_files // _LIMIT_PER_REPORTING_SEAT)


def queue_places_for(max_open_files: int | None) -> int:
    """Return how many open requests may have passed the router's queue, under a limit on open files.

    Each of them keeps one more private connection until it ends. The queue gets only the files that clients and checks
    leave, since a request can also wait at a replica.
    """
    if max_open_files is None:
        return MAX_CONNECTIONS
    check_files = _FIXED_FILES + reporting_seats_for(max_open_files) * _FILES_PER_REPORTING_SEAT
    affordable = (max_open_files - check_files) // _FILES_PER_ACCEPTED
    spare = affordable - with_private_connections(connections_for(max_open_files), max_queued=0)
    return max(0, min(MAX_CONNECTIONS, spare))


def with_private_connections(max_connections: int, max_queued: int) -> int:
    """Return how many connections all frontends need together, if the endpoint has `max_connections`."""
    return int(max_connections * _ACCEPTED_PER_CLIENT) + max_queued


def connection_rules(max_connections: int) -> Iterator[str]:
    """Yield the rules that keep some connections free for newcomers."""
    yield f"maxconn {max_connections}"
    yield "tcp-request connection track-sc0 src table addresses"
    yield f"acl is_nearly_full fe_conn gt {max_connections * 7 // 8}"
    yield f"acl holds_many sc0_conn_cur gt {max_connections // 32}"
    yield "tcp-request connection reject if is_nearly_full holds_many"
    # HAProxy cannot evict an idle connection, so it stops making more of them.
    yield f"http-after-response set-header Connection close if {{ fe_conn gt {max_connections // 2} }}"


def head_rules() -> Iterator[str]:
    """Yield the rules that refuse large headers, which would take the body's room in the buffer."""
    yield set_variable("url_bytes", "url,length")
    yield f"acl has_large_head req.hdrs,length,add(txn.url_bytes) gt {MAX_HEAD_BYTES}"
    yield f"http-request return {HEADERS_TOO_LARGE.as_reply()} if has_large_head"


def count_received_rules(backends: Sequence[str]) -> Iterator[str]:
    """Yield the rules that set `txn.received` to the number of other open requests whose body is no longer awaited.

    Such a request is either in one of `backends`, which only the endpoint uses, or in the stage `bypassing`.
    """
    yield set_variable("received", "int(0)")
    yield set_variable("received", "str(bypassing),table_conn_cur(stages)")
    for backend in backends:
        yield set_variable("received", f"be_conn({backend}),add(txn.received)")


def body_rules(buffer_bytes: int, backends: Sequence[str]) -> Iterator[str]:
    """Yield the rules that wait for the body, and define the ACLs `is_awaited` and `is_partial`."""
    # A request counts in a stage until it ends, however it ends. So the difference is the number that wait.
    yield "http-request track-sc1 str(begun) table stages"
    yield from count_received_rules(backends)
    yield set_variable("is_awaited", "bool(true)", f"{{ sc1_conn_cur,sub(txn.received) le {MAX_AWAITED_BODIES} }}")
    yield "acl is_awaited var(txn.is_awaited) -m bool"
    yield f"http-request wait-for-body time {REQUEST_TIMEOUT_S}s if is_awaited"

    yield set_variable("held_bytes", "req.body_len")
    yield "acl is_chunked req.hdr(transfer-encoding) -m found"
    yield "acl is_partial var(txn.is_partial) -m bool"
    yield set_variable("is_partial", "bool(true)", "{ req.hdr_val(content-length),sub(txn.held_bytes) gt 0 }")
    # No rule can tell whether the last chunk has come.
    may_fill_buffer = f"{{ req.body_len gt {buffer_bytes // 2} }}"
    yield set_variable("is_partial", "bool(true)", f"is_chunked !is_awaited || is_chunked {may_fill_buffer}")

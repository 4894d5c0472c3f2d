"""Writes the rules that keep clients without a key from exhausting the router, and the errors that HAProxy makes.

The router knows no key, and one address may be a proxy with all users behind it. So these rules cost a client nothing
until the router runs short, and then take away conveniences first: keep-alive, and the wait for a body.
"""

from __future__ import annotations

from collections.abc import Iterator

from dspark.app.router.rules import error_reply, set_variable

MAX_CONNECTIONS = 8192
MAX_HEAD_BYTES = 64 << 10
REQUEST_TIMEOUT_S = 60
"""These three limits are those of a replica."""
MAX_AWAITED_BODIES = 128
"""How many unfinished uploads the router holds. Further ones flow to a replica, which checks their key first."""
_FILES_PER_REQUEST = 4
"""The client's connection, the replica's, and the router's two ends of the hop between them."""
_RESERVED_FILES = 384
"""For health checks, listeners and the control socket."""

COUNTER_SECTIONS = """\
backend addresses
    stick-table type ipv6 size 64k expire 1s store conn_cur

backend stages
    stick-table type string size 8 store conn_cur
"""

_ERRORS = {
    400: ("invalid_http", "the request is not valid HTTP/1.1, or its headers are too large"),
    408: ("request_timeout", f"the request did not arrive within {REQUEST_TIMEOUT_S} seconds; send it faster"),
    413: ("request_too_large", "the router does not accept a body in this request"),
    500: ("router_error", "the router could not process the request; see `dspark logs router`"),
    501: ("not_implemented", "the router does not support the transfer encoding or upgrade of this request"),
    502: ("replica_lost", "the replica was lost before it answered; send the request again"),
    503: ("no_replica", "no replica is ready; try again later, or see `dspark status`"),
    504: ("replica_timeout", "the replica did not answer in time; send the request again"),
}
_HEAD_ERRORS = {
    414: ("uri_too_long", "the URL is too long; send less"),
    431: ("headers_too_large", f"the request line and headers are larger than {MAX_HEAD_BYTES} bytes; send less"),
}
"""HAProxy makes these from 3.1 on. Older versions answer 400, and refuse a configuration that names them."""


def connections_for(max_open_files: int | None) -> int:
    """Return how many clients a router can serve at once under a limit on open files."""
    if max_open_files is None:
        return MAX_CONNECTIONS
    return max(32, min(MAX_CONNECTIONS, (max_open_files - _RESERVED_FILES) // _FILES_PER_REQUEST))


def error_rules(version: tuple[int, int]) -> Iterator[str]:
    """Yield the rules that replace HAProxy's HTML errors."""
    errors = _ERRORS | _HEAD_ERRORS if version >= (3, 1) else _ERRORS
    for status, (code, message) in errors.items():
        rule = f"http-error {error_reply(status, code, message)}"
        yield f"{rule} hdr Retry-After 1" if status == 503 else rule


def connection_rules(max_connections: int) -> Iterator[str]:
    """Yield the rules that keep some connections free for newcomers."""
    yield f"maxconn {max_connections}"
    yield "tcp-request connection track-sc0 src table addresses"
    yield f"acl is_nearly_full fe_conn gt {max_connections * 7 // 8}"
    yield f"acl holds_many sc0_conn_cur gt {max_connections // 32}"
    yield "tcp-request connection reject if is_nearly_full holds_many"
    # HAProxy cannot evict an idle connection, so it stops making more of them.
    yield f"http-after-response set-header Connection close if {{ fe_conn gt {max_connections // 2} }}"
    too_large = error_reply(431, *_HEAD_ERRORS[431])
    yield set_variable("url_bytes", "url,length")
    yield f"http-request return {too_large} if {{ req.hdrs,length,add(txn.url_bytes) gt {MAX_HEAD_BYTES} }}"


def body_rules(buffer_bytes: int) -> Iterator[str]:
    """Yield the rules that wait for the body, and define the ACLs `is_awaited` and `is_partial`."""
    # A request counts in a stage until it ends, however it ends. So the difference is the number that wait.
    yield "http-request track-sc1 str(begun) table stages"
    yield set_variable("received", "str(received),table_conn_cur(stages)")
    yield set_variable("is_awaited", "bool(true)", f"{{ sc1_conn_cur,sub(txn.received) le {MAX_AWAITED_BODIES} }}")
    yield "acl is_awaited var(txn.is_awaited) -m bool"
    yield f"http-request wait-for-body time {REQUEST_TIMEOUT_S}s if is_awaited"
    yield "http-request track-sc2 str(received) table stages"

    yield set_variable("held_bytes", "req.body_len")
    yield "acl is_chunked req.hdr(transfer-encoding) -m found"
    yield "acl is_partial var(txn.is_partial) -m bool"
    yield set_variable("is_partial", "bool(true)", "{ req.hdr_val(content-length),sub(txn.held_bytes) gt 0 }")
    # No rule can tell whether the last chunk has come.
    may_fill_buffer = f"{{ req.body_len gt {buffer_bytes // 2} }}"
    yield set_variable("is_partial", "bool(true)", f"is_chunked !is_awaited || is_chunked {may_fill_buffer}")

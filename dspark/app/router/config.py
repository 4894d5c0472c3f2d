"""Writes HAProxy's configuration, which holds the whole routing policy.

- A new conversation goes to the replica with the fewest open requests.
- Its later turns follow it there, because that replica has its KV entries in the prefix cache.
- A conversation moves only if its replica is gone, or has far more than its share of the open requests.

The APIs carry no conversation id. So a conversation is recognised by what every turn repeats: the API key, and the text
of the user messages before the first answer. Confusing two conversations can cost a cache miss, and nothing else.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence

BACKEND = "replicas"
SEATS = 256
"""The largest number of replicas behind one router."""
CONTROL_SOCKET = "router.sock"
"""The name of the control socket, in the router's working directory."""
BUFFER_BYTES = 1 << 20
"""How much of a request the router holds. It looks no further for the opening, and cannot resend a longer request."""
OPENING_MESSAGES = 6
OPENING_PARTS = 6
"""The router reads this many content parts in each of the first `OPENING_MESSAGES` messages."""
OVERLOAD_PERCENT = 125
OVERLOAD_MARGIN_REQUESTS = 2
"""A replica is overloaded above `OVERLOAD_PERCENT` of the average number of open requests, plus this margin."""

_TEMPLATE = """\
global
    stats socket unix@{control_socket} mode 600 level admin
    # A second router on this port must fail, and not silently take half of the clients.
    noreuseport
    maxconn 4096
    no strict-limits
    nbthread 1
    # Even a free seat has a timer for its health check. In step, they wake the router far less often.
    max-spread-checks 1ms
    tune.bufsize {buffer_bytes}

defaults
    mode http
    timeout connect 3s
    timeout http-request 60s
    # As long as a replica keeps an idle connection, which is longer than common clients do.
    timeout http-keep-alive 620s
    timeout client 620s
    # An answer that is not streamed is silent until its end. Health checks notice a replica that hangs.
    timeout server 24h
    timeout check 8s
    # A client that leaves cancels its request.
    option abortonclose
    option http-no-delay
    option http-buffer-request
    retries 3
    retry-on conn-failure empty-response 503
    option redispatch 1
    http-error status 502 {lost_reply}
    http-error status 503 {unavailable_reply} hdr Retry-After 1

frontend endpoint
    bind {bind}
    default_backend {backend}
    # Replicas limit requests by the client's address, so a remote client must not choose it.
    acl is_local src 127.0.0.0/8 ::1
    http-request set-header X-Forwarded-For %[src] if !is_local
    # Replicas relax their guard against DNS rebinding behind a proxy. A local browser must not pose as one.
    acl names_this_port hdr_end(host) :{port}
    acl names_loopback hdr_beg(host) 127.0.0.1: localhost:
    http-request del-header x-forwarded- -m beg if is_local names_this_port !names_loopback
    http-request del-header forwarded if is_local names_this_port !names_loopback
    http-request del-header x-real-ip if is_local names_this_port !names_loopback

backend {backend}
    balance leastconn
    stick-table type integer size 200k expire 24h
    option httpchk GET /health
    default-server check inter 500ms fall 2 rise 1 observe layer4 error-limit 1 on-error mark-down
{rules}
"""

_RESOLVERS = """
resolvers dns
    parse-resolv-conf
    # Enough for the addresses of all seats. HAProxy does not fall back to TCP.
    accepted_payload_size 8192
    timeout resolve 1s
    hold nx 1s
    # While DNS is down, the known replicas stay. Health checks still remove those that end.
    hold timeout 24d
    hold refused 24d
    hold other 24d
"""


def seat_name(seat: int) -> str:
    """Return the name of a seat's server. Seats count from 0, and HAProxy's server ids from 1."""
    return f"seat{seat + 1}"


def render(host: str, port: int, replicas: Mapping[int, str], dns_names: Sequence[str] = ()) -> str:
    """Return the configuration of a router on `host` and `port`. `replicas` has the HOST:PORT in each taken seat.

    With `dns_names`, each a NAME:PORT, the router instead finds its replicas itself: one at each address of a name.
    """
    servers = _discovered_servers(dns_names, "ipv6" if ":" in host else "ipv4") if dns_names else _servers(replicas)
    rules = [*_conversation_rules(), *_overload_rules(), *_metrics_rules(), *_affinity_rules(), *servers]
    template = _TEMPLATE + _RESOLVERS if dns_names else _TEMPLATE
    return template.format(
        control_socket=CONTROL_SOCKET,
        buffer_bytes=BUFFER_BYTES,
        bind=f"{host}:{port} v6only" if ":" in host else f"{host}:{port}",  # as a single server binds it
        port=port,
        backend=BACKEND,
        lost_reply=_error_reply("replica_lost", "the replica was lost before it answered; send the request again"),
        unavailable_reply=_error_reply("no_replica", "no replica is ready; try again later, or see `dspark status`"),
        rules="\n".join(f"    {rule}" for rule in rules),
    )


def _error_reply(code: str, message: str) -> str:
    """Return the arguments of an error reply, in a form that OpenAI's and Anthropic's clients both read."""
    body = {"type": "error", "error": {"type": "api_error", "code": code, "param": None, "message": message}}
    return f"content-type application/json string '{json.dumps(body)}'"


def _set(variable: str, expression: str, condition: str = "") -> str:
    """Return a rule that sets a variable of the request. An expression without a result leaves it as it is."""
    rule = f"http-request set-var(txn.{variable}) {expression}"
    return f"{rule} if {condition}" if condition else rule


def _json_field(path: str) -> str:
    """Return the expression for a field of the body. Only a string, a number or a boolean gives a result."""
    return f"var(txn.body),json_query('$.{path}')"


def _add_to_conversation(expression: str, condition: str) -> str:
    return _set("conversation", f"{expression},crc32,xor(txn.conversation),crc32", condition)


def _conversation_rules() -> Iterator[str]:
    """Yield the rules that compute the conversation's hash, and notice whether the request is a later turn."""
    yield "acl has_messages path_end /chat/completions /messages"
    yield "acl has_input path_end /responses"
    yield "acl is_later_turn var(txn.is_later_turn) -m bool"
    yield "acl has_conversation var(txn.conversation) -m int gt 0"
    yield _set("conversation", "int(0)")
    # HAProxy cannot decode the escapes \uXXXX and \/. Any other escape in their place is as good for a hash.
    yield _set("body", r"""'req.body,regsub("\x5c[u/]","\x5ct",g)'""", "has_messages || has_input")
    yield _add_to_conversation(_json_field("input"), "has_input")  # a first turn may be a bare string
    for field in ("messages", "input"):
        for index in range(OPENING_MESSAGES):
            yield from _message_rules(f"{field}[{index}]", f"has_{field} !is_later_turn")
    yield "http-request unset-var(txn.body)"

    # A large image hides the rest of the body, so that request may well be a later turn.
    yield f"acl exceeds_buffer req.hdr_val(content-length) gt {BUFFER_BYTES}"
    yield _set("is_later_turn", "bool(true)", "exceeds_buffer")
    yield _add_to_conversation("req.body,bytes(0,65536)", "exceeds_buffer !has_conversation")

    yield "acl names_session req.fhdr(x-session-id) -m found"
    yield _set("conversation", "req.fhdr(x-session-id),crc32", "names_session")
    yield _set("is_later_turn", "bool(true)", "names_session")
    for header in ("authorization", "x-api-key"):
        yield _add_to_conversation(f"req.fhdr({header})", "has_conversation")


def _message_rules(message: str, is_opening: str) -> Iterator[str]:
    """Yield the rules for one message. They read only its text, since clients move markers such as `cache_control`."""
    yield _set("kind", "str(none)")
    yield _set("kind", _json_field(f"{message}.role"), is_opening)
    # In the Responses API, the model's reasoning and calls have a type instead of a role.
    yield _set("kind", _json_field(f"{message}.type"), f"{is_opening} has_input {{ var(txn.kind) -m str none }}")
    yield _set("is_later_turn", "bool(true)", "{ var(txn.kind) -m reg ^(assistant|reasoning|.*_call)$ }")
    is_user = "{ var(txn.kind) -m str user }"
    yield _add_to_conversation(_json_field(f"{message}.content"), is_user)
    for part in range(OPENING_PARTS):
        yield _add_to_conversation(_json_field(f"{message}.content[{part}].text"), is_user)


def _overload_rules() -> Iterator[str]:
    """Yield the rules that notice an overloaded replica, such as the one that got a popular few-shot prompt."""
    yield _set("server_id", "var(txn.conversation),table_server_id", "is_later_turn")
    for seat in range(SEATS):  # HAProxy before 2.9 cannot look a server up by a variable
        yield _set("load", f"srv_conn({seat_name(seat)})", f"{{ var(txn.server_id) -m int {seat + 1} }}")
    yield _set("replicas", "nbsrv")
    yield _set(
        "max_load", f"be_conn,mul({OVERLOAD_PERCENT}),div(txn.replicas),div(100),add({OVERLOAD_MARGIN_REQUESTS})"
    )
    yield "acl is_overloaded var(txn.load),sub(txn.max_load) -m int ge 0"


def _metrics_rules() -> Iterator[str]:
    """Yield the rules of `/metrics?replica=SEAT`. Counters from another replica at each scrape would be nonsense."""
    yield "acl is_metrics path /metrics /metrics/"
    for seat in range(SEATS):
        is_meant = f"is_metrics {{ url_param(replica) -m str {seat} }} {{ srv_is_up({seat_name(seat)}) }}"
        yield _set("scraped", f"str({seat_name(seat)})", is_meant)
    message = "each replica has its own metrics: ask for /metrics?replica=N, with the number of a ready replica, from 0"
    reply = _error_reply("unknown_replica", message)
    yield f"http-request return status 404 {reply} if is_metrics !{{ var(txn.scraped) -m found }}"
    yield "http-request disable-l7-retry if is_metrics"
    yield "use-server %[var(txn.scraped)] if is_metrics"


def _affinity_rules() -> Iterator[str]:
    yield "stick match var(txn.conversation) if has_conversation is_later_turn !is_overloaded"
    yield "stick store-request var(txn.conversation) if has_conversation"


def _discovered_servers(dns_names: Sequence[str], family: str) -> Iterator[str]:
    """Yield seats that are divided evenly among the names. HAProxy gives each address to only one of them."""
    for seat in range(SEATS):
        name = dns_names[seat % len(dns_names)]
        yield f"server {seat_name(seat)} {name} id {seat + 1} resolvers dns resolve-prefer {family} init-addr none"


def _servers(replicas: Mapping[int, str]) -> Iterator[str]:
    for seat in range(SEATS):
        # HAProxy wants an address even for a disabled server, to which it never connects.
        yield f"server {seat_name(seat)} {replicas.get(seat, '127.0.0.1:1 disabled')} id {seat + 1}"

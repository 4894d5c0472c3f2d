"""Writes HAProxy's configuration, which holds the whole routing policy.

- A new conversation goes to the replica with the fewest open requests.
- Its later turns follow it there, because that replica has its KV entries in the prefix cache.
- A conversation moves only if its replica is gone, or has far more than its share of the open requests.

A request passes HAProxy twice, because a backend has only one count for all kinds of retries:

    endpoint -> requests ----------> private -> replicas
             -> streams -> relay -->

`replicas` tries several replicas while none has begun the work. `requests` resends a request only once after its
replica has died, since the request may be what killed it. The relay does the same for streams, by its own rules.

A dying replica's port can stay open for a while, and that replica then has the fewest open requests. So every resend
names the lost replica in `AVOID_HEADER`. `requests` can only repeat the same bytes, so it gives each request an id.
The table `attempts` remembers which replica got that id, and `private` adds the header when the id comes again.
The relay sets the header itself, and repeats an id only if it has not learned which replica it has lost.

A resend takes the least loaded of the other replicas, and the same one only if no other is up. If that replica is busy
or refuses the connection, the further tries are balanced as usual, and can still reach a lost replica whose port is
open. So can a resend that passes to a router that has taken over, since `attempts` is not handed over.

A conversation leaves a replica that has at least two open requests more than 125 % of the average.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from dspark.app.router import errors, limits
from dspark.app.router.conversations import conversation_rules
from dspark.app.router.rules import PLAIN_PATH, set_variable
from dspark.app.router.settings import RouterSettings
from dspark_spark.requests import relay_protocol

BACKEND = "replicas"
SEATS = 256
"""The largest number of replicas behind one router."""
CONTROL_SOCKET = "router.sock"
"""The name of the control socket. Like the following files, it is in the router's working directory."""
PROCESS_SOCKET = "router-{pid}.sock"
"""A control socket that reaches one process, also while two share the other sockets in a takeover."""
REPLICAS_SOCKET = "replicas.sock"
"""The socket of the private frontend, which routes a request to a replica and changes nothing in it."""
RESEND_SOCKET = "resend.sock"
"""The same after a delay of `RESEND_DELAY_MS`, in which a dying replica may close its port.

Nothing may rely on this delay: HAProxy 2.6 skips it for a request that has arrived whole.
"""
RESEND_DELAY_MS = 100
CERTIFICATE_LINK = "router-tls.pem"
KEY_LINK = f"{CERTIFICATE_LINK}.key"
"""HAProxy finds a separate key only under this name."""
RELAY_HEADER = relay_protocol.HEADER_PREFIX.decode()
"""Marks the relay's requests. No header that begins like this passes the endpoint, in either direction."""
JOURNAL_HEADER = relay_protocol.JOURNAL_BYTES_HEADER.decode()
SEAT_HEADER = f"{RELAY_HEADER}-seat"
"""Names the replica that gave an answer of the private frontend, by its `seat_name`."""
AVOID_HEADER = f"{RELAY_HEADER}-avoid"
"""Lists the seats that have failed or refused a request which is sent again."""
ATTEMPT_HEADER = f"{RELAY_HEADER}-attempt"
"""A random id that is the same in a request's first attempt and in its resend. It reaches no replica."""
STREAMING_PATHS = ("/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/responses", "/infill")
RETIRING_ACL_ID = 1000
"""The ACL to which the control socket adds the value 1 to end keep-alive."""
BUFFER_BYTES = 1 << 20
"""How much of a request the router holds. It cannot resend a longer one."""
OVERLOAD_PERCENT = 125
OVERLOAD_MARGIN_REQUESTS = 2
"""A replica is overloaded above `OVERLOAD_PERCENT` of the average number of open requests, plus this margin."""

_TEMPLATE = """\
global
    stats socket unix@{control_socket} mode 600 level admin
    stats socket unix@{process_socket} mode 600 level admin expose-fd listeners
    # A second router on this port must fail, and not silently take half of the clients.
    noreuseport
    # Well above the endpoint's limit, so that clients cannot starve the private frontend.
    maxconn {all_connections}
    no strict-limits
    nbthread 1
    # Even a free seat has a timer for its health check. In step, they wake the router far less often.
    max-spread-checks 1ms
    tune.bufsize {buffer_bytes}

defaults
    mode http
    timeout connect 3s
    timeout http-request {request_timeout_s}s
    # As long as a replica keeps an idle connection, which is longer than common clients do.
    timeout http-keep-alive 620s
    timeout client 620s
    # An answer that is not streamed is silent until its end. Health checks notice a replica that hangs.
    timeout server 24h
    # A client that leaves cancels its request.
    option abortonclose
    option http-no-delay
    option redispatch 1
    # A connection on which nothing was sent is closed without an error.
    option http-ignore-probes
{error_rules}

frontend endpoint
    bind {bind}
{connection_rules}
    http-request del-header {relay_header} -m beg
    # Replicas limit requests by the client's address, so a remote client must not choose it.
    acl is_local src 127.0.0.0/8 ::1
    http-request set-header X-Forwarded-For %[src] if !is_local
    # Replicas relax their guard against DNS rebinding behind a proxy. A local browser must not pose as one.
    acl names_this_port hdr_end(host) :{port}
    acl names_loopback hdr_beg(host) 127.0.0.1: localhost:
    http-request del-header x-forwarded- -m beg if is_local names_this_port !names_loopback
    http-request del-header forwarded if is_local names_this_port !names_loopback
    http-request del-header x-real-ip if is_local names_this_port !names_loopback
    http-response set-var(txn.seat) res.hdr({seat_header})
    http-response del-header {relay_header} -m beg
    acl is_retiring int(1) -u {retiring_acl_id} -m int 0
    http-after-response set-header Connection close if is_retiring
{endpoint_rules}
    default_backend requests

backend requests
    balance first
    retries 1
    retry-on conn-failure empty-response 502
    http-request set-header {attempt_header} %[uuid]
    # The check notices that a cleaner of temporary files has removed the socket.
    server send unix@{replicas_socket} pool-max-conn {idle_hops} check inter 500ms fall 1 rise 1
    server resend unix@{resend_socket} pool-max-conn 0

frontend private
    bind unix@{replicas_socket} mode 600
    bind unix@{resend_socket} mode 600 name resend
    tcp-request inspect-delay {resend_delay_ms}ms
    tcp-request content accept if !{{ so_name -m str resend }} || WAIT_END
    option http-buffer-request
    http-request track-sc0 req.fhdr({attempt_header}) table attempts
    http-request del-header {attempt_header}
    http-request add-header {avoid_header} seat%[sc0_get_gpt0] if {{ sc0_get_gpt0 gt 0 }}
    default_backend {backend}

backend attempts
    # `gpt0` is the replica's server id. With `conn_cur`, an entry's time counts from the end of its attempt.
    stick-table type string len 36 size 64k expire 30s store gpt0,conn_cur

backend {backend}
    balance leastconn
    stick-table type integer size 200k expire 24h
    retries 3
    retry-on conn-failure 503
    http-request set-var(txn.is_relayed) bool(true) if {{ req.fhdr({relay_header}) -m found }}
    acl is_relayed var(txn.is_relayed) -m bool
    http-request disable-l7-retry if is_relayed
    # This runs as soon as a replica is connected. After a loss, no rule of HAProxy 2.4 can write to a table.
    tcp-response content sc-set-gpt0(0) srv_id
    http-response set-header {seat_header} %s
    # The router's own errors pass no `http-response` rule, and the relay must know which replica it has lost.
    http-after-response set-header {seat_header} %s if is_relayed {{ status 502 504 }}
    option httpchk GET /health
    # Two failed checks take a frozen replica out within 13 s. Its streams stay, since it may only be draining.
    timeout check 6s
    default-server check inter 500ms fall 2 rise 1 observe layer4 error-limit 1 on-error mark-down
{replica_rules}

"""

_UNACKNOWLEDGED_DATA_LIMIT = " tcp-ut 15s" if sys.platform == "linux" else ""
"""The kernel sends no keepalive probe while it has such data. HAProxy 2.6 ignores this option in `default-server`."""

_STREAMS = """
backend streams
    # The second server gets a request only after the relay has failed it.
    balance first
    retries 1
    retry-on conn-failure empty-response
    option httpchk GET /health
    # Marking the relay down drops even the requests that it has not read. So its keeper gets the time to kill it first.
    timeout check 5s
    server relay unix@{relay_socket} check inter 500ms fall 2 rise 1 on-marked-down shutdown-sessions
    server bypass unix@{replicas_socket} pool-max-conn 0
"""

_METRICS = """
frontend metrics
    bind {bind}
    maxconn 16
    option httpclose
    timeout http-request 5s
    timeout client 10s
    http-request return {not_found} if !{{ path /metrics }}
    # Free seats are in maintenance.
    http-request set-query no-maint&%[query]
    http-request use-service prometheus-exporter
"""

_LOG_FORMAT = (
    "time=%[date,utime(%Y-%m-%dT%H:%M:%SZ)] client=%ci method=%HM path=%{+Q}HPO status=%ST bytes=%B headers_ms=%Tr "
    "total_ms=%Ta via=%b/%s seat=%[var(txn.seat),field(2,t),add(-1)] resent=%rc end=%ts"
)
"""The query is left out, since it may hold a key. HAProxy escapes the bytes of a path that are not printable ASCII."""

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


@dataclass(frozen=True)
class Process:
    """What the configuration must know of the HAProxy process that will read it."""

    pid: int
    version: tuple[int, int]
    max_connections: int
    listener_fd: int | None = None
    """A socket that it inherits, and that listens on the endpoint already."""


def seat_name(seat: int) -> str:
    """Return the name of a seat's server. Seats count from 0, and HAProxy's server ids from 1."""
    return f"seat{seat + 1}"


def render(
    host: str,
    port: int,
    replicas: Mapping[int, str],
    dns_names: Sequence[str],
    settings: RouterSettings,
    process: Process,
) -> str:
    """Return the configuration of a router on `host` and `port`. `replicas` has the HOST:PORT in each taken seat.

    With `dns_names`, each a NAME:PORT, the router instead finds its replicas itself: one at each address of a name.
    """
    servers = _discovered_servers(dns_names, "ipv6" if ":" in host else "ipv4") if dns_names else _servers(replicas)
    replica_rules = [
        *_lost_host_rules(),
        *conversation_rules(JOURNAL_HEADER),
        *_overload_rules(),
        *_avoidance_rules(),
        *_metrics_rules(),
        *_affinity_rules(),
        *(server + _UNACKNOWLEDGED_DATA_LIMIT for server in servers),
    ]
    # The limits count connections, so a connection must not carry many requests at once, as it does with HTTP/2.
    tls = f" ssl crt {CERTIFICATE_LINK} ssl-min-ver TLSv1.2 alpn http/1.1" if settings.tls_certificate else ""
    endpoint = _address(host, port) if process.listener_fd is None else f"fd@{process.listener_fd}"
    idle_hops = process.max_connections // 16  # they count as connections of the private frontend
    text = _TEMPLATE.format(
        control_socket=CONTROL_SOCKET,
        process_socket=PROCESS_SOCKET.format(pid=process.pid),
        replicas_socket=REPLICAS_SOCKET,
        resend_socket=RESEND_SOCKET,
        resend_delay_ms=RESEND_DELAY_MS,
        all_connections=limits.with_private_connections(process.max_connections),
        idle_hops=idle_hops,
        buffer_bytes=BUFFER_BYTES,
        request_timeout_s=limits.REQUEST_TIMEOUT_S,
        bind=endpoint + tls,
        port=port,
        backend=BACKEND,
        relay_header=RELAY_HEADER,
        seat_header=SEAT_HEADER,
        avoid_header=AVOID_HEADER,
        attempt_header=ATTEMPT_HEADER,
        retiring_acl_id=RETIRING_ACL_ID,
        error_rules=_indent(f"errorfile {one.status} {one.file_name}" for one in errors.replacements(process.version)),
        connection_rules=_indent(limits.connection_rules(process.max_connections)),
        endpoint_rules=_indent(_endpoint_rules(settings)),
        replica_rules=_indent(replica_rules),
    )
    text += limits.COUNTER_SECTIONS
    if settings.relay_socket:
        text += _STREAMS.format(relay_socket=settings.relay_socket, replicas_socket=REPLICAS_SOCKET)
    if settings.metrics_port:
        not_found = errors.ONLY_METRICS.as_reply()
        text += _METRICS.format(bind=_address(host, settings.metrics_port), not_found=not_found)
    return text + _RESOLVERS if dns_names else text


def _address(host: str, port: int) -> str:
    return f"{host}:{port} v6only" if ":" in host else f"{host}:{port}"  # as a single server binds it


def _indent(rules: Iterable[str]) -> str:
    return "\n".join(f"    {rule}" for rule in rules)


def _endpoint_rules(settings: RouterSettings) -> Iterator[str]:
    """Yield the rules that admit a client's request, and choose its way to the replicas."""
    if settings.access_log:
        yield "log stdout len 2048 format raw local0"
        yield f"log-format '{_LOG_FORMAT}'"
    yield from limits.head_rules()
    if settings.tls_certificate:
        yield "http-request set-header X-Forwarded-Proto https"
    yield from limits.body_rules(BUFFER_BYTES)
    # A router that stops has closed its private frontend.
    yield f"use_backend {BACKEND} if {{ stopping }} || !{{ srv_is_up(requests/send) }} || is_partial !is_awaited"
    if settings.relay_socket:
        yield f"acl can_stream {PLAIN_PATH} -m str {' '.join(STREAMING_PATHS)}"
        # Searching is far cheaper than parsing. A nested field of that name only costs the way through the relay.
        yield """acl may_stream req.body -m reg '"stream"[[:space:]]*:[[:space:]]*true'"""
        yield "acl may_stream req.hdr(content-encoding) -m found"
        yield "acl may_stream var(txn.is_partial) -m bool"
        yield "use_backend streams if METH_POST can_stream { srv_is_up(streams/relay) } may_stream"
    yield f"use_backend {BACKEND} if is_partial"  # it could not be resent anyway


def _lost_host_rules() -> Iterator[str]:
    """Yield the rules that end the connections to a host without power, which sends no reset."""
    yield "option srvtcpka"
    if sys.platform == "linux":  # elsewhere, HAProxy lacks some of these keywords
        yield "srvtcpka-idle 5s"
        yield "srvtcpka-intvl 2s"
        yield "srvtcpka-cnt 5"


def _overload_rules() -> Iterator[str]:
    """Yield the rules that notice an overloaded replica, such as the one that got a popular few-shot prompt."""
    yield set_variable("server_id", "var(txn.conversation),table_server_id", "is_later_turn")
    for seat in range(SEATS):  # HAProxy before 2.9 cannot look a server up by a variable
        yield set_variable("load", f"srv_conn({seat_name(seat)})", f"{{ var(txn.server_id) -m int {seat + 1} }}")
    yield set_variable("replicas", "nbsrv")
    yield set_variable(
        "max_load", f"be_conn,mul({OVERLOAD_PERCENT}),div(txn.replicas),div(100),add({OVERLOAD_MARGIN_REQUESTS})"
    )
    yield "acl is_overloaded var(txn.load),sub(txn.max_load) -m int ge 0"


def _metrics_rules() -> Iterator[str]:
    """Yield the rules of `/metrics?replica=SEAT`. Counters from another replica at each scrape would be nonsense."""
    yield set_variable("is_metrics", "bool(true)", f"{{ {PLAIN_PATH} -m str /metrics }}")
    yield "acl is_metrics var(txn.is_metrics) -m bool"
    for seat in range(SEATS):
        is_meant = f"is_metrics {{ url_param(replica) -m str {seat} }} {{ srv_is_up({seat_name(seat)}) }}"
        yield set_variable("scraped", f"str({seat_name(seat)})", is_meant)
    yield f"http-request return {errors.UNKNOWN_REPLICA.as_reply()} if is_metrics !{{ var(txn.scraped) -m found }}"
    yield "http-request disable-l7-retry if is_metrics"
    yield "use-server %[var(txn.scraped)] if is_metrics"


def _avoidance_rules() -> Iterator[str]:
    """Yield the rules that set `txn.alternative_id` to the least loaded replica outside `AVOID_HEADER`, if any.

    HAProxy's balancing can leave no server out. So each seat gets a rank, with its load in the high digits and its
    server id in the low ones, and the lowest rank wins.
    """
    id_range = SEATS + 1
    no_rank = 1 << 40
    yield set_variable("avoids", "bool(true)", f"{{ req.fhdr({AVOID_HEADER}) -m found }}")
    yield "acl avoids var(txn.avoids) -m bool"
    yield set_variable("best_rank", f"int({no_rank})")
    for seat in range(SEATS):
        name = seat_name(seat)
        rank = f"srv_conn({name}),mul({id_range}),add({seat + 1})"
        is_candidate = f"avoids {{ srv_is_up({name}) }} !{{ req.hdr({AVOID_HEADER}) -m str {name} }}"
        yield set_variable("best_rank", rank, f"{is_candidate} {{ {rank},sub(txn.best_rank) -m int lt 0 }}")
    has_candidate = f"{{ var(txn.best_rank) -m int lt {no_rank} }}"
    yield set_variable("alternative_id", f"var(txn.best_rank),mod({id_range})", has_candidate)
    yield f"http-request del-header {AVOID_HEADER}"


def _affinity_rules() -> Iterator[str]:
    yield "use-server seat%[var(txn.alternative_id)] if { var(txn.alternative_id) -m found }"
    # A stream is resumed because its conversation's replica has failed.
    yield f"acl is_resumed req.fhdr({JOURNAL_HEADER}) -m found"
    yield "stick match var(txn.conversation) if has_conversation is_later_turn !is_overloaded !is_resumed"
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

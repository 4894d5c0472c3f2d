"""Writes HAProxy's configuration. `routing.py` has the rules that choose a replica, and `seats.py` the servers.

A request passes HAProxy twice, because a backend has only one count for all kinds of retries:

    endpoint -> requests ----------> private -> slots, or replicas
             -> streams -> relay -->         -> waiting -> private

`slots` and `replicas` try several replicas while none has begun the work. `requests` resends a request only once after
its replica has died, since the request may be what killed it. The relay does the same for streams, by its own rules.

A dying replica's port can stay open for a while, and that replica then has the fewest open requests. So every resend
names the lost replica in `AVOID_HEADER`. `requests` can only repeat the same bytes, so it gives each request an id.
The table `attempts` remembers which replica got that id, and `private` adds the header when the id comes again.
The relay sets the header itself, and repeats an id only if it has not learned which replica it has lost.

If the replica of a resend is busy or refuses the connection, the further tries are balanced as usual, and can still
reach a lost replica whose port is open. So can a resend that passes to a router that has taken over, since `attempts`
is not handed over.
"""

import secrets
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from dspark.app.router import errors, limits, routing, seats
from dspark.app.router.routing import ATTEMPT_HEADER as ATTEMPT_HEADER
from dspark.app.router.routing import AVOID_HEADER as AVOID_HEADER
from dspark.app.router.routing import JOURNAL_HEADER as JOURNAL_HEADER
from dspark.app.router.routing import RELAY_HEADER as RELAY_HEADER
from dspark.app.router.routing import SEAT_HEADER as SEAT_HEADER
from dspark.app.router.rules import PLAIN_PATH, only_if
from dspark.app.router.seats import BACKEND as BACKEND
from dspark.app.router.seats import SEATS as SEATS
from dspark.app.router.seats import seat_name as seat_name
from dspark.app.router.settings import RouterSettings
from dspark_spark.requests import load_protocol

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
STREAMING_PATHS = ("/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/responses", "/infill")
RETIRING_ACL_ID = 1000
"""The ACL to which the control socket adds the value 1 to end keep-alive."""
BUFFER_BYTES = 1 << 20
"""How much of a request the router holds. It cannot resend a longer one."""
AGENT_INTERVAL_MS = 100
"""The pause between two agent checks of a replica, which holds each one until it has news."""

_TEMPLATE = """\
global
    stats socket unix@{control_socket} mode 600 level admin
    stats socket unix@{process_socket} mode 600 level admin expose-fd listeners
    # This is how the control socket tells the router's id.
    node {router_id}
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
    bind unix@{replicas_socket} mode 600 name send
    bind unix@{resend_socket} mode 600 name resend
{waiting_sockets}
    tcp-request inspect-delay {resend_delay_ms}ms
    tcp-request content accept if !{{ so_name -m str resend }} || WAIT_END
    option http-buffer-request
    acl is_first_pass so_name -m str send resend
    http-request track-sc0 req.fhdr({attempt_header}) table attempts
    http-request add-header {avoid_header} seat%[sc0_get_gpt0] if is_first_pass {{ sc0_get_gpt0 gt 0 }}
{private_rules}
    default_backend {backend}

backend attempts
    # `gpt0` is the replica's server id. With `conn_cur`, an entry's time counts from the end of its attempt.
    stick-table type string len 36 size 64k expire 30s store gpt0,conn_cur

backend {backend}
    stick-table type integer size 200k expire 24h
    option httpchk GET /health
    # Two failed checks take a frozen replica out within 13 s. Its streams stay, since it may only be draining.
    default-server {health_check} fall 2
{replica_rules}

"""

_HEALTH_CHECK = "check inter 500ms rise 1 observe layer4 error-limit 1 on-error mark-down"

_FORWARDING = """\
balance leastconn
retries 3
retry-on conn-failure 503
timeout check 6s
http-request del-header {attempt_header}
http-request set-var(txn.is_relayed) bool(true) if {{ req.fhdr({relay_header}) -m found }}
acl is_relayed var(txn.is_relayed) -m bool
http-request disable-l7-retry if is_relayed
# This runs as soon as a replica is connected. After a loss, no rule of HAProxy 2.4 can write to a table.
tcp-response content sc-set-gpt0(0) srv_id
http-response set-header {seat_header} seat%[srv_id]
# The router's own errors pass no `http-response` rule, and the relay must know which replica it has lost.
http-after-response set-header {seat_header} seat%[srv_id] if is_relayed {{ status 502 504 }}"""
"""The rules that both backends of replicas have."""

_BY_LOAD = """
backend {slots_backend}
    id {slots_backend_id}
    timeout queue {queue_timeout_s}s
    load-server-state-from-file local
    server-state-file-name {state_file}
    # A replica that lives but cannot serve would empty the queue with its refusals. Other servers lack this route.
    option httpchk
    http-check send meth GET uri /ready hdr {router_header} {router_state}
    http-check expect status 200,404
    default-server {health_check} fall 2 weight {unreported_weight} maxconn 1
    default-server agent-check agent-inter {agent_interval_ms}ms
{slots_rules}

backend {waiting_backend}
    # A retry avoids only the latest server. So the first is outside the balancing, which then takes the others in turn.
    balance first
    retries {max_hand_backs}
    retry-on {hand_back_status}
{waiting_rules}
    server offer unix@offer.sock pool-max-conn 0 weight 0
    server queue unix@queue.sock pool-max-conn 0
    server overflow unix@overflow.sock pool-max-conn 0

backend callers
    stick-table type integer size 64k expire 1s store conn_cur

backend open_conversations
    stick-table type integer size 64k expire 1s store conn_cur
"""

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
    acl is_own path /metrics
    # The relay vouches for any POST that reaches it. METH_GET includes HEAD.
    acl is_for_relay {is_for_relay}
    http-request return {not_found} if !is_own !is_for_relay || !is_own !METH_GET
    # Free seats are in maintenance.
    http-request set-query no-maint&%[query] if is_own
    http-request use-service prometheus-exporter if is_own
"""

_RELAY_METRICS = """\
    default_backend relay_metrics

backend relay_metrics
    timeout server 10s
    server relay unix@{relay_socket} pool-max-conn 0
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
    max_queued: int
    """How many of the open requests may have passed its queue."""
    reporting_seats: int
    """How many of its first seats can report their slots."""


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
    family = "ipv6" if ":" in host else "ipv4"
    router_id = secrets.token_hex(8)
    replica_rules = [
        *_forwarding_rules(),
        *routing.replicas_rules(),
        *seats.server_lines(BACKEND, router_id, replicas, dns_names, family),
    ]
    # The limits count connections, so a connection must not carry many requests at once, as it does with HTTP/2.
    tls = f" ssl crt {CERTIFICATE_LINK} ssl-min-ver TLSv1.2 alpn http/1.1" if settings.tls_certificate else ""
    endpoint = _address(host, port)
    idle_hops = process.max_connections // 16  # they count as connections of the private frontend
    text = _TEMPLATE.format(
        router_id=router_id,
        control_socket=CONTROL_SOCKET,
        process_socket=PROCESS_SOCKET.format(pid=process.pid),
        replicas_socket=REPLICAS_SOCKET,
        resend_socket=RESEND_SOCKET,
        resend_delay_ms=RESEND_DELAY_MS,
        all_connections=limits.with_private_connections(process.max_connections, process.max_queued),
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
        waiting_sockets=_indent(_waiting_sockets()),
        private_rules=_indent(routing.private_rules(router_id, BUFFER_BYTES, process.max_queued)),
        health_check=_HEALTH_CHECK,
        replica_rules=_indent(replica_rules),
    )
    slots = seats.server_lines(seats.SLOTS_BACKEND, router_id, replicas, dns_names, family, process.reporting_seats)
    text += _render_queue(router_id, slots)
    text += limits.COUNTER_SECTIONS
    if settings.relay_socket:
        text += _STREAMS.format(relay_socket=settings.relay_socket, replicas_socket=REPLICAS_SOCKET)
    if settings.metrics_port:
        text += _METRICS.format(
            bind=_address(host, settings.metrics_port),
            not_found=errors.ONLY_METRICS.as_reply(),
            is_for_relay="path_beg /metrics/" if settings.relay_socket else "always_false",
        )
        if settings.relay_socket:
            text += _RELAY_METRICS.format(relay_socket=settings.relay_socket)
    return text + _RESOLVERS if dns_names else text


def render_state_file(replicas: Mapping[int, str], dns_names: Sequence[str], process: Process) -> str:
    """Return the file that belongs to the result of `render` with the same arguments."""
    free_seats = [seat for seat in range(process.reporting_seats) if seat not in replicas]
    return seats.render_free_seats([] if dns_names else free_seats)


def _render_queue(router_id: str, servers: Iterable[str]) -> str:
    """Return the sections that a router needs to route by load."""
    return _BY_LOAD.format(
        slots_backend=seats.SLOTS_BACKEND,
        slots_backend_id=seats.SLOTS_BACKEND_ID,
        waiting_backend=routing.WAITING_BACKEND,
        waiting_rules=_indent(routing.waiting_rules()),
        queue_timeout_s=routing.QUEUE_TIMEOUT_S,
        state_file=seats.STATE_FILE,
        router_header=routing.ROUTER_HEADER,
        router_state=routing.describe_router(router_id),
        health_check=_HEALTH_CHECK,
        unreported_weight=load_protocol.UNREPORTED_WEIGHT,
        agent_interval_ms=AGENT_INTERVAL_MS,
        max_hand_backs=routing.MAX_HAND_BACKS,
        hand_back_status=load_protocol.HAND_BACK_STATUS,
        slots_rules=_indent([*_forwarding_rules(), *routing.slots_rules(router_id), *servers]),
    )


def _waiting_sockets() -> Iterator[str]:
    """Yield the private frontend's further sockets, with an ACL for each. `routing.py` explains these passes."""
    for step in routing.WAITING_STEPS:
        yield f"bind unix@{step}.sock mode 600 name {step}"
    for step in routing.WAITING_STEPS:
        yield f"acl is_{step}_pass so_name -m str {step}"


def _forwarding_rules() -> Iterator[str]:
    rules = _FORWARDING.format(relay_header=RELAY_HEADER, attempt_header=ATTEMPT_HEADER, seat_header=SEAT_HEADER)
    yield from rules.splitlines()
    yield from _lost_host_rules()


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
    backends = ("requests", "streams") if settings.relay_socket else ("requests",)
    yield from limits.body_rules(BUFFER_BYTES, backends)
    # A router that stops has closed its private frontend.
    must_bypass = "{ stopping } || !{ srv_is_up(requests/send) } || is_partial !is_awaited"
    yield f"http-request track-sc2 str(bypassing) table stages if {must_bypass}"
    yield from only_if("METH_POST", routing.arrival_rules(backends))
    yield f"use_backend {BACKEND} if {must_bypass}"
    if settings.relay_socket:
        yield f"acl can_stream {PLAIN_PATH} -m str {' '.join(STREAMING_PATHS)}"
        # Searching is far cheaper than parsing. A nested field of that name only costs the way through the relay.
        yield """acl may_stream req.body -m reg '"stream"[[:space:]]*:[[:space:]]*true'"""
        yield "acl may_stream req.hdr(content-encoding) -m found"
        yield "acl may_stream var(txn.is_partial) -m bool"
        yield "use_backend streams if METH_POST can_stream { srv_is_up(streams/relay) } may_stream"


def _lost_host_rules() -> Iterator[str]:
    """Yield the rules that end the connections to a host without power, which sends no reset."""
    yield "option srvtcpka"
    if sys.platform == "linux":  # elsewhere, HAProxy lacks some of these keywords
        yield "srvtcpka-idle 5s"
        yield "srvtcpka-intvl 2s"
        yield "srvtcpka-cnt 5"

"""Opens the conformance harness's transports by name, and diagnoses an address that does not answer.

A transport that is not available is reported with the reason, and never silently replaced.
"""

import socket
from contextlib import suppress
from typing import Final

from ..transports import opening
from ..transports.endpoint import TLS_TCP, parse_address
from .verdicts import Unreachable

LOOPBACK: Final = {
    "zmq": "tcp://127.0.0.1:0",
    "tcp": "plain+tcp://127.0.0.1:0",
    "ucx": "ucx://127.0.0.1:0",
}
"""Maps a transport's name to the address at which a peer in this process listens."""

STREAMS: Final = frozenset({"tcp"})
"""The transports that are plain byte streams, without message boundaries."""

SCHEMES: Final = ("inproc", *LOOPBACK)
"""All transport names. ``inproc`` uses no sockets (see `testees.InProcess`)."""

_GREETING_S: Final = 2.0
_GREETINGS: Final = {
    b"\xff": ("tcp", "speaks ZeroMQ"),
    b"D": ("ucx", "speaks UCX"),
    b"": ("plain+tcp", "speaks neither ZeroMQ (tcp://) nor UCX"),
}
"""Maps a server's first byte on a new connection to its scheme and a description. A plain stream sends nothing."""


def transport_of(address: str) -> str:
    """Return the name of an address's transport. Raises :class:`Unreachable` for an unknown scheme."""
    scheme = address.partition("://")[0]
    if scheme == TLS_TCP:
        return "tcp"  # the same stream, inside TLS
    for name, loopback in LOOPBACK.items():
        if loopback.startswith(f"{scheme}://"):
            return name
    raise Unreachable(f"{address}: the harness speaks tcp:// (ZeroMQ), plain+tcp://, tls+tcp:// and ucx://")


def why_silent(address: str) -> str:
    """Explain why an address gave no answer, by opening a TCP connection and reading the server's greeting."""
    endpoint = parse_address(address)
    try:
        connection = socket.create_connection((endpoint.host, endpoint.port), _GREETING_S)
    except OSError as error:
        return f"nobody listens there ({error.strerror or error}): start the drafter, or check host and port"
    greeting = b""
    with connection, suppress(OSError):
        greeting = connection.recv(1)
    if greeting not in _GREETINGS:
        return "the port belongs to another kind of server"
    scheme, description = _GREETINGS[greeting]
    if endpoint.scheme == TLS_TCP and not greeting:
        return "the port is open: check that both ends use TLS, with certificates of one CA, and see the drafter's log"
    if scheme != endpoint.scheme:
        return f"the port is open and {description}: try {scheme}{address.removeprefix(endpoint.scheme)}"
    if scheme == "tcp":
        remedy = "if it uses CURVE, give --curve-server-key, and a --curve-secret-key that it knows"
    elif scheme == "plain+tcp":
        remedy = "if it uses TLS, give tls+tcp:// with --tls-ca, --tls-certificate and --tls-key"
    else:
        return "the port is open: see the drafter's log"
    return f"the port is open: see the drafter's log; {remedy}"


def why_unavailable(transport: str) -> str:
    """Return why a transport cannot be used here, or an empty string if it can."""
    if transport == "inproc":
        return ""
    if transport not in LOOPBACK:
        return "unknown"
    try:
        opening.open_server(LOOPBACK[transport]).close()
    except Exception as error:  # whatever keeps a transport from opening is a reason to report
        return f"{type(error).__name__}: {error}"
    return ""

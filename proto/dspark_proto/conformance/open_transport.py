"""Opening transports by name. Unavailable ones are named with the reason, never silently replaced."""

import socket
from contextlib import suppress
from typing import Final

from ..transports import ClientTransport, ServerTransport, opening
from ..transports.endpoint import TLS_TCP, parse_address
from ..transports.security import NO_SECURITY, Security
from .verdicts import Unreachable

LOOPBACK: Final = {
    "zmq": "tcp://127.0.0.1:0",
    "tcp": "plain+tcp://127.0.0.1:0",
    "ucx": "ucx://127.0.0.1:0",
}
"""Name of a transport -> the address at which a testee of this process listens."""

STREAMS: Final = frozenset({"tcp"})
"""Transports without message borders of their own."""

SCHEMES: Final = ("inproc", *LOOPBACK)
"""``inproc`` is pumped (see `testees.InProcess`); the others are opened here."""

_GREETING_S: Final = 2.0
_GREETINGS: Final = {
    b"\xff": ("tcp", "speaks ZeroMQ"),
    b"D": ("ucx", "speaks UCX"),
    b"": ("plain+tcp", "speaks neither ZeroMQ (tcp://) nor UCX"),
}


def transport_of(address: str) -> str:
    """The transport that an address belongs to. Raises :class:`Unreachable` for an unknown scheme."""
    scheme = address.partition("://")[0]
    if scheme == TLS_TCP:
        return "tcp"  # the same stream, inside TLS
    for name, loopback in LOOPBACK.items():
        if loopback.startswith(f"{scheme}://"):
            return name
    raise Unreachable(f"{address}: the harness speaks tcp:// (ZeroMQ), plain+tcp://, tls+tcp:// and ucx://")


def why_silent(address: str) -> str:
    """What is at an address that gave no answer. ZeroMQ and UCX greet a new connection; a plain stream waits."""
    where = parse_address(address)
    try:
        connection = socket.create_connection((where.host, where.port), _GREETING_S)
    except OSError as error:
        return f"nobody listens there ({error.strerror or error}): start the drafter, or check host and port"
    greeting = b""
    with connection, suppress(OSError):
        greeting = connection.recv(1)
    if greeting not in _GREETINGS:
        return "the port belongs to another kind of server"
    scheme, sign = _GREETINGS[greeting]
    if where.scheme == TLS_TCP and not greeting:
        return "the port is open: check that both ends use TLS, with certificates of one CA, and see the drafter's log"
    if scheme != where.scheme:
        return f"the port is open and {sign}: try {scheme}{address.removeprefix(where.scheme)}"
    if scheme == "tcp":
        remedy = "if it uses CURVE, give --curve-server-key, and a --curve-secret-key that it knows"
    elif scheme == "plain+tcp":
        remedy = "if it uses TLS, give tls+tcp:// with --tls-ca, --tls-certificate and --tls-key"
    else:
        return "the port is open: see the drafter's log"
    return f"the port is open: see the drafter's log; {remedy}"


def unavailable(transport: str) -> str:
    """Why a transport cannot be used here; empty when it can."""
    if transport == "inproc":
        return ""
    if transport not in LOOPBACK:
        return "unknown"
    try:
        open_server(LOOPBACK[transport]).close()
    except Exception as error:  # whatever keeps a transport from opening is a reason to report
        return f"{type(error).__name__}: {error}"
    return ""


def open_client(address: str, security: Security = NO_SECURITY) -> ClientTransport:
    """Connect to a drafter."""
    return opening.open_client(address, security)


def open_server(address: str, security: Security = NO_SECURITY) -> ServerTransport:
    """Listen at ``address``; other interfaces than loopback are refused without a secret."""
    return opening.open_server(address, security)

"""Parses the addresses of draft workers, whose scheme selects the transport (SPEC.md 14).

``tcp://host:port`` and ``ipc://path`` mean ZeroMQ, as they usually do. ``plain+tcp://`` and ``plain+ipc://`` are bare
sockets, ``tls+tcp://`` adds TLS, and ``ucx://`` is for RDMA. Nothing is negotiated, and no transport falls back to
another. This module resolves no name and opens nothing.
"""

import ipaddress
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from .. import system
from .base import TransportError

ZEROMQ_TCP: Final = "tcp"
ZEROMQ_IPC: Final = "ipc"
PLAIN_TCP: Final = "plain+tcp"
PLAIN_IPC: Final = "plain+ipc"
TLS_TCP: Final = "tls+tcp"
UCX: Final = "ucx"
SCHEMES: Final = (ZEROMQ_TCP, ZEROMQ_IPC, PLAIN_TCP, TLS_TCP, UCX, PLAIN_IPC)

WORKER_PORT: Final = 7777

_PORT_MAX: Final = 2**16 - 1
_HOST: Final = re.compile(r"\[[^]/]+\]|\*|(?!\d+$)[\w.-]+")
"""A host without a port. A bare number does not match, since it is meant as a port."""
_SOCKET_NAME: Final = re.compile(r"@[A-Za-z0-9._-]{1,100}")


@dataclass(frozen=True, slots=True)
class Address:
    """A parsed ``scheme://host:port``. ``host`` has no brackets, and port 0 makes a listener choose a free port.

    For a Unix socket, ``host`` is ``@name`` and the port is unused.
    """

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        if self.scheme == PLAIN_IPC:
            return f"{self.scheme}://{self.host}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}"


def completed(typed: str) -> str:
    """Complete an address with what people may leave out: ``tcp://`` and a worker's default port.

    An invalid host gets no port, so that it is refused later.
    """
    scheme, _, host_and_port = typed.rpartition("://")
    if scheme in (ZEROMQ_IPC, PLAIN_IPC):
        return typed
    with suppress(ValueError):
        host_and_port = f"[{ipaddress.IPv6Address(host_and_port)}]"
    if _HOST.fullmatch(host_and_port):
        host_and_port += f":{WORKER_PORT}"
    return f"{scheme or ZEROMQ_TCP}://{host_and_port}"


def scheme_of(endpoint: str) -> str:
    """Return the scheme of ``endpoint``. Raises :class:`TransportError` for a scheme that no transport has."""
    scheme, separator, _ = endpoint.partition("://")
    if not separator or scheme not in SCHEMES:
        raise TransportError(f"{endpoint}: give one of " + ", ".join(f"{known_scheme}://" for known_scheme in SCHEMES))
    return scheme


def parse_address(endpoint: str) -> Address:
    """Split a ``scheme://host:port``. Raises :class:`TransportError` naming what is missing."""
    scheme = scheme_of(endpoint)
    if scheme == PLAIN_IPC:
        return Address(scheme, _socket_name(endpoint), 0)
    try:
        parts = urlsplit(endpoint)
        port = parts.port
    except ValueError:
        port = None
    if port is None or not 0 <= port <= _PORT_MAX or not parts.hostname or parts.path:
        raise TransportError(f"{endpoint}: give {scheme}://host:port")
    return Address(scheme, parts.hostname, port)


def _socket_name(endpoint: str) -> str:
    """Return the name of a Unix socket, which must be in Linux's abstract namespace.

    Such a name disappears with its process, whereas a file would remain.
    """
    name = endpoint.partition("://")[2]
    if not _SOCKET_NAME.fullmatch(name):
        raise TransportError(
            f"{endpoint}: give {PLAIN_IPC}://@name, with up to 100 letters, digits, dots and dashes; "
            f"a path takes {ZEROMQ_IPC}://"
        )
    if not system.IS_LINUX:
        raise TransportError(f"{endpoint}: only Linux has such sockets: use {PLAIN_TCP}:// or {ZEROMQ_IPC}://")
    return name


def check_peer(endpoint: str) -> None:
    """Refuse an address that no peer can have. Raises :class:`TransportError` naming what is missing.

    What ZeroMQ's own addresses may hold beside host and port (a source address, an interface) is left to ZeroMQ.
    """
    scheme = scheme_of(endpoint)
    rest = endpoint.partition("://")[2]
    if scheme == ZEROMQ_IPC:
        if not rest:
            raise TransportError(f"{endpoint}: give {scheme}:///path")
        return
    if scheme == PLAIN_IPC:
        _socket_name(endpoint)
        return
    host, _, port = rest.rpartition(":")
    if not host or not (port.isascii() and port.isdigit() and 0 < int(port) <= _PORT_MAX):
        raise TransportError(f"{endpoint}: give {scheme}://host:port, with a port from 1 to {_PORT_MAX}")


def is_local(endpoint: str) -> bool:
    """Whether ``endpoint`` can be reached from this machine only."""
    if endpoint.partition("://")[0] in (ZEROMQ_IPC, PLAIN_IPC, "inproc"):
        return True
    try:
        host = urlsplit(endpoint).hostname or ""
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False

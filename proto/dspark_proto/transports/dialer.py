"""Connects a verifier to a draft worker's address without blocking, and retries with backoff.

A host name is resolved for each attempt, because a recreated pod keeps its name but not its address. The pause between
attempts doubles up to one second, until the caller says that a connection works. Only ``wait`` sleeps. No failure of
the other end or of the resolver raises an exception, since a worker may not exist yet, or be gone again.
"""

import errno
import ipaddress
import socket
import threading
import time
from typing import Final

from .. import system
from .base import NOBODY_LISTENS
from .endpoint import PLAIN_IPC, Address, is_local, parse_address

_FIRST_PAUSE_S: Final = 0.05
_PAUSE_MAX_S: Final = 1.0
_ATTEMPT_S: Final = 5.0
_LOOKUP_S: Final = 0.5
"""How long an attempt waits for the resolver before it uses the name's previous addresses."""

SocketAddress = tuple[int, tuple[object, ...] | str]
"""An address family, and an address of that family as `connect` takes it."""

UNREACHABLE_S: Final = 5
"""The time after which a verifier gives up a connection whose bytes are not acknowledged.

The kernel would retransmit for 15 minutes with exponential backoff, and so notice the end of an outage late.
"""

UNREACHABLE_WORKER_S: Final = 60
"""The same limit for a worker. It is longer, since a verifier reads nothing during a long forward pass."""

_UNIX_BUFFER_BYTES: Final = 4 << 20
"""A Unix socket's buffer, as large as an autotuned TCP buffer, so that a prompt chunk need not wait for the worker."""


class _Lookup(threading.Thread):
    """Resolves a host name in the background, since a resolver can take many seconds and the caller must not stall.

    ``found`` holds the addresses, and ``trouble`` says why there are none. The caller stops waiting at ``deadline_s``.
    """

    def __init__(self, address: Address) -> None:
        super().__init__(name="dspark-lookup", daemon=True)
        self.found: list[SocketAddress] = []
        self.trouble = f"the resolver has not answered for {address.host}: check this machine's DNS"
        self.deadline_s = time.monotonic() + _LOOKUP_S
        self._address = address

    def run(self) -> None:
        try:
            self.found = resolve(self._address)
        except OSError as error:
            why = error.strerror or error
            self.trouble = f"{self._address.host} has no address ({why}): start the worker, or check the name"


class Dialer:
    """Makes connected, non-blocking sockets to ``address``. Raises OSError for a host that no resolver could know."""

    def __init__(self, address: Address) -> None:
        self.pause_s = _FIRST_PAUSE_S
        self.trouble: str | None = None
        """The latest reason why there is no connection."""
        self._address = address
        self._has_name = has_name(str(address))
        if self._has_name:
            _check_host(address)
        self._socket_addresses = [] if self._has_name else resolve(address)
        self._lookup: _Lookup | None = None
        self._connecting: socket.socket | None = None
        self._next_attempt_s = 0.0
        self._attempt_ends_s = 0.0
        self._attempts = 0

    def advance(self) -> socket.socket | None:
        """Continue or start an attempt. Once the socket is connected, return it, and the caller owns it."""
        now = time.monotonic()
        if self._connecting is None and now >= self._next_attempt_s and self._has_socket_addresses(now):
            self._begin_attempt(now)
        return None if self._connecting is None else self._finish_attempt(self._connecting, now)

    def is_overdue(self) -> bool:
        """Return whether the latest attempt, including the caller's handshake on it, has run out of time."""
        return time.monotonic() >= self._attempt_ends_s

    def retry_later(self, trouble: str | None = None) -> None:
        """Schedule the next attempt, after an attempt or its connection has failed."""
        self.close()
        self.trouble = trouble or self.trouble
        self._next_attempt_s = time.monotonic() + self.pause_s
        self.pause_s = min(_PAUSE_MAX_S, 2 * self.pause_s)

    def settle(self) -> None:
        """Reset the backoff, because the connection has proved to work."""
        self.pause_s = _FIRST_PAUSE_S
        self.trouble = None

    def wait(self, timeout_ms: float) -> None:
        """Sleep until ``advance`` has something to do."""
        if self._connecting is not None:
            wait_for(self._connecting, system.POLLOUT, timeout_ms)
            return
        pause_s = self._next_attempt_s - time.monotonic()
        if pause_s <= 0 and self._lookup is not None:
            self._lookup.join(min(timeout_ms / 1000, _LOOKUP_S))
        else:
            time.sleep(min(timeout_ms / 1000, max(0.0, pause_s)))

    def close(self) -> None:
        """Abandon the current attempt."""
        if self._connecting is not None:
            self._connecting.close()
            self._connecting = None

    def _has_socket_addresses(self, now: float) -> bool:
        """Return whether there is an address to try. If the resolver fails or hangs, the previous addresses count."""
        if not self._has_name:
            return True
        if (lookup := self._lookup) is None:
            lookup = _Lookup(self._address)
            lookup.start()
            self._lookup = lookup
        if not lookup.is_alive():
            self._lookup = None
            self._socket_addresses = lookup.found or self._socket_addresses
        elif now < lookup.deadline_s:
            return False
        if not self._socket_addresses:
            self.retry_later(lookup.trouble)
        return bool(self._socket_addresses)

    def _begin_attempt(self, now: float) -> None:
        family, target = self._socket_addresses[self._attempts % len(self._socket_addresses)]
        self._attempts += 1
        self._attempt_ends_s = now + _ATTEMPT_S
        try:
            self._connecting = socket.socket(family, socket.SOCK_STREAM)
            self._connecting.setblocking(False)
            self._connecting.connect(target)
        except BlockingIOError:
            pass
        except OSError as error:
            self.retry_later(_describe_error(error))

    def _finish_attempt(self, connecting: socket.socket, now: float) -> socket.socket | None:
        if not wait_for(connecting, system.POLLOUT, 0):
            if now >= self._attempt_ends_s:
                self.retry_later("no answer: check the address and the firewall")
            return None
        try:
            error_code = connecting.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if error_code:
                raise system.socket_error(error_code)
            if connecting.getsockname() == connecting.getpeername():
                raise OSError(errno.ECONNREFUSED, "nobody listens")  # on loopback, a socket can connect to itself
            tune(connecting, UNREACHABLE_S)
        except OSError as error:
            self.retry_later(_describe_error(error))
            return None
        if self.trouble == NOBODY_LISTENS:
            self.trouble = None
        self._connecting = None
        return connecting


def _describe_error(error: OSError) -> str | None:
    return NOBODY_LISTENS if error.errno == errno.ECONNREFUSED else error.strerror


def host_of(connected: socket.socket) -> str:
    """Return the other end's address, without its port."""
    if connected.family == system.UNIX:
        return "localhost"
    try:
        return str(connected.getpeername()[0])
    except OSError:
        return "unknown"


def tune(connected: socket.socket, unreachable_s: int) -> None:
    """Set TCP_NODELAY, and end the connection once the peer is unreachable for ``unreachable_s``. Raises OSError."""
    if connected.family == system.UNIX:
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _UNIX_BUFFER_BYTES)
        return
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    keepalive_options = {
        "TCP_KEEPIDLE": unreachable_s // 2,
        "TCP_KEEPINTVL": 1,
        "TCP_KEEPCNT": unreachable_s - unreachable_s // 2,
        "TCP_USER_TIMEOUT": 1000 * unreachable_s,
    }
    for name, value in keepalive_options.items():
        if hasattr(socket, name):  # not every system has each
            system.try_set_tcp_option(connected, getattr(socket, name), value)


def resolve(address: Address) -> list[SocketAddress]:
    """Return every address of the host. Raises OSError."""
    if address.scheme == PLAIN_IPC:
        return [(system.UNIX, "\0" + address.host[1:])]  # "@name" is in the abstract namespace
    _check_host(address)
    address_infos = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    return [(family, target) for family, _, _, _, target in address_infos]


def _check_host(address: Address) -> None:
    try:
        address.host.encode("idna")
    except UnicodeError:
        raise OSError(errno.EINVAL, f"{address.host!r} is no host name") from None


def _host(endpoint: str) -> str:
    return endpoint.partition("://")[2].rpartition(":")[0].strip("[]")


def has_name(endpoint: str) -> bool:
    """Whether the host of a ``scheme://host:port`` is a name, which may have addresses of both families."""
    try:
        ipaddress.ip_address(_host(endpoint))
        return False
    except ValueError:
        return not endpoint.startswith(PLAIN_IPC)


def is_ipv6_only(endpoint: str) -> bool:
    """Whether the host of a ``scheme://host:port`` is an IPv6 address, or a name with only IPv6 addresses now."""
    if not has_name(endpoint):
        return ":" in _host(endpoint)
    try:
        return {family for family, *_ in socket.getaddrinfo(_host(endpoint), None)} == {socket.AF_INET6}
    except OSError, UnicodeError:  # no host name: a pattern, an interface, or a name that is not known yet
        return False


def is_unexpectedly_loopback(asked: str, bound: str) -> bool:
    """Return whether a server that was asked to listen on a public name is reachable only from this machine.

    A host's own name often resolves to a loopback address. ``bound`` is the endpoint that the server really got.
    """
    if is_local(asked):
        return False  # the user asked for a local address
    if is_local(bound):
        return True
    address = parse_address(bound)
    _family, socket_address = resolve(address)[0]
    return is_local(str(Address(address.scheme, str(socket_address[0]), address.port)))


def listen(address: Address) -> socket.socket:
    """Return a non-blocking listener. Raises OSError if the address cannot be bound."""
    family, target = resolve(address)[0]
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        system.allow_rebinding(listener)
        listener.bind(target)
        listener.listen()
    except OSError:
        listener.close()
        raise
    listener.setblocking(False)
    return listener


def wait_for(sock: socket.socket, events: int, timeout_ms: float) -> bool:
    """Whether the socket is ready, or broken, within ``timeout_ms``."""
    poller = system.poll()
    poller.register(sock, events)
    return bool(poller.poll(timeout_ms))

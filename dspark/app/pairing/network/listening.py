"""Accepts TCP connections on a server's pairing ports, and limits the number of unauthenticated connections.

The ports share the process's file descriptors with the HTTP endpoint, and any machine on the network can reach them.
"""

import asyncio
import ipaddress
import logging
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from dspark import system
from dspark.app.pairing.network.addresses import ALL_INTERFACES
from dspark.process.output import logs

logger = logging.getLogger(__name__)

MAX_PENDING = 24
"""The number of unauthenticated connections that a port keeps open."""
_RETRY_INTERVAL_S = 0.5


def _bind(host: str, port: int) -> list[socket.socket]:
    """Return listening sockets for an address, or raise OSError. Either wildcard address covers both IP versions."""
    if host not in (ALL_INTERFACES, "::"):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        *_, address = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM)[0]
        return [socket.create_server(address, family=family)]
    listeners = [socket.create_server((ALL_INTERFACES, port))]
    with suppress(OSError):  # IPv6 may be switched off
        listeners.append(socket.create_server(("::", port), family=socket.AF_INET6))
    return listeners


def is_admitted(listening_host: str, peer_ip: str) -> bool:
    """Refuse a public IPv6 peer unless the user has asked for IPv6, since no NAT keeps the internet out there."""
    has_asked_for_ipv6 = ":" in listening_host
    is_ipv6_peer = ":" in peer_ip
    return has_asked_for_ipv6 or not is_ipv6_peer or not ipaddress.ip_address(peer_ip).is_global


def listen(host: str, port: int, on_connection: Callable[[socket.socket, str], None]) -> Acceptor:
    """Listen for other machines, or raise OSError."""

    def admit(peer_socket: socket.socket, ip: str) -> None:
        if is_admitted(host, ip):
            on_connection(peer_socket, ip)
        else:
            peer_socket.close()

    return Acceptor(_bind(host, port), admit)


class Acceptor:
    """Passes each connection to `on_connection` with its peer's IP address, or "" for a Unix socket.

    It owns the `listeners`. Unlike asyncio's server, it accepts only one connection per iteration of the event loop, so
    that evicted connections are closed as fast as a burst opens new connections.
    """

    def __init__(self, listeners: Sequence[socket.socket], on_connection: Callable[[socket.socket, str], None]) -> None:
        self._listeners = list(listeners)
        self._on_connection = on_connection
        self._loop = asyncio.get_running_loop()
        for listener in listeners:
            listener.setblocking(False)
            self._watch(listener)

    def _watch(self, listener: socket.socket) -> None:
        if listener in self._listeners:
            system.watch_readable(self._loop, listener.fileno(), lambda: self._accept(listener))

    def _accept(self, listener: socket.socket) -> None:
        try:
            connection, peer = listener.accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError:  # such as too many open files
            self._loop.remove_reader(listener.fileno())
            self._loop.call_later(_RETRY_INTERVAL_S, self._watch, listener)
        else:
            self._on_connection(connection, peer[0] if isinstance(peer, tuple) else "")

    def close(self) -> None:
        for listener in self._listeners:
            self._loop.remove_reader(listener.fileno())
            listener.close()
        self._listeners.clear()


class PendingConnections:
    """The unauthenticated connections of one port, each represented by the task that serves it.

    Beyond `MAX_PENDING`, the oldest connection of the IP address with the most connections is closed. So one machine
    cannot lock the others out, as it could if new connections were refused.
    """

    def __init__(self) -> None:
        self._ip_by_task: dict[asyncio.Task[None], str] = {}

    def add(self, task: asyncio.Task[None], ip: str) -> None:
        """Count the connection from `ip` that `task` serves, and evict a connection if there are too many."""
        self._ip_by_task[task] = ip
        task.add_done_callback(self.discard)
        if len(self._ip_by_task) <= MAX_PENDING:
            return
        counts_by_ip = Counter(self._ip_by_task.values())
        evicted_task = max(self._ip_by_task, key=lambda candidate: counts_by_ip[self._ip_by_task[candidate]])
        extra = logs.event("refused", cause="pending")
        evicted_ip = self._ip_by_task.pop(evicted_task)
        logger.warning("%s has too many unauthenticated connections: closing one", evicted_ip, extra=extra)
        evicted_task.cancel()

    def discard(self, task: asyncio.Task[None]) -> None:
        self._ip_by_task.pop(task, None)


def bind_local() -> tuple[socket.socket, str]:
    """Return a new socket that listens for this machine only, and its endpoint as ZeroMQ writes it."""
    if system.IS_LINUX:
        name = f"dspark-{secrets.token_hex(6)}"
        return socket.create_server(f"\0{name}", family=system.UNIX), f"ipc://@{name}"  # an abstract Unix socket
    listener = socket.create_server(("127.0.0.1", 0))
    return listener, f"tcp://127.0.0.1:{listener.getsockname()[1]}"

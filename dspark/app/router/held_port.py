"""Passes a router's listening socket from a process that holds it to a router that is starting.

A router that cannot take over from its predecessor asks for the socket in its folder, before it binds the port itself.
`dspark.app.launcher.stand_in` is the holder. Both sides use the router's folder as their working directory.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

OFFER_SOCKET = "port.sock"
"""The Unix socket on which each connection gets the listening socket."""
TIMEOUT_S = 10.0


def open_offer() -> socket.socket:
    """Listen on `OFFER_SOCKET`, which only this user can open."""
    path = Path(OFFER_SOCKET)
    path.unlink(missing_ok=True)
    offer = socket.socket(socket.AF_UNIX)
    offer.bind(OFFER_SOCKET)
    path.chmod(0o600)
    offer.listen()
    return offer


def give(offer: socket.socket, listener: socket.socket) -> None:
    """Send `listener` to the next router that has connected to `offer`."""
    with suppress(OSError), offer.accept()[0] as connection:  # that router may have ended since
        socket.send_fds(connection, [b"."], [listener.fileno()])


def take(host: str, port: int) -> int | None:
    """Return the file descriptor of a socket that listens on `host` and `port`, or None if nobody offers one."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(OFFER_SOCKET)
        _, descriptors, _, _ = socket.recv_fds(connection, 1, 1)
        for descriptor in descriptors:
            with socket.socket(fileno=descriptor) as listener:
                if listener.getsockname()[:2] in resolve(host, port):
                    listener.set_inheritable(True)
                    return listener.detach()
    return None


def resolve(host: str, port: int) -> set[tuple[object, ...]]:
    """Return the pairs of IP address and port that a router on `host` and `port` may listen on."""
    return {address[:2] for *_, address in socket.getaddrinfo(host, port)}

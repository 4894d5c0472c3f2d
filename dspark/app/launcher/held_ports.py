"""Reserves ports for a cluster's processes on a host, so that nobody takes them before a start or during a restart.

Linux never hands out a bound port as a free port. Yet a process with SO_REUSEADDR can listen on it, as long as the
reserving socket does not listen. Until the start, a second socket listens there, so that other hosts can test the port.
"""

import errno
import socket
import sys
from contextlib import suppress

from dspark.errors import UserError


class HeldPorts:
    def __init__(self) -> None:
        self._reserving_sockets: list[socket.socket] = []
        self._test_listeners: list[socket.socket] = []

    def hold(self, address: str, port: int, shared: bool) -> int:
        """Reserve `port`, or any free port for 0, and return it. Raises UserError.

        `shared` says that the process will bind with SO_REUSEADDR. Only then, and only on Linux, does the port stay
        reserved after `hand_over`.
        """
        try:
            if shared and sys.platform == "linux":
                port = _bind_new_socket(self._reserving_sockets, address, port).getsockname()[1]
            listener = _bind_new_socket(self._test_listeners, address, port)
            listener.listen(1024)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise UserError(f"{_describe_port_user(port)} has port {port}: end it, or give another port") from None
            raise UserError(f"port {port} on {address}: {error.strerror}") from None
        return int(listener.getsockname()[1])

    def hand_over(self) -> None:
        """Close the listening sockets, so that the cluster's processes can listen on their ports."""
        while self._test_listeners:
            self._test_listeners.pop().close()


def _bind_new_socket(sockets: list[socket.socket], address: str, port: int) -> socket.socket:
    new_socket = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    sockets.append(new_socket)
    new_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    new_socket.bind((address, port))
    return new_socket


def _describe_port_user(port: int) -> str:
    import psutil

    with suppress(psutil.Error):
        for connection in psutil.net_connections("tcp"):
            if connection.pid and connection.laddr and connection.laddr.port == port:
                return f"process {connection.pid} ({psutil.Process(connection.pid).name()})"
    return "another program"

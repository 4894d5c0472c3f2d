"""Reserves ports for an agent's roles, so that nobody takes them before a start or during a restart.

Linux never hands out a bound port as a free port, yet lets a role with SO_REUSEADDR listen on it as long as the holder
does not. During preflight a second socket listens there, so that other hosts can test that very port.
"""

import errno
import socket
import sys
from contextlib import suppress

from dspark.errors import UserError


class HeldPorts:
    def __init__(self) -> None:
        self._kept: list[socket.socket] = []
        self._until_start: list[socket.socket] = []

    def hold(self, address: str, port: int, shared: bool) -> int:
        """Reserve a port and return it, or raise UserError.

        Port 0 takes a free port. `shared` says that the role will bind with SO_REUSEADDR.
        """
        try:
            if shared and sys.platform == "linux":
                port = _bound(self._kept, address, port).getsockname()[1]
            listener = _bound(self._until_start, address, port)
            listener.listen(1024)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise UserError(f"{_holder(port)} has port {port}: end it, or give another port") from None
            raise UserError(f"port {port} on {address}: {error.strerror}") from None
        return int(listener.getsockname()[1])

    def hand_over(self) -> None:
        while self._until_start:
            self._until_start.pop().close()


def _bound(owner: list[socket.socket], address: str, port: int) -> socket.socket:
    new = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    owner.append(new)
    new.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    new.bind((address, port))
    return new


def _holder(port: int) -> str:
    import psutil

    with suppress(psutil.Error):
        for connection in psutil.net_connections("tcp"):
            if connection.pid and connection.laddr and connection.laddr.port == port:
                return f"process {connection.pid} ({psutil.Process(connection.pid).name()})"
    return "another program"

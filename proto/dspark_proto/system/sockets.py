"""Provides the socket calls and options that the transports need, and emulates the calls that Windows lacks.

`poll` and `send_parts` run in every round. Outside Windows they are aliases of the standard functions, at no cost.
"""

import ctypes
import errno
import os
import select
import socket
import struct
import sys
from collections.abc import Sequence
from functools import cache
from typing import Final

from .platforms import IS_POSIX

# Constants of Winsock.
TCP_MAXRT = 5
WSAENOPROTOOPT = 10042

if sys.platform == "win32":
    UNIX: Final[int] = -1
    """The address family of Unix sockets. On Windows it is a value that no socket has."""
    POLLIN = 1
    POLLOUT = 4
    _MAX_COALESCED_BYTES: Final = 1 << 16

    class poll:
        """The part of `select.poll` that the transports use, implemented with `select.select`."""

        def __init__(self) -> None:
            self._events: dict[int, int] = {}

        def register(self, sock: socket.socket | int, events: int) -> None:
            descriptor = sock if isinstance(sock, int) else sock.fileno()
            self._events[descriptor] = events

        modify = register

        def unregister(self, descriptor: int) -> None:
            del self._events[descriptor]

        def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
            """Return each ready descriptor, with all the events for which it is registered."""
            readers = [descriptor for descriptor, events in self._events.items() if events & POLLIN]
            writers = [descriptor for descriptor, events in self._events.items() if events & POLLOUT]
            # Windows reports a failed `connect` only in the third set.
            readable, writable, failed = select.select(readers, writers, writers, timeout_ms / 1000)
            return [(descriptor, self._events[descriptor]) for descriptor in {*readable, *writable, *failed}]

    def send_parts(connection: socket.socket, parts: Sequence[memoryview], /) -> int:
        """Send the start of `parts`, and return the number of bytes sent, as `sendmsg` does on other systems.

        Small parts are concatenated, which is cheaper than a system call for each.
        """
        count = 1
        total_bytes = len(parts[0])
        while count < len(parts):
            total_bytes += len(parts[count])
            if total_bytes > _MAX_COALESCED_BYTES:
                break
            count += 1
        return connection.send(parts[0] if count == 1 else b"".join(parts[:count]))

else:
    UNIX: Final[int] = socket.AF_UNIX
    POLLIN = select.POLLIN
    POLLOUT = select.POLLOUT
    poll = select.poll
    send_parts = socket.socket.sendmsg


def allow_rebinding(listener: socket.socket) -> None:
    """Let a restarted server bind its port while old connections are still in TIME_WAIT.

    Windows allows that by default, and there SO_REUSEADDR would let two servers listen on one port.
    """
    if IS_POSIX:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def is_same_user(connected: socket.socket) -> bool:
    """Return whether the other end of a Unix socket belongs to this process's user. Always False outside Linux."""
    if sys.platform == "linux":
        credentials = struct.Struct("iII")
        _pid, uid, _gid = credentials.unpack(
            connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size)
        )
        return bool(uid == os.geteuid())
    else:
        return False


def try_set_tcp_option(sock: socket.socket, option: int, value: int) -> bool:
    """Set a TCP option. Return False if the system does not implement it, as under Wine, and raise any other error."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT and getattr(error, "winerror", None) != WSAENOPROTOOPT:
            raise
        return False
    return True


@cache
def supports_tcp_maxrt() -> bool:
    """Return whether libzmq may be given TCP_MAXRT. Where Windows refuses the option, libzmq drops every connection."""
    if IS_POSIX:
        return True
    with socket.socket() as probe:
        return try_set_tcp_option(probe, TCP_MAXRT, value=5)


def socket_error(error_code: int) -> OSError:
    """Return the exception for an error code that was read from SO_ERROR."""
    if sys.platform == "win32":
        return ctypes.WinError(error_code)
    else:
        return OSError(error_code, os.strerror(error_code))

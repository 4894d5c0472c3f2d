"""Provides the HTTP server's event loop, and ways to wait for a socket that also work on Windows."""

import select
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from dspark.system.processes import SIGNAL_POLL_INTERVAL_S

if TYPE_CHECKING:
    import asyncio

EVENT_LOOP: Final = f"{__name__}:create_windows_event_loop" if sys.platform == "win32" else "uvloop"
"""The value for uvicorn's `loop` option."""

if sys.platform == "win32":
    ERROR_NETNAME_DELETED = 64

    def _is_client_disconnect(error: object) -> bool:
        return isinstance(error, ConnectionError) or getattr(error, "winerror", None) == ERROR_NETNAME_DELETED

    def create_windows_event_loop() -> asyncio.AbstractEventLoop:
        """Return an event loop that tolerates clients that disconnect.

        asyncio's default loop closes the listener when a client leaves before it is accepted, and logs every reset.
        """
        import asyncio

        class Proactor(asyncio.IocpProactor):
            def accept(self, listener: socket.socket) -> Any:
                return loop.create_task(self._accept(listener))

            async def _accept(self, listener: socket.socket) -> Any:
                while True:
                    try:
                        return await super().accept(listener)
                    except OSError as error:
                        if not _is_client_disconnect(error):
                            raise

        def handle_exception(event_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
            if not _is_client_disconnect(context.get("exception")):
                event_loop.default_exception_handler(context)

        loop = asyncio.ProactorEventLoop(Proactor())
        loop.set_exception_handler(handle_exception)
        return loop


def watch_readable(
    loop: asyncio.AbstractEventLoop, descriptor: int, callback: Callable[[], None]
) -> Callable[[], bool]:
    """Call `callback` whenever `descriptor` is readable, and return a function that stops this.

    On Windows, `loop` must be a SelectorEventLoop.
    """
    loop.add_reader(descriptor, callback)
    return lambda: loop.remove_reader(descriptor)


def count_unsent_bytes(descriptor: int) -> int:
    """Return the bytes that the kernel holds for a TCP socket until its peer takes them, or 0 if it does not tell."""
    if sys.platform == "linux":
        import fcntl
        import termios

        with suppress(OSError, ValueError):  # the socket has just been closed
            return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return 0


def make_interruptible(reader: Any, connection: socket.socket) -> None:
    """Let Ctrl-C interrupt a blocking read from `reader`, which `connection.makefile` has returned."""
    if sys.platform == "win32":
        blocking_readinto = reader.raw.readinto
        # A TLS socket may hold decrypted bytes, which `select` does not see.
        pending_bytes = getattr(connection, "pending", lambda: 0)

        def readinto(buffer: memoryview) -> Any:
            while not pending_bytes():
                readable, _, _ = select.select([connection], [], [], SIGNAL_POLL_INTERVAL_S)
                if readable:
                    break
            return blocking_readinto(buffer)

        reader.raw.readinto = readinto

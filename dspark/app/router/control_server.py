"""Answers the calls on a router's control socket, which `control.py` describes.

Through this Unix socket, the process that runs the router, such as `dspark launch`, sets replicas and reads the load.
A *successor* router calls `hand_over` to get the listening sockets and each conversation's replica (`homes`).
"""

import asyncio
import errno
import json
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from dspark.app.router import control
from dspark.app.router.models import RouterModels

_SOCKET_CHECK_INTERVAL_S = 1.0


async def serve(folder: str, models: RouterModels, listeners: Sequence[socket.socket]) -> asyncio.Task[None]:
    """Listen on the control socket in `folder`, in place of any earlier router, until the returned task is cancelled.

    `listeners` are the router's listening sockets, which a successor inherits. Raises OSError.
    """

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one call. Every call but `pid` and `hand_over` gets the router's status."""
        with closing(writer), suppress(OSError, ValueError):  # the caller has left
            request = json.loads(await asyncio.wait_for(reader.readline(), control.TIMEOUT_S))
            if request["call"] == "set_replicas":
                models.set_replicas(request["replicas"], request.get("models", ()))
            result: object = os.getpid() if request["call"] == "pid" else models.describe()
            if request["call"] == "hand_over":
                with socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())) as connection:
                    connection.setblocking(False)
                    socket.send_fds(connection, [b" "], [listener.fileno() for listener in listeners])
                result = list(models.resources.homes.items())
            writer.write(json.dumps(result).encode())
            await writer.drain()

    async def keep_reachable(server: asyncio.Server) -> None:
        """Recreate the socket if a failed successor has replaced it, or a temp-file cleaner has removed it."""
        try:
            while True:
                await asyncio.sleep(_SOCKET_CHECK_INTERVAL_S)
                with suppress(OSError):
                    if _has_no_listener(folder):
                        server.close()
                        server = await _listen(folder, answer)
        finally:
            server.close()

    return asyncio.create_task(keep_reachable(await _listen(folder, answer)))


def _has_no_listener(folder: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe, control.socket_path(folder) as path:
        probe.setblocking(False)
        return probe.connect_ex(path) in (errno.ENOENT, errno.ECONNREFUSED)


async def _listen(folder: str, answer: Callable[..., Awaitable[None]]) -> asyncio.Server:
    Path(folder).mkdir(0o700, parents=True, exist_ok=True)
    # Rename the socket into place only once it is private and listening, so that a caller always reaches a router.
    temporary_path = Path(folder, f"router-{os.getpid()}.sock")
    temporary_path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    with control.socket_path(folder, temporary_path.name) as path:
        listener.bind(path)
    temporary_path.chmod(0o600)
    server = await asyncio.start_server(answer, sock=listener, limit=1 << 20)
    temporary_path.replace(Path(folder, control.CONTROL_SOCKET))
    return server

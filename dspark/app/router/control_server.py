"""The router's end of its control socket. `control.py` describes the calls."""

import asyncio
import json
import os
import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from dspark.app.router import control
from dspark.app.router.fleet import Fleet


async def listen(folder: str, fleet: Fleet, listeners: Sequence[socket.socket]) -> asyncio.Server:
    """Answer on the control socket in `folder`, in place of any earlier router. A successor gets the `listeners`."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, ValueError):  # the caller has left
            request = json.loads(await asyncio.wait_for(reader.readline(), control.TIMEOUT_S))
            if request["call"] == "set_replicas":
                fleet.set_replicas(request["replicas"])
            result: object = os.getpid() if request["call"] == "pid" else fleet.describe()
            if request["call"] == "hand_over":
                with socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())) as connection:
                    connection.setblocking(False)
                    socket.send_fds(connection, [b" "], [listener.fileno() for listener in listeners])
                result = list(fleet.scheduler.homes.items())
            writer.write(json.dumps(result).encode())
            await writer.drain()

    # The socket gets its name only when it is private and listens, so a caller always reaches one of the two routers.
    own_path = Path(folder, f"router-{os.getpid()}.sock")
    own_path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    with control.socket_path(folder, own_path.name) as path:
        listener.bind(path)
    own_path.chmod(0o600)
    server = await asyncio.start_server(answer, sock=listener, limit=1 << 20)
    own_path.replace(Path(folder, control.CONTROL_SOCKET))
    return server

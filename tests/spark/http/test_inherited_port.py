"""A server that starts beside its predecessor takes over that one's port."""

import asyncio
import socket
from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.responses import PlainTextResponse

from dspark_spark.http.server import EndpointServer
from tests.support.processes import wait_until_async

PATIENCE_S = 60


@asynccontextmanager
async def serving(text, inherited_port=None):
    """Answer every request with `text` during the block, and yield the server."""
    ports = asyncio.Queue()
    server = EndpointServer(PlainTextResponse(text), "127.0.0.1", 0, on_listening=ports.put_nowait)
    server.inherited_port = inherited_port
    running = asyncio.create_task(server.serve())
    await asyncio.wait_for(ports.get(), PATIENCE_S)
    try:
        yield server
    finally:
        server.should_exit = True
        await running


async def ask(port):
    async with httpx.AsyncClient(timeout=PATIENCE_S, trust_env=False) as client:
        return (await client.get(f"http://127.0.0.1:{port}")).text


async def test_a_successor_serves_on_both_ports_once_its_predecessor_has_closed_its_own():
    async with serving("old") as old:
        port = old.port
        with socket.socket() as holder:  # as the launcher's agent does, it keeps other programs from the port
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            async with serving("new", port) as new:
                assert [await ask(port), await ask(new.port)] == ["old", "new"]
                old.servers[0].close()
                holder.bind(("127.0.0.1", port))
                await wait_until_async(lambda: len(new.servers) == 2, PATIENCE_S)
                assert [await ask(port), await ask(new.port)] == ["new", "new"]
            with pytest.raises(httpx.ConnectError):
                await ask(port)

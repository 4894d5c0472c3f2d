"""What a server logs when its drain begins."""

import asyncio
import os
import threading

import httpx
import pytest
from starlette.responses import PlainTextResponse

from dspark_spark.http.server import EndpointServer
from tests.support.processes import wait_until_async

PATIENCE_S = 60


@pytest.mark.parametrize(("has_terminal", "has_parent"), [(True, False), (False, True), (False, False)])
async def test_only_a_server_that_hears_ctrl_c_offers_it(caplog, monkeypatch, has_terminal, has_parent):
    """A launcher shows its roles' lines during a rollout, and Ctrl-C there would stop the whole cluster."""
    monkeypatch.setattr(os, "isatty", lambda descriptor: has_terminal)

    async def answer_while_draining(scope, receive, send):
        server.should_exit = True
        await wait_until_async(lambda: "1 running request(s) have" in caplog.text, PATIENCE_S)
        await PlainTextResponse("done")(scope, receive, send)

    ports = asyncio.Queue()
    server = EndpointServer(answer_while_draining, "127.0.0.1", 0, on_listening=ports.put_nowait)
    server.interruption = threading.Event() if has_parent else None
    running = asyncio.create_task(server.serve())
    port = await asyncio.wait_for(ports.get(), PATIENCE_S)
    async with httpx.AsyncClient(timeout=PATIENCE_S, trust_env=False) as client:
        assert (await client.get(f"http://127.0.0.1:{port}")).text == "done"
    await running
    assert ("Ctrl-C" in caplog.text) == (has_terminal or has_parent)

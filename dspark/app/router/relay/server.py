"""The relay's process, `python -m dspark.app.router.relay.server SOCKET`, which runs in the router's folder.

It imports little, because the router waits for it before it opens its port.
"""

import asyncio
import os
import socket
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import uvicorn
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from dspark import system
from dspark.app.router import config, limits
from dspark.app.router.relay import metrics_paths
from dspark.app.router.relay.outgoing_request import Relay
from dspark.app.router.relay.relayed_request import RelayedRequest
from dspark.process import event_loop_watch, garbage, logs, progress, streams
from dspark.process.children import link
from dspark_spark.requests import relay_protocol
from dspark_spark.requests.optional_host import OptionalHostConnection

_WANTED_OPEN_FILES = 4 * limits.MAX_CONNECTIONS
"""A stream takes two file descriptors, and a third while it moves."""
_PROGRESS_DEADLINE_S = 6.0
"""The time after which a frozen relay is killed. The router then sends its unanswered requests to the replicas."""
_KEEP_ALIVE_S = 24 * 3600
"""The router closes its idle connections itself. A request would be lost on one that the relay is just closing."""


class RelayApp:
    """The relay as an ASGI application. The router sends it the POSTs that may stream, scrapes and health checks."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] == "POST":
            await RelayedRequest(self._relay, scope, receive, send).run()
        else:
            await self._answer_get(scope["path"])(scope, receive, send)

    def _answer_get(self, path: str) -> Response:
        if path == metrics_paths.RELAY_PATH:
            return Response(self._relay.metrics.render(), headers={"content-type": CONTENT_TYPE_LATEST})
        if path == metrics_paths.TARGETS_PATH:
            try:
                return Response(Path(metrics_paths.TARGETS_FILE).read_bytes(), media_type="application/json")
            except OSError:  # Prometheus keeps its last list after an error
                return Response("no launcher has listed the cluster's roles for this router\n", 503)
        return Response(status_code=404 if path.startswith(metrics_paths.PREFIX) else 200)


def make_server(relay: Relay) -> uvicorn.Server:
    """Return the relay's HTTP server. The router has applied all limits on clients."""
    settings = uvicorn.Config(
        RelayApp(relay),
        http=OptionalHostConnection,
        loop=system.EVENT_LOOP,
        ws="none",
        lifespan="off",
        log_config=None,
        log_level="warning",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        timeout_keep_alive=_KEEP_ALIVE_S,
    )
    return uvicorn.Server(settings)


def _listen(path: str) -> socket.socket:
    """Listen on a Unix socket that only this user can open, since the relay vouches for whoever reaches it."""
    if os.path.lexists(path):  # that of the relay which has died before this one
        os.unlink(path)
    os.umask(0o177)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen(limits.MAX_CONNECTIONS)
    return listener


async def _serve(server: uvicorn.Server, listener: socket.socket) -> None:
    with event_loop_watch.exiting_if_hung(), garbage.freeze_existing_objects():
        link.send(link.Event.READY)
        await server.serve([listener])


def _exit_after(wait: Callable[[], object]) -> None:
    wait()
    os._exit(0)


def main() -> None:
    """Serve until standard input closes, which it does when HAProxy has ended. No stream is left then."""
    streams.prepare()
    progress.set_deadline(_PROGRESS_DEADLINE_S)
    link.connect()
    logs.configure("info", "text", "relay")
    system.raise_max_open_files(_WANTED_OPEN_FILES)
    has_router_ended = link.watch_for_interruption(sys.stdin.fileno())
    threading.Thread(target=_exit_after, args=(has_router_ended.wait,), daemon=True).start()
    secret = os.fsencode(os.environ.get(relay_protocol.SECRET_VARIABLE, "")) or relay_protocol.NO_SECRET
    server = make_server(Relay(config.REPLICAS_SOCKET, config.RESEND_SOCKET, secret))
    server.config.load()
    with asyncio.Runner(loop_factory=server.config.get_loop_factory()) as runner:
        runner.run(_serve(server, _listen(sys.argv[1])))


if __name__ == "__main__":
    main()

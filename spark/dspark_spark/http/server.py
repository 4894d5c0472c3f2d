"""Runs the HTTP server (uvicorn with httptools, and uvloop where the system has it), and shuts it down gracefully.

The first SIGTERM or SIGINT starts a *drain*: running requests may finish, for at most `drain_s` seconds. A second
signal ends them at once. Either way the server returns, and the process can exit with status 0. Requests that are cut
off get their API's error, so they end in the usual way and no log fills with cancelled tasks.

The server also drains and returns when its engine has died. A supervisor then sees a process that has ended, instead of
one that answers 503 for ever.
"""

import asyncio
import contextlib
import logging
import os
import socket
import ssl
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import cast

import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from dspark import system
from dspark.process.health import event_loop_watch
from dspark_proto.transports.secret_keys import tls_context
from dspark_spark.http.connection import ConnectionLimits, LimitedConnection
from dspark_spark.http.shutdown import SCOPE_KEY, OpenGenerations

logger = logging.getLogger(__name__)

ERROR_EVENT_TIMEOUT_S = 1.0
"""How long interrupted requests may take to send their errors, before their connections are closed."""
DISCONNECT_TIMEOUT_S = 2.0
"""How long requests may take to end after their connections are closed. They are cancelled afterwards."""
_STDERR_DESCRIPTOR = 2
IDLE_POLL_S = 0.001
IDLE_POLLS = 10
INHERITED_PORT_POLL_S = 0.05
ROUTER_QUEUE_S = 0.5
"""How long a busy server behind `dspark router` keeps its port open after a signal.

systemd signals the router at the same time, and the router then still forwards the requests in its queue.
"""


class EndpointServer(uvicorn.Server):
    """uvicorn's server, with the drain that the module describes, and a callback once the port is open.

    The server ends at a signal, once `should_exit` is set, or when `is_alive` returns False.
    With `tls` it speaks HTTPS. With `router_secret`, a router can encrypt its connections to the server.
    """

    def __init__(
        self,
        app: ASGIApp,
        host: str,
        port: int,
        *,
        on_listening: Callable[[int], None] | None = None,
        drain_s: float = 30.0,
        is_alive: Callable[[], bool] = lambda: True,
        limits: ConnectionLimits | None = None,
        tls: ssl.SSLContext | None = None,
        router_secret: str | None = None,
        on_signal: Callable[[], None] = lambda: None,
        interruption: threading.Event | None = None,
        inherited_port: int | None = None,
    ) -> None:
        self._generations = OpenGenerations()
        router_tls = tls_context(router_secret.encode(), "tls router", is_server=True) if router_secret else None
        protocol = partial(LimitedConnection, limits or ConnectionLimits(), tls, router_tls)
        config = uvicorn.Config(
            _prepare_for_shutdown(app, self._generations),
            host=host,
            port=port,
            http=cast(type[asyncio.Protocol], protocol),
            loop=system.EVENT_LOOP,
            ws="none",
            lifespan="off",
            log_config=None,  # its lines go to the log of the process
            log_level="warning",
            access_log=False,
            server_header=False,
            # Common proxies and client pools keep an idle connection for at most 600 s. The server must keep it longer,
            # because a request that is written into a closing connection is lost.
            timeout_keep_alive=620,
        )
        super().__init__(config)
        self._on_listening = on_listening
        self._drain_s = drain_s
        self._is_alive = is_alive
        self._has_router = router_tls is not None
        self.on_signal = on_signal
        self.interruption = interruption
        """An event by which the parent process ends the drain. If it is given, a second signal does not end it."""
        self.inherited_port = inherited_port
        """A second port, still held by the server that this one replaces. It is opened as soon as it is free."""
        self._hang_watchdog: contextlib.ExitStack | None = None
        self._main_loop_task: asyncio.Task[None] | None = None
        self._inherit_port_task: asyncio.Task[None] | None = None

    def run_with_watchdog(self, sockets: list[socket.socket] | None = None) -> None:
        """Serve in a new event loop until the server ends, and exit the process if that loop hangs.

        `sockets` may be bound in advance. OSError is then raised if another program has started to listen there.
        Without them, SystemExit is raised if the port cannot be opened.
        """
        with contextlib.ExitStack() as self._hang_watchdog:
            self.run(sockets)

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Open the port, and pass its number to `on_listening`, since port 0 in the configuration picks a free one."""
        await super().startup(sockets)
        if not self.started:
            return
        if self._on_listening is not None:
            self._on_listening(self.port)  # it prints, which may block, so the watchdog starts afterwards
        if self._hang_watchdog is not None:
            self._hang_watchdog.enter_context(event_loop_watch.exiting_if_hung())
        if self.inherited_port is not None:
            self._inherit_port_task = asyncio.create_task(self._listen_when_free(self.inherited_port))

    def make_connection(self) -> asyncio.Protocol:
        """Return the protocol object for a connection on a port that uvicorn did not open itself."""
        protocol_class = cast(Callable[..., asyncio.Protocol], self.config.http)
        return protocol_class(config=self.config, server_state=self.server_state, app_state={})

    async def _listen_when_free(self, port: int) -> None:
        """Wait until nobody else listens on `port`, and then serve there too, on the same addresses."""
        ips = [listener.getsockname()[0] for server in self.servers for listener in server.sockets]
        while True:
            with contextlib.suppress(OSError):
                loop = asyncio.get_running_loop()
                server = await loop.create_server(self.make_connection, ips, port, backlog=self.config.backlog)
                self.servers.append(server)
                return
            await asyncio.sleep(INHERITED_PORT_POLL_S)

    async def main_loop(self) -> None:
        """Run uvicorn's loop as a task that a signal cancels, because uvicorn polls for signals only every 0.1 s."""
        self._main_loop_task = asyncio.create_task(super().main_loop())
        try:
            await self._main_loop_task
        except asyncio.CancelledError:
            if not self.should_exit:
                raise
        finally:
            self._main_loop_task = None

    async def on_tick(self, counter: int) -> bool:
        """Begin the drain if the engine has died. uvicorn calls this several times a second."""
        self.should_exit = self.should_exit or not self._is_alive()
        return await super().on_tick(counter)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Let requests finish until the drain is over or a second signal comes, then end those that are left."""
        if self._has_router and self.server_state.tasks and self._is_alive():
            await asyncio.sleep(ROUTER_QUEUE_S)
        if self._inherit_port_task is not None:
            self._inherit_port_task.cancel()
        for server in self.servers:
            server.close()
        for listener in sockets or ():
            listener.close()
        if await self._becomes_idle():  # uvicorn would wait 0.1 s even then
            return
        if self.server_state.tasks and not self.force_exit:
            running_count = len(self.server_state.tasks)
            # A launcher shows its roles' lines in its own terminal, where Ctrl-C stops the whole cluster.
            hears_ctrl_c = self.interruption is not None or os.isatty(_STDERR_DESCRIPTOR)
            hint = "; Ctrl-C ends them now" if hears_ctrl_c else ""
            logger.warning("%d running request(s) have %g s to end%s", running_count, self._drain_s, hint)
        drain_timer = asyncio.get_running_loop().call_later(self._drain_s, self._end_drain)
        abort_task = asyncio.create_task(self._abort_requests_after_drain())
        await super().shutdown(sockets)
        drain_timer.cancel()
        self._end_drain()
        await abort_task

    async def _becomes_idle(self) -> bool:
        """Return whether no connection is left after a moment. `dspark run` signals just after disconnecting."""
        for _ in range(IDLE_POLLS):
            if not (self.server_state.tasks or self.server_state.connections):
                return True
            await asyncio.sleep(IDLE_POLL_S)
        return False

    def _end_drain(self) -> None:
        self.force_exit = True

    async def _abort_requests_after_drain(self) -> None:
        """Wait for the end of the drain, fail the remaining requests, and wait until they have told the engine."""
        while not self.force_exit:
            await asyncio.sleep(0.05)
            if self.interruption is not None and self.interruption.is_set():
                self._end_drain()
        if self.server_state.tasks:
            logger.info("ending %d unfinished request(s) with an error", len(self.server_state.tasks))
            self._generations.interrupt()
            await asyncio.wait(set(self.server_state.tasks), timeout=ERROR_EVENT_TIMEOUT_S)
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        if self.server_state.tasks:
            await asyncio.wait(set(self.server_state.tasks), timeout=DISCONNECT_TIMEOUT_S)

    @property
    def port(self) -> int:
        """The port on which the server listens. It is valid only while the server runs."""
        return int(self.servers[0].sockets[0].getsockname()[1])

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Begin or end the drain. Unlike uvicorn, do not raise the signal again afterwards."""
        if system.is_duplicate_signal(sig):
            return
        if self.should_exit and self.interruption is None:
            self.force_exit = True
        self.should_exit = True
        if self._main_loop_task is not None:
            self._main_loop_task.get_loop().call_soon_threadsafe(self._main_loop_task.cancel)
        self.on_signal()


def _prepare_for_shutdown(app: ASGIApp, generations: OpenGenerations) -> ASGIApp:
    """Wrap the app, so that at the end of the process its requests can be interrupted, and cancelled silently."""

    async def call(scope: Scope, receive: Receive, send: Send) -> None:
        scope[SCOPE_KEY] = generations
        with contextlib.suppress(asyncio.CancelledError):
            await app(scope, receive, send)

    return call

"""Answers 503 on the server's port while the model cannot run, so that clients learn why and when to retry.

That happens when a part of the model on another process or machine is down: a tensor-parallel rank, or a *lender*,
which is a llama.cpp RPC server that computes offloaded layers.
"""

import socket
import threading
from collections.abc import Callable

from starlette.types import ASGIApp, Receive, Scope, Send

from dspark.process.access.origins import origin_pattern
from dspark.startup.settings import HttpOptions
from dspark_spark.http.cross_origin import CorsPreflights, OriginHeaders
from dspark_spark.http.key_guard import HEALTH_PATHS, ApiKeyGuard, ApiKeys, list_open_paths
from dspark_spark.http.server import EndpointServer
from dspark_spark.requests.errors import json_response, unavailable


class PlaceholderServer:
    """A placeholder server, which runs in its own thread from `start` to `stop`.

    `what` names the part that is down. `restarts` says that dspark restarts that part itself. /health then stays 200,
    so that no supervisor restarts the process. `http` has the API keys and the allowed origins.
    """

    def __init__(
        self,
        sockets: list[socket.socket],
        http: HttpOptions,
        *,
        restarts: bool,
        what: str = "the group of ranks",
        before_listening: Callable[[], None] = lambda: None,
    ) -> None:
        self._sockets = sockets
        self.restarts = restarts
        self.reason = ""
        self._failed_part = what
        self._before_listening = before_listening
        self._thread: threading.Thread | None = None
        self.is_serving = False
        self._app: ASGIApp = self._answer
        if http.api_key or http.api_key_file:
            # No path is open here, because every answer has the reason, which names hosts and paired machines.
            self._app = ApiKeyGuard(self._app, ApiKeys(http), health_paths=HEALTH_PATHS | list_open_paths(http))
        if allowed_origins := origin_pattern(http.allowed_origins or ()):
            self._app = OriginHeaders(CorsPreflights(self._app, allowed_origins), allowed_origins)

    def start(self, reason: str) -> None:
        """Answer 503 with `reason` from now on. If the server is already running, only the reason changes."""
        self.reason = reason
        if self.is_serving:
            return
        self._before_listening()
        self.is_serving = True
        server = EndpointServer(self._app, host="", port=0, drain_s=0.1, is_alive=lambda: self.is_serving)
        listeners = [listener.dup() for listener in self._sockets]  # uvicorn closes the sockets that it gets
        self._thread = threading.Thread(target=server.run, args=(listeners,), daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self.is_serving = False
        if self._thread is not None:
            self._thread.join()

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        error = unavailable(f"{self._failed_part} is down: {self.reason}", "group_down", 1)
        response = error.response()
        if scope["path"] == "/ready":
            facts = {"worker": "down", "worker_error": error.body.error.message, "outage": error.body.error.message}
            response = json_response({"error": error.body.error, "engine": facts}, error.status, error.headers)
        elif self.restarts and scope["path"] == "/health":
            response = json_response({"status": "restarting"})
        await response(scope, receive, send)

"""The child's end of the link between a multi-model server (the *gateway*) and the child that serves one model.

The child, or *model server*, must not load before the gateway has evicted enough other models. So during the start they
exchange lines of JSON over the model server's standard input and output:

1. The gateway sends `{"free_ram_bytes"}`, and gets the fields of a `MemoryFit`, which say whether the model fits.
   It repeats this after each eviction.
2. The gateway sends `{"secret"}`. The model server loads the weights, and answers `{"port"}`.

After that, SIGTERM makes the model server drain, and the end of its input makes it end its requests at once.

Invariant: that port is on loopback, and answers no request without the secret, which only the two processes know.
"""

import hmac
import json
import os
from collections.abc import Callable, Mapping
from copy import replace
from typing import TYPE_CHECKING, Any

from dspark.app.forwarding.exchange import LOOPBACK
from dspark.app.multi_model.options import ACCESS_OPTIONS
from dspark.process.children import child_processes, link
from dspark.process.memory import host_memory
from dspark.startup.settings import HttpOptions

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from dspark.app.multi_model.fitting import MemoryFit

SECRET_HEADER = b"x-dspark-gateway-secret"
KEY_HEADER = b"x-dspark-gateway-key"
"""The header with the id of the client's API key, which keeps its cached prefixes apart from other keys'."""
_NO_LIMIT = 2**20
"""A model server's limit on requests, which is never reached: the gateway has admitted each of them."""


def without_access_rules(http: HttpOptions) -> HttpOptions:
    """Return the options without the keys and limits that the gateway enforces."""
    unset_options: dict[str, Any] = dict.fromkeys(ACCESS_OPTIONS)
    return replace(http, max_requests=_NO_LIMIT, **unset_options)


class GatewayLink:
    """Takes over standard input and output, so that everything else that is printed goes to the log."""

    def __init__(self, http: HttpOptions) -> None:
        input_descriptor, self._output_descriptor = child_processes.take_over_pipes()
        # The descriptor stays open: on Windows, closing it would wait for the thread that watches it for its end.
        self._input = os.fdopen(input_descriptor, "rb", closefd=False)
        self._http = http
        self._secret = b""
        self._has_unanswered_request = False

    def wait_for_memory(self, plan: Callable[[], MemoryFit]) -> None:
        """Call `plan` as often as the gateway asks, and return when it lets the model load.

        If `plan` raises, the next call of this method first answers the request that the gateway is still waiting on.
        """
        if self._has_unanswered_request:
            self._answer_with(plan)
        for line in self._input:
            message = json.loads(line)
            if "secret" in message:
                self._secret = message["secret"].encode()
                return
            host_memory.assign_share(message["free_ram_bytes"])
            self._answer_with(plan)
        raise SystemExit  # the gateway has ended, or no request wants the model any more

    def _answer_with(self, plan: Callable[[], MemoryFit]) -> None:
        self._has_unanswered_request = True
        self._send(plan()._asdict())
        self._has_unanswered_request = False

    def serve(self, app: ASGIApp, is_alive: Callable[[], bool], on_signal: Callable[[], None]) -> None:
        """Answer the gateway until a signal. This is the model server's `Transport`."""
        # These imports load numpy, which must not happen before its thread count is set.
        from dspark_spark.http import EndpointServer
        from dspark_spark.http.connection import ConnectionLimits, choose_max_connections
        from dspark_spark.http.middleware import access_record
        from dspark_spark.requests.errors import ApiError

        async def guarded_app(scope: Scope, receive: Receive, send: Send) -> None:
            headers = dict(scope["headers"])
            if not hmac.compare_digest(headers.get(SECRET_HEADER, b""), self._secret):
                refusal = ApiError(401, "this port is private: use the URL that `dspark status` shows")
                await refusal.response()(scope, receive, send)
                return
            if key_id := headers.get(KEY_HEADER):
                access_record(scope)["key"] = key_id.decode()
            await app(scope, receive, send)

        def report_ready(port: int) -> None:
            link.send(link.ChildEvent.READY)
            self._send({"port": port})

        EndpointServer(
            guarded_app,
            LOOPBACK,
            0,  # any free port
            on_listening=report_ready,
            drain_s=self._http.shutdown_timeout,
            interruption=link.watch_for_interruption(self._input.fileno()),
            is_alive=is_alive,
            on_signal=on_signal,
            limits=ConnectionLimits(self._http.client_timeout, max_connections=choose_max_connections(_NO_LIMIT)),
        ).run_with_watchdog()

    def _send(self, message: Mapping[str, object]) -> None:
        os.write(self._output_descriptor, f"{json.dumps(message)}\n".encode())

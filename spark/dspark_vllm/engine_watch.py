"""Makes a vLLM server's /health fail while its engine hangs.

vLLM answers /health with 200 unless its engine has raised an error. Only /health_generate *tries* the engine, which
answers that between two steps. That route does not suit a supervisor: it asks for an API key behind `KeyGuard`, fails
while the engine sleeps on purpose, and blocks during a long step. So this middleware runs the trials in the background.
"""

import asyncio
import math
import time
from contextlib import suppress

from starlette.datastructures import QueryParams
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark_vllm import ENGINE_TRIAL_INTERVAL_S, ENGINE_TRIAL_PATH, MAX_STALL_PARAMETER

DEFAULT_MAX_STALL_S = 120.0
"""The default is long, because a supervisor restarts the server, and one step on a CPU can take a minute."""
_TRIAL_TIMEOUT_S = 24 * 60 * 60
"""vLLM's own limit on a trial. A supervisor has acted long before."""


class EngineWatch:
    """Middleware that answers /health with 503 once a trial has waited too long. Requests for /health begin trials."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._trial: asyncio.Task[None] | None = None
        self._trial_began_s = -math.inf

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handler = self._app
        if scope["type"] == "http" and scope["path"] == "/health":
            trial_age_s = time.monotonic() - self._trial_began_s
            if self._trial is not None and not self._trial.done():
                if trial_age_s > _read_max_stall_s(scope):
                    handler = JSONResponse({"error": f"the engine has not responded for {trial_age_s:.0f} s"}, 503)
            elif trial_age_s >= ENGINE_TRIAL_INTERVAL_S:
                self._trial_began_s = time.monotonic()
                self._trial = asyncio.create_task(self._try_engine(dict(scope)))
        await handler(scope, receive, send)

    async def _try_engine(self, scope: Scope) -> None:
        """Return when the engine has responded, whatever it says. A vLLM without the route answers 404 at once."""
        messages: asyncio.Queue[Message] = asyncio.Queue()
        messages.put_nowait({"type": "http.request"})
        scope.update(
            method="GET",
            path=ENGINE_TRIAL_PATH,
            raw_path=ENGINE_TRIAL_PATH.encode(),
            query_string=b"timeout_s=%d" % _TRIAL_TIMEOUT_S,
        )
        await self._app(scope, messages.get, _discard)


async def _discard(message: Message) -> None:
    pass


def _read_max_stall_s(scope: Scope) -> float:
    with suppress(KeyError, ValueError):
        return float(QueryParams(scope["query_string"])[MAX_STALL_PARAMETER])
    return DEFAULT_MAX_STALL_S

"""Puts the trainer's routes and the gate in front of a server's or a router's application.

The routes are an application of their own, with their own keys and limits. So no API key opens them, the trainer's key
opens nothing else, and a trainer still gets through to a server that is full of waiting requests.
"""

from collections.abc import Callable
from copy import replace
from pathlib import Path
from typing import Protocol

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark.models import identity
from dspark.startup.settings import HttpOptions
from dspark_spark.http.app import guarded_app
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.trainer import paths
from dspark_spark.http.trainer.gate import SCOPE_KEY, AnswerGate, GatedAnswer
from dspark_spark.requests.paths import normalize_path


class TrainerHandlers(Protocol):
    """What answers the trainer's routes."""

    async def reload_weights(self, request: Request) -> Response: ...

    async def pause(self, request: Request) -> Response: ...

    async def resume(self, request: Request) -> Response: ...

    async def is_paused(self, request: Request) -> Response: ...

    async def abort(self, request: Request) -> Response: ...

    async def reset_prefix_cache(self, request: Request) -> Response: ...


def build_trainer_app(handlers: TrainerHandlers, settings: EndpointSettings, key_file: Path | None) -> ASGIApp:
    """Return the application of the trainer's routes, which asks for the keys in any `key_file`. Raises UserError."""
    routes = [
        Route(paths.RPC_PATH, handlers.reload_weights, methods=["POST"]),
        Route(paths.PAUSE_PATH, handlers.pause, methods=["POST"]),
        Route(paths.RESUME_PATH, handlers.resume, methods=["POST"]),
        Route(paths.IS_PAUSED_PATH, handlers.is_paused, methods=["GET"]),
        Route(paths.ABORT_PATH, handlers.abort, methods=["POST"]),
        Route(paths.RESET_PATH, handlers.reset_prefix_cache, methods=["POST"]),
    ]
    http = HttpOptions(api_key_file=key_file, allowed_host=settings.http.allowed_host)
    # Without a key of its own, as on a router, a loopback port must not look unguarded although API keys guard it.
    is_loopback = settings.is_loopback and not settings.asks_for_key
    return guarded_app(routes, replace(settings, http=http, is_loopback=is_loopback))


class TrainerDispatch:
    """The outermost middleware. While `is_enabled`, it gives the trainer's paths to `trainer_app`.

    Every other request gets its `GatedAnswer`, and leaves the gate at its end at the latest.
    """

    def __init__(
        self, app: ASGIApp, trainer_app: ASGIApp, gate: AnswerGate, is_enabled: Callable[[], bool] = lambda: True
    ) -> None:
        self._app = app
        self._trainer_app = trainer_app
        self._gate = gate
        self._is_enabled = is_enabled

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or not self._is_enabled():
            await self._app(scope, receive, send)
            return
        if normalize_path(scope["path"]) in paths.TRAINER_PATHS:
            await self._trainer_app(scope, receive, send)
            return
        answer = scope[SCOPE_KEY] = GatedAnswer(self._gate, scope)

        async def send_answer(message: Message) -> None:
            if message["type"] == "http.response.start" and message["status"] == 200 and answer.final_identity:
                MutableHeaders(scope=message)[identity.HEADER] = answer.final_identity
            answer.waits_for_client = True
            await send(message)
            answer.waits_for_client = False

        try:
            await self._app(scope, receive, send_answer)
        finally:
            answer.leave()

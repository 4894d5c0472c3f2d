"""The gateway's HTTP application. It has the routes of a server of one model, behind the same guards."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Message, Receive, Scope, Send

from dspark.app.instances import served_models
from dspark.app.multi_model import forwarding, metrics
from dspark.app.multi_model.catalog import Catalog
from dspark.app.multi_model.discovery import OfferedModel
from dspark.app.multi_model.pool import ModelPool, PooledModel
from dspark.app.serving import default_pair
from dspark_spark import ui
from dspark_spark.http.app import guarded_app
from dspark_spark.http.body import Media, read_json
from dspark_spark.http.disconnect import until_disconnect
from dspark_spark.http.middleware import access_record
from dspark_spark.http.openapi import ApiDocs
from dspark_spark.http.service import ServiceRoutes
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.shutdown import interrupt_at_shutdown
from dspark_spark.monitoring.metrics import CONTENT_TYPE
from dspark_spark.requests.errors import ClientGoneError, bad_request, clip, json_response, unavailable

LIST_MAX_AGE_S = 5.0
"""The age up to which /v1/models reuses a scan of the disk, since clients poll it."""
PROBE_TIMEOUT_S = 1.0
"""The longest wait for a model server's /ready. It is shorter than the timeout of `dspark status`."""
SCRAPE_TIMEOUT_S = 5.0

_POST_PATHS = (
    "/v1/chat/completions",
    "/v1/completions",
    "/v1/responses",
    "/v1/messages",
    "/v1/messages/count_tokens",
    "/infill",
    "/tokenize",
    "/detokenize",
)
_LOADING_GET_PATHS = ("/props", "/tokenizer_info")
_TOKEN_LENGTHS_PATH = "/ui/token-lengths"


def build_app(catalog: Catalog, pool: ModelPool, settings: EndpointSettings, *, has_page: bool) -> Starlette:
    """Build the application."""
    gateway = _GatewayRoutes(catalog, pool, settings)
    documented = [
        *(Route(path, gateway.forward_post, methods=["POST"], name=path) for path in _POST_PATHS),
        *(Route(path, gateway.forward_get, name=path) for path in _LOADING_GET_PATHS),
        Route("/v1/models", gateway.models),
        Route("/v1/models/{model_id:path}", gateway.model),
        Route("/health", gateway.health),
        Route("/ready", gateway.ready),
        Route("/metrics", gateway.render_metrics),
        Route("/version", gateway.version),
    ]
    docs = ApiDocs(documented, settings)
    routes = [
        *documented,
        Route("/v1/embeddings", ServiceRoutes.embeddings, methods=["POST"]),
        Route("/openapi.json", docs.as_json),
        Route("/docs", docs.as_page),
        Route("/trace", gateway.forward_if_loaded),
    ]
    if has_page:
        routes += ui.file_routes()
        routes += [Route("/ui/state", gateway.forward_if_loaded), Route(_TOKEN_LENGTHS_PATH, gateway.forward_get)]
    return guarded_app(routes, replace(settings, limited_get_paths=(*_LOADING_GET_PATHS, _TOKEN_LENGTHS_PATH)))


class _Forwarded(Response):
    """A response that `answer` sends. That is cancelled when the client leaves."""

    def __init__(self, answer: Callable[[Send], Coroutine[Any, Any, None]]) -> None:
        super().__init__()
        self._answer = answer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_begun = False

        async def send_and_track(message: Message) -> None:
            nonlocal has_begun
            has_begun = True
            await send(message)

        try:
            await until_disconnect(receive, self._answer(send_and_track))
        except ClientGoneError:
            if not has_begun:  # its handler sets the status for the access log
                raise


@dataclass(frozen=True, slots=True)
class _GatewayRoutes:
    catalog: Catalog
    pool: ModelPool
    settings: EndpointSettings
    started: int = field(default_factory=lambda: int(time.time()))

    async def forward_post(self, request: Request) -> Response:
        """Ask the model that the body's `model` names, and load it first if necessary."""
        body, fields = await read_json(request, self.settings.max_body_bytes, Media.KEPT)
        return await self._load_and_forward(request, _require_name(request, fields.get("model")), body)

    async def forward_get(self, request: Request) -> Response:
        """Ask the model that `?model=` names, and load it first if necessary."""
        # Any web page can make a browser send a GET, whereas a POST of JSON needs this server's consent.
        if request.headers.get("sec-fetch-site") in ("cross-site", "same-site"):
            return await self.forward_if_loaded(request)
        return await self._load_and_forward(request, _require_name(request), memoryview(b""))

    async def forward_if_loaded(self, request: Request) -> Response:
        """Ask the model that `?model=` names. Monitors poll these routes, so that does not count as a use."""
        name = _require_name(request)
        server = self.catalog.find_server(name)
        if server is None:
            raise unavailable(
                f"the model {clip(name)!r} is not loaded", "model_not_loaded", self.settings.retry_after_s
            )
        return _Forwarded(lambda send: forwarding.forward(server.address, request.scope, send))

    async def models(self, request: Request) -> Response:
        """List all models, the most recently used first. Only a loaded one has its sizes and modalities."""

        def order(offered: OfferedModel) -> tuple[float, bool, str]:
            return -self._find_pooled(offered).last_used_s, offered.name != default_pair.TARGET, offered.name

        await self.catalog.refresh(LIST_MAX_AGE_S)
        cards = {model.name: self._describe(model) for model in sorted(self.catalog.models, key=order)}
        return json_response({"object": "list", "data": list(cards.values())})

    async def model(self, request: Request) -> Response:
        """Describe one model without loading it."""
        await self.catalog.refresh()
        return json_response(self._describe(self.catalog.find_model(request.path_params["model_id"])))

    async def health(self, request: Request) -> Response:
        """Answer 200 while the server runs."""
        return json_response({"status": "ok"})

    async def ready(self, request: Request) -> Response:
        """Describe the models that have been requested, or with `?model=` the engine of one."""
        if "model" in request.query_params:
            return await self.forward_if_loaded(request)
        answers = await self._fetch_from_loaded("/ready", PROBE_TIMEOUT_S)
        engines = {name: json.loads(answer).get("engine") for name, answer in answers.items()}
        hides_names = self.settings.asks_for_key  # this route needs no key
        models = [
            {"name": None if hides_names else name, "status": _describe_status(model), "engine": engines.get(name)}
            for name, model in self.pool.models.items()
        ]
        return json_response({"status": "ready", "engine": {"models": models}})

    async def render_metrics(self, request: Request) -> Response:
        """Report the metrics of all loaded models, or with `?model=` those of one."""
        if "model" in request.query_params:
            return await self.forward_if_loaded(request)
        texts = await self._fetch_from_loaded("/metrics", SCRAPE_TIMEOUT_S)
        text = await asyncio.to_thread(metrics.render, metrics.describe_pool(self.pool), texts)
        return Response(text, headers={"content-type": CONTENT_TYPE})

    async def version(self, request: Request) -> Response:
        """Report dspark's version, and with `?model=` also the facts of that model's engine."""
        if "model" in request.query_params:
            return await self.forward_if_loaded(request)
        return json_response({"version": self.settings.version})

    async def _load_and_forward(self, request: Request, name: str, body: memoryview) -> Response:
        if self.catalog.find_server(name) is None:  # a loaded model's requests must not wait for the disk
            await self.catalog.refresh()
        model = self.catalog.find_model(name)
        access_record(request.scope)["model"] = model.name
        interrupt_at_shutdown(request.scope, self.pool)

        async def answer(send: Send) -> None:
            async with self.pool.use(model) as server:
                await forwarding.forward(server.address, request.scope, send, body)

        return _Forwarded(answer)

    async def _fetch_from_loaded(self, path: str, timeout_s: float) -> dict[str, bytes]:
        """Return the answer of each loaded model that gives one in time."""
        servers = {name: model.ready_server for name, model in self.pool.models.items() if model.ready_server}
        fetches = [forwarding.fetch(server.address, path, timeout_s) for server in servers.values()]
        answers = await asyncio.gather(*fetches, return_exceptions=True)
        return {name: answer for name, answer in zip(servers, answers, strict=True) if isinstance(answer, bytes)}

    def _find_pooled(self, offered: OfferedModel) -> PooledModel:
        return self.pool.models.get(offered.name) or PooledModel(offered)

    def _describe(self, offered: OfferedModel) -> dict[str, object]:
        model = self._find_pooled(offered)
        return {
            **(model.ready_server.card if model.ready_server else {}),
            "id": offered.name,
            "object": "model",
            "created": self.started,
            "owned_by": "dspark",
            "root": offered.name,
            "status": {**_describe_status(model), "error": model.error},
            served_models.PATH_DIGEST_FIELD: served_models.digest_path(offered.path),
        }


def _describe_status(model: PooledModel) -> dict[str, object]:
    return {
        "value": model.state,
        "failed": model.error is not None,
        "running": len(model.running),
        "waiting": len(model.waiting),
        "loads": model.load_count,
    }


def _require_name(request: Request, name_in_body: object = None) -> str:
    name = name_in_body or request.query_params.get("model")
    if not name or not isinstance(name, str):
        place = "`model`" if request.method == "POST" else "?model=NAME"
        message = f"this server has several models; give one of the names in /v1/models as {place}"
        raise bad_request(message, "model", "model_required")
    return name

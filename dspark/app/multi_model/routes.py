"""The HTTP application of a multi-model server, which forwards each request to the child process of its model.

This server, the *gateway*, has the same routes, API keys and limits as a server of one model. The *catalog* looks up a
model's name, the *pool* loads and evicts models, and the *cards* are their entries in /v1/models. A request that counts
as a *use* keeps its model from being evicted as idle. The routes' docstrings are their summaries in /openapi.json.
"""

import asyncio
import json
from collections.abc import Callable, Coroutine
from copy import replace
from dataclasses import dataclass, field
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from dspark.app.forwarding import merged_metrics
from dspark.app.forwarding.model_choice import read_name_in_path, require_name
from dspark.app.instances import served_models
from dspark.app.multi_model import descriptors, forwarding, metrics
from dspark.app.multi_model.cards import FixedContexts, ModelCards, describe_status
from dspark.app.multi_model.catalog import ModelCatalog
from dspark.app.multi_model.model_server import DESCRIBING_PATHS
from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.pool import ModelPool
from dspark_spark import ui
from dspark_spark.http import admission
from dspark_spark.http.app import guarded_app
from dspark_spark.http.body import MediaHandling, read_json
from dspark_spark.http.cross_origin import may_come_from_other_site
from dspark_spark.http.middleware import access_record
from dspark_spark.http.openapi import ApiDocs
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.shutdown import interrupt_at_shutdown
from dspark_spark.monitoring.metrics import CONTENT_TYPE
from dspark_spark.requests.errors import JSON_TYPE, ApiError, clip, json_response, unavailable

PROBE_TIMEOUT_S = 1.0
"""The longest wait for a model server's /ready. It is shorter than the timeout of `dspark status`."""
SCRAPE_TIMEOUT_S = 5.0

_COMPUTING_PATHS = (
    *admission.GENERATING_PATHS,
    *admission.DECISION_PATHS,
    *admission.RERANK_PATHS,
    admission.EMBEDDINGS_PATH,
)
"""The routes whose requests may take long. Other requests must not queue behind them for a socket."""
_POST_PATHS = (*_COMPUTING_PATHS, "/v1/messages/count_tokens", "/tokenize", "/detokenize")
_AUTOLOAD_VALUES = {"true": True, "1": True, "false": False, "0": False}


def build_app(
    catalog: ModelCatalog, pool: ModelPool, settings: EndpointSettings, fixed_contexts: FixedContexts, *, has_page: bool
) -> Starlette:
    """Build the application, and raise this process's limit on open files for it."""
    cards = ModelCards(pool, fixed_contexts)
    pool.on_loaded = cards.remember  # a load continues when its clients have left
    gateway = _GatewayRoutes(catalog, pool, settings, cards, descriptors.ForwardingLimit(settings.http.max_requests))
    documented_routes = [
        *(Route(path, gateway.forward_post, methods=["POST"], name=path) for path in _POST_PATHS),
        *(Route(path, gateway.forward_get, name=path) for path in DESCRIBING_PATHS),
        Route(served_models.UNLOAD_PATH, gateway.unload, methods=["POST"]),
        Route("/v1/models", gateway.models),
        Route("/v1/models/{model_id:path}", gateway.model),
        Route("/health", gateway.health),
        Route("/ready", gateway.ready),
        Route("/metrics", gateway.render_metrics),
        Route("/version", gateway.version),
    ]
    docs = ApiDocs(documented_routes, settings)
    routes = [
        *documented_routes,
        Route("/openapi.json", docs.as_json),
        Route("/docs", docs.as_page),
        Route("/trace", gateway.forward_if_loaded),
    ]
    if has_page:
        routes += ui.page_routes(settings.max_body_bytes)
        routes.append(Route("/ui/state", gateway.forward_if_loaded))
    return guarded_app(routes, replace(settings, limited_get_paths=DESCRIBING_PATHS))


class _CallbackResponse(Response):
    """A response that is sent by calling `answer` with ASGI's `send`."""

    def __init__(self, answer: Callable[[Send], Coroutine[Any, Any, None]]) -> None:
        super().__init__()
        self._answer = answer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._answer(send)


@dataclass(frozen=True, slots=True)
class _GatewayRoutes:
    catalog: ModelCatalog
    pool: ModelPool
    settings: EndpointSettings
    cards: ModelCards
    forwarding_limit: descriptors.ForwardingLimit
    unloads: set[asyncio.Task[None]] = field(default_factory=set)
    """The unloads in progress, which continue when their clients have left."""

    async def forward_post(self, request: Request) -> Response:
        """Ask the model that the body's `model` names, and load it first if necessary."""
        body, fields = await read_json(request, self.settings.max_body_bytes, MediaHandling.KEPT)
        name = require_name(request, fields.get("model"))
        del fields  # a long prompt would be held twice during the lookup
        model = await self.catalog.look_up_for_request(name)
        _check_route(request, model)
        return self._load_and_forward(request, model, body)

    async def forward_get(self, request: Request) -> Response:
        """Describe the model that `?model=` names. That is no use of it, and loads it only if it has never run."""
        name = require_name(request)
        autoload = _read_autoload(request)
        model = await self.catalog.look_up_for_request(name)
        _check_route(request, model)
        may_load = autoload is not False and not may_come_from_other_site(request.headers)
        server = self.catalog.find_server(model)
        if server and (server.model == model or not may_load):
            return self._forward_without_use(request, server.address)
        cached_answer = self.cards.recall_answer(model, request.scope["path"])
        if cached_answer and not (autoload and may_load):
            return Response(cached_answer, media_type=JSON_TYPE)
        if not may_load:
            raise self._explain_not_loaded(name)
        return self._load_and_forward(request, model, None)

    async def forward_if_loaded(self, request: Request) -> Response:
        """Ask the model that `?model=` names. Monitors poll these routes, so that does not count as a use."""
        name = require_name(request)
        try:
            server = self.catalog.find_server(await self.catalog.look_up_for_request(name))
        except ApiError:  # a probe gets one status for every reason
            server = None
        if server is None:
            raise self._explain_not_loaded(name)
        return self._forward_without_use(request, server.address)

    async def unload(self, request: Request) -> Response:
        """Unload the model that the body's `model` names, once its running requests have finished."""
        _, fields = await read_json(request, self.settings.max_body_bytes, MediaHandling.NONE)
        name = require_name(request, fields.get("model"))
        # A loaded model's name may have become ambiguous on the disk.
        model = self.catalog.find_loaded(name) or await self.catalog.look_up_for_request(name)
        access_record(request.scope)["model"] = model.name
        task = asyncio.create_task(self.pool.unload(model.name))
        self.unloads.add(task)
        task.add_done_callback(self.unloads.discard)
        await asyncio.wait([task], timeout=served_models.UNLOAD_WAIT_S)
        if not task.done():
            message = f"the model {model.name!r} is still answering, and will be unloaded when it has finished"
            raise unavailable(message, "model_busy", self.settings.retry_after_s)
        task.result()
        return json_response({"success": True})

    async def models(self, request: Request) -> Response:
        """List all models and their aliases, the most recently used first."""
        cards = self.cards.list_cards(await self.catalog.list_models())
        return json_response({"object": "list", "data": cards, "has_more": False})

    async def model(self, request: Request) -> Response:
        """Describe one model without loading it."""
        return json_response(self.cards.describe(await self.catalog.look_up(read_name_in_path(request))))

    async def health(self, request: Request) -> Response:
        """Answer 200 while the server runs."""
        return json_response({"status": "ok"})

    async def ready(self, request: Request) -> Response:
        """Describe the models that have been requested, or with `?model=` the engine of one."""
        if "model" in request.query_params:
            return await self.forward_if_loaded(request)
        answers = await self._fetch_from_loaded("/ready", PROBE_TIMEOUT_S)
        engines = {name: json.loads(answer).get("engine") for name, answer in answers.items()}
        models = [
            {"name": name, "status": describe_status(model), "engine": engines.get(name)}
            for name, model in self.pool.models.items()
        ]
        return json_response({"status": "ready", "engine": {"models": models}})

    async def render_metrics(self, request: Request) -> Response:
        """Report the metrics of all loaded models, or with `?model=` those of one."""
        if "model" in request.query_params:
            return await self.forward_if_loaded(request)
        texts = await self._fetch_from_loaded("/metrics", SCRAPE_TIMEOUT_S)
        pages = [({metrics.LABEL: name}, text) for name, text in texts.items()]
        text = await asyncio.to_thread(merged_metrics.render, metrics.describe_pool(self.pool), pages)
        return Response(text, headers={"content-type": CONTENT_TYPE})

    async def version(self, request: Request) -> Response:
        """Report dspark's version, and with `?model=` also the facts of that model's engine."""
        if "model" in request.query_params:
            return await self.forward_if_loaded(request)
        return json_response({"version": self.settings.version})

    def _load_and_forward(self, request: Request, model: OfferedModel, body: memoryview | None) -> Response:
        access_record(request.scope)["model"] = model.name
        interrupt_at_shutdown(request.scope, self.pool)
        may_take_long = request.scope["path"] in _COMPUTING_PATHS
        queue_name = model.name if may_take_long else f"{model.name}, without generation"

        async def answer(send: Send) -> None:
            # Nothing may be awaited between this check and `use`, or an unload could begin in between.
            if _read_autoload(request) is False and not self.pool.admits_at_once(model):
                raise self._explain_not_loaded(model.name)
            async with self.pool.use(model) as server, self.forwarding_limit.reserve(queue_name):
                await forwarding.forward(server.address, request.scope, send, body)

        return _CallbackResponse(answer)

    def _forward_without_use(self, request: Request, address: forwarding.ModelServerAddress) -> Response:
        return _CallbackResponse(lambda send: forwarding.forward(address, request.scope, send))

    def _explain_not_loaded(self, name: str) -> ApiError:
        message = f"the model {clip(name)!r} is not loaded; a POST without autoload=false loads it"
        return unavailable(message, "model_not_loaded", self.settings.retry_after_s)

    async def _fetch_from_loaded(self, path: str, timeout_s: float) -> dict[str, bytes]:
        """Return the answer of each loaded model that gives one in time."""
        servers = {name: model.ready_server for name, model in self.pool.models.items() if model.ready_server}
        fetches = [forwarding.fetch(server.address, path, timeout_s) for server in servers.values()]
        answers = await asyncio.gather(*fetches, return_exceptions=True)
        return {name: answer for name, answer in zip(servers, answers, strict=True) if isinstance(answer, bytes)}


def _check_route(request: Request, model: OfferedModel) -> None:
    """Refuse a route of another kind of model, before anything is loaded or evicted for it."""
    if model.summary.is_damaged_gguf:  # its kind is unknown, and its server says what is wrong
        return
    path = request.scope["path"]
    if path in admission.REFUSED_PATHS[model.kind]:
        raise admission.explain_wrong_route(path, model.name, model.kind)


def _read_autoload(request: Request) -> bool | None:
    """Return llama-server's query parameter `autoload`, or None if the request does not set it."""
    return _AUTOLOAD_VALUES.get(request.query_params.get("autoload", "").lower())

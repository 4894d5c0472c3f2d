"""The router's HTTP applications: the endpoint for clients, and the port for metrics.

The endpoint checks API keys, hosts and request limits as a single server does. It forwards a request to the replicas of
the model that it names, that model's *fleet*. A request that runs the model first waits for a replica with free slots.
Its *ticket* is its entry in the scheduler's queue, and its *journal* lets another replica continue its stream.
"""

import asyncio
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from dspark.app.forwarding import merged_metrics
from dspark.app.forwarding.exchange import drop_hop_headers
from dspark.app.forwarding.model_choice import read_name_in_path, require_name
from dspark.app.router import overview
from dspark.app.router.control import TARGETS_FILE
from dspark.app.router.fleet import ReplicaFleet
from dspark.app.router.loss_guard import LossGuard
from dspark.app.router.metrics import label_model
from dspark.app.router.models import RouterModels
from dspark.app.router.replica_search import OutgoingRequest
from dspark.app.router.routed_request import RoutedRequest
from dspark.app.router.scheduler import RoutingTicket
from dspark.app.router.stream_journal import StreamJournal
from dspark.app.router.tickets import read_ticket
from dspark.app.router.trainer import add_trainer_routes, enter_fleet_gate
from dspark_spark.http.admission import DECISION_PATHS, GENERATING_PATHS, LANGUAGE_MODEL_PATHS, RERANK_PATHS
from dspark_spark.http.app import guarded_app
from dspark_spark.http.body import MediaHandling, read_body, read_json
from dspark_spark.http.key_guard import guard_metrics_port
from dspark_spark.http.middleware import REQUEST_ID_HEADER, access_record
from dspark_spark.http.missing_routes import OLLAMA_PREFIX, answer_missing_route
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.monitoring.metrics import CONTENT_TYPE
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import JSON_TYPE, ApiError, json_response

SCRAPE_TIMEOUT_S = 5.0
_SCHEDULED_PATHS = (*GENERATING_PATHS, *DECISION_PATHS, *RERANK_PATHS)
_METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]
_REPLACED_HEADERS = {b"content-length", b"x-forwarded-for", REQUEST_ID_HEADER.encode()}


def build_app(models: RouterModels, settings: EndpointSettings) -> ASGIApp:
    """Return the endpoint. Raises UserError for a key file that cannot be used."""
    router = _RouterRoutes(models, settings)
    routes = [
        *(Route(path, router.generate, methods=["POST"]) for path in _SCHEDULED_PATHS),
        Route("/metrics", router.render_metrics),
        Route("/health", router.report_health),
        Route("/ready", router.describe_readiness),
        Route("/v1/models", router.list_models),
        Route("/v1/models/{model_id:path}", router.describe_model),
        # The router refuses Ollama's routes itself, since the error names the URL that the client has used.
        Route(OLLAMA_PREFIX + "{path:path}", answer_missing_route, methods=_METHODS),
        Route("/{path:path}", router.forward, methods=_METHODS),
    ]
    guarded_endpoint = add_trainer_routes(guarded_app(routes, settings), models, settings)

    async def count_answers(scope: Scope, receive: Receive, send: Send) -> None:
        await guarded_endpoint(scope, receive, send)
        models.resources.metrics.count_response(access_record(scope)["status"])

    return count_answers


def build_metrics_app(models: RouterModels, folder: Path, settings: EndpointSettings) -> ASGIApp:
    """Return the application of the `metrics_port`, which takes the endpoint's API keys."""

    async def render(request: Request) -> Response:
        return Response(models.resources.metrics.render(), headers={"content-type": CONTENT_TYPE})

    async def list_targets(request: Request) -> Response:
        try:
            return Response((folder / TARGETS_FILE).read_bytes(), media_type=JSON_TYPE)
        except OSError:  # Prometheus keeps its last list after an error
            return Response("no launcher has listed the cluster's roles for this router\n", 503)

    app = Starlette(routes=[Route("/metrics", render), Route("/metrics/targets", list_targets)])
    return guard_metrics_port(app, settings)


class _RouterRoutes:
    def __init__(self, models: RouterModels, settings: EndpointSettings) -> None:
        self._models = models
        self._max_body_bytes = settings.max_body_bytes

    async def generate(self, request: Request) -> Response:
        """Forward a request that needs slots."""
        body, fields = await read_json(request, self._max_body_bytes, MediaHandling.KEPT)
        fleet = self._find_fleet(request, fields.get("model"))
        await enter_fleet_gate(request.scope, fleet)
        ticket = read_ticket(request.headers, fields, len(body), fleet.name)
        headers = _headers_for_decoded_body(request)
        return self._route(fleet, request, headers, body, ticket, is_stream=fields.get("stream") is True)

    async def forward(self, request: Request) -> Response:
        """Forward a request of any other route, which the router need not know."""
        # Read only the body of a POST. Other methods bypass the request limits, so their bodies could fill the memory.
        if request.method != "POST":
            return self._forward_without_body(request, self._find_fleet_for_route(request))
        fleet, headers, body = await self._read_post(request)
        return self._route(fleet, request, headers, body, RoutingTicket(), is_stream=False)

    async def list_models(self, request: Request) -> Response:
        if fleet := self._models.only_fleet:
            return self._forward_without_body(request, fleet)
        return await overview.list_models(self._models.fleets, _headers_for_own_reading(request))

    async def describe_model(self, request: Request) -> Response:
        return self._forward_without_body(request, self._find_fleet(request, read_name_in_path(request)))

    async def report_health(self, request: Request) -> Response:
        """Answer for several models without asking a replica, since one that has just frozen would speak for all."""
        concerns_all_models = not self._models.only_fleet and "model" not in request.query_params
        if concerns_all_models and any(fleet.is_up for fleet in self._models.fleets):
            return json_response({"status": "ok"})
        return await self.forward(request)

    async def describe_readiness(self, request: Request) -> Response:
        if self._models.only_fleet or "model" in request.query_params:
            return await self.forward(request)
        return await overview.describe_readiness(self._models.fleets, _headers_for_own_reading(request))

    async def render_metrics(self, request: Request) -> Response:
        """Report the series of the router and all replicas, or with `?replica=N` only that replica's."""
        requested_backend_id = request.query_params.get("replica")
        labelled_links = [
            ({"replica": str(backend_id), **label_model(fleet.name)}, link)
            for fleet in self._models.fleets
            for backend_id, link in fleet.list_links().items()
            if requested_backend_id in (None, str(backend_id))
        ]
        headers = _headers_for_own_reading(request)
        fetches = [link.fetch(b"/metrics", headers, SCRAPE_TIMEOUT_S) for _, link in labelled_links]
        answers = zip(labelled_links, await asyncio.gather(*fetches, return_exceptions=True), strict=True)
        pages = [
            (labels, answer[1]) for (labels, _), answer in answers if isinstance(answer, tuple) and answer[0] == 200
        ]
        if requested_backend_id is None:
            text = await asyncio.to_thread(merged_metrics.render, self._models.resources.metrics.collect(), pages)
        elif pages:
            _, text = pages[0]
        else:
            raise ApiError(404, "replica: give the number of a ready replica, from 0", code="unknown_replica")
        return Response(text, headers={"content-type": CONTENT_TYPE})

    async def _read_post(self, request: Request) -> tuple[ReplicaFleet, list[tuple[bytes, bytes]], memoryview]:
        """Return the fleet, the headers and the body for a POST, which is parsed only if that must name its model."""
        is_json = request.headers.get("content-type", "").lower().startswith("application/json")
        # Without a name in the query, another content type gets 415. The name may well be in its body.
        if not self._models.only_fleet and (is_json or "model" not in request.query_params):
            body, fields = await read_json(request, self._max_body_bytes, MediaHandling.KEPT)
            return self._find_fleet(request, fields.get("model")), _headers_for_decoded_body(request), body
        body = await read_body(request, self._max_body_bytes * MediaHandling.KEPT.value)
        return self._find_fleet(request), _forwarded_headers(request), body

    def _find_fleet(self, request: Request, given_name: object = None) -> ReplicaFleet:
        """Return the fleet of the model with this name, or else with that in the query. Raises ApiError 400 or 404."""
        if fleet := self._models.only_fleet:
            return fleet
        fleet = self._models.find(require_name(request, given_name))
        access_record(request.scope)["model"] = fleet.name
        return fleet

    def _find_fleet_for_route(self, request: Request) -> ReplicaFleet:
        """Return the fleet for a request without a body. Routes such as /version and /docs need no model's name."""
        if "model" in request.query_params or request.scope["path"] in LANGUAGE_MODEL_PATHS:
            return self._find_fleet(request)
        return self._models.choose_any()

    def _forward_without_body(self, request: Request, fleet: ReplicaFleet) -> Response:
        return self._route(fleet, request, _forwarded_headers(request), b"", RoutingTicket(), is_stream=False)

    def _route(
        self,
        fleet: ReplicaFleet,
        request: Request,
        headers: list[tuple[bytes, bytes]],
        body: bytes | memoryview,
        ticket: RoutingTicket,
        *,
        is_stream: bool,
    ) -> Response:
        scope = request.scope
        ticket.arrived_s = fleet.scheduler.clock()
        outgoing_request = OutgoingRequest(
            request_id=str(access_record(scope)["request_id"]),
            method="GET" if request.method == "HEAD" else request.method,  # uvicorn drops the answer's body
            target=scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b""),
            headers=headers,
            body=body,
            ticket=ticket,
            journal=StreamJournal(fleet.journal_budget),
            guard=LossGuard(),
        )
        return RoutedRequest(fleet, outgoing_request, is_stream=is_stream)


def _forwarded_headers(request: Request) -> list[tuple[bytes, bytes]]:
    """Return the headers for a replica. They keep the API key, which it checks again and takes as the cache scope."""
    record = access_record(request.scope)
    client_headers = [
        (name, value)
        for name, value in drop_hop_headers(request.scope["headers"])
        if name not in _REPLACED_HEADERS and not name.startswith(router_protocol.HEADER_PREFIX)
    ]
    return [
        *client_headers,
        (REQUEST_ID_HEADER.encode(), str(record["request_id"]).encode()),
        (b"x-forwarded-for", str(record["client"]).encode("latin-1", "replace")),
        (b"via", b"1.1 dspark"),  # the router has guarded against DNS rebinding already
    ]


def _headers_for_decoded_body(request: Request) -> list[tuple[bytes, bytes]]:
    return [(name, value) for name, value in _forwarded_headers(request) if name != b"content-encoding"]


def _headers_for_own_reading(request: Request) -> list[tuple[bytes, bytes]]:
    """Return the headers for an answer that the router parses, and so must have the plain format."""
    return [(name, value) for name, value in _forwarded_headers(request) if not name.startswith(b"accept")]

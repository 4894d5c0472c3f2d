"""The router's HTTP applications: the endpoint for clients, and the port for metrics.

The endpoint checks API keys, hosts and request limits as a single server does. It forwards everything but /metrics to a
replica. A request that runs the model first waits for a replica with free request *slots*. Its *ticket* is its entry
in the scheduler's queue, and its *journal* lets another replica continue its stream.
"""

import asyncio
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from dspark.app.forwarding import merged_metrics
from dspark.app.forwarding.exchange import HOP_HEADERS
from dspark.app.router.control import TARGETS_FILE
from dspark.app.router.fleet import ReplicaFleet
from dspark.app.router.loss_guard import LossGuard
from dspark.app.router.replica_search import OutgoingRequest
from dspark.app.router.routed_request import RoutedRequest
from dspark.app.router.scheduler import RoutingTicket
from dspark.app.router.stream_journal import StreamJournal
from dspark.app.router.tickets import read_ticket
from dspark_spark.http.admission import DECISION_PATHS, GENERATING_PATHS, RERANK_PATHS
from dspark_spark.http.app import guarded_app
from dspark_spark.http.body import MediaHandling, read_body, read_json
from dspark_spark.http.key_guard import guard_metrics_port
from dspark_spark.http.middleware import REQUEST_ID_HEADER, access_record
from dspark_spark.http.missing_routes import OLLAMA_PREFIX, answer_missing_route
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.monitoring.metrics import CONTENT_TYPE
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import JSON_TYPE, ApiError

SCRAPE_TIMEOUT_S = 5.0
_SCHEDULED_PATHS = (*GENERATING_PATHS, *DECISION_PATHS, *RERANK_PATHS)
_METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]
_REPLACED_HEADERS = HOP_HEADERS | {b"content-length", b"x-forwarded-for", REQUEST_ID_HEADER.encode()}


def build_app(fleet: ReplicaFleet, settings: EndpointSettings) -> ASGIApp:
    """Return the endpoint. Raises UserError for a key file that cannot be used."""
    router = _RouterRoutes(fleet, settings)
    routes = [
        *(Route(path, router.generate, methods=["POST"]) for path in _SCHEDULED_PATHS),
        Route("/metrics", router.render_metrics),
        # The router refuses Ollama's routes itself, since the error names the URL that the client has used.
        Route(OLLAMA_PREFIX + "{path:path}", answer_missing_route, methods=_METHODS),
        Route("/{path:path}", router.forward, methods=_METHODS),
    ]
    guarded_endpoint = guarded_app(routes, settings)

    async def count_answers(scope: Scope, receive: Receive, send: Send) -> None:
        await guarded_endpoint(scope, receive, send)
        fleet.metrics.count_response(access_record(scope)["status"])

    return count_answers


def build_metrics_app(fleet: ReplicaFleet, folder: Path, settings: EndpointSettings) -> ASGIApp:
    """Return the application of the `metrics_port`, which takes the endpoint's API keys."""

    async def render(request: Request) -> Response:
        return Response(fleet.metrics.render(), headers={"content-type": CONTENT_TYPE})

    async def list_targets(request: Request) -> Response:
        try:
            return Response((folder / TARGETS_FILE).read_bytes(), media_type=JSON_TYPE)
        except OSError:  # Prometheus keeps its last list after an error
            return Response("no launcher has listed the cluster's roles for this router\n", 503)

    app = Starlette(routes=[Route("/metrics", render), Route("/metrics/targets", list_targets)])
    return guard_metrics_port(app, settings)


class _RouterRoutes:
    def __init__(self, fleet: ReplicaFleet, settings: EndpointSettings) -> None:
        self._fleet = fleet
        self._max_body_bytes = settings.max_body_bytes

    async def generate(self, request: Request) -> Response:
        """Forward a request that needs slots."""
        body, fields = await read_json(request, self._max_body_bytes, MediaHandling.KEPT)
        ticket = read_ticket(request.headers, fields, len(body))
        headers = [(name, value) for name, value in _forwarded_headers(request) if name != b"content-encoding"]
        return self._route(request, headers, body, ticket, is_stream=fields.get("stream") is True)

    async def forward(self, request: Request) -> Response:
        """Forward a request of any other route, which the router need not know."""
        # Read only the body of a POST. Other methods bypass the request limits, so their bodies could fill the memory.
        is_post = request.method == "POST"
        body = await read_body(request, self._max_body_bytes * MediaHandling.KEPT.value) if is_post else b""
        return self._route(request, _forwarded_headers(request), body, RoutingTicket(), is_stream=False)

    async def render_metrics(self, request: Request) -> Response:
        """Report the series of the router and all replicas, or with `?replica=N` only that replica's."""
        links = {str(backend_id): link for backend_id, link in self._fleet.list_links().items()}
        requested_backend_id = request.query_params.get("replica")
        if requested_backend_id is not None:
            links = {requested_backend_id: links[requested_backend_id]} if requested_backend_id in links else {}
        headers = [(name, value) for name, value in _forwarded_headers(request) if not name.startswith(b"accept")]
        fetches = [link.fetch(b"/metrics", headers, SCRAPE_TIMEOUT_S) for link in links.values()]
        answers = zip(links, await asyncio.gather(*fetches, return_exceptions=True), strict=True)
        metrics_by_backend = {
            backend_id: answer[1] for backend_id, answer in answers if isinstance(answer, tuple) and answer[0] == 200
        }
        if requested_backend_id is None:
            router_metrics = self._fleet.metrics.collect()
            text = await asyncio.to_thread(merged_metrics.render, router_metrics, "replica", metrics_by_backend)
        elif (text := metrics_by_backend.get(requested_backend_id, b"")) == b"":
            raise ApiError(404, "replica: give the number of a ready replica, from 0", code="unknown_replica")
        return Response(text, headers={"content-type": CONTENT_TYPE})

    def _route(
        self,
        request: Request,
        headers: list[tuple[bytes, bytes]],
        body: bytes | memoryview,
        ticket: RoutingTicket,
        *,
        is_stream: bool,
    ) -> Response:
        scope = request.scope
        ticket.arrived_s = self._fleet.scheduler.clock()
        outgoing_request = OutgoingRequest(
            request_id=str(access_record(scope)["request_id"]),
            method="GET" if request.method == "HEAD" else request.method,  # uvicorn drops the answer's body
            target=scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b""),
            headers=headers,
            body=body,
            ticket=ticket,
            journal=StreamJournal(self._fleet.journal_budget),
            guard=LossGuard(),
        )
        return RoutedRequest(self._fleet, outgoing_request, is_stream=is_stream)


def _forwarded_headers(request: Request) -> list[tuple[bytes, bytes]]:
    """Return the headers for a replica. They keep the API key, which it checks again and takes as the cache scope."""
    record = access_record(request.scope)
    client_headers = [
        (name, value)
        for name, value in request.scope["headers"]
        if name not in _REPLACED_HEADERS and not name.startswith(router_protocol.HEADER_PREFIX)
    ]
    return [
        *client_headers,
        (REQUEST_ID_HEADER.encode(), str(record["request_id"]).encode()),
        (b"x-forwarded-for", str(record["client"]).encode("latin-1", "replace")),
        (b"via", b"1.1 dspark"),  # the router has guarded against DNS rebinding already
    ]

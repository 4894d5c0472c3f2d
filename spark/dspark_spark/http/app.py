"""Builds the HTTP server's Starlette application: its routes, its middleware and its error handlers.

Every error has the shape of its route's API, and only allowed origins get CORS headers.
"""

from typing import cast

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect
from starlette.routing import Route

from dspark.images.interface import ImageEncoder, NoImageEncoder
from dspark.process.access.origins import origin_pattern
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.media import ONLY_TEXT_MODEL
from dspark_spark.engine.api import AsyncEngine
from dspark_spark.http.admission import REFUSED_PATHS
from dspark_spark.http.body_budget import BodyBudget, LingeringClose
from dspark_spark.http.completions import CompletionRoutes
from dspark_spark.http.cross_origin import CorsPreflights, OriginHeaders
from dspark_spark.http.decisions.routes import DecisionRoutes
from dspark_spark.http.disconnect import CancelOnDisconnect
from dspark_spark.http.hosts import HostGuard, RebindingGuard
from dspark_spark.http.image_intake import ImageIntake
from dspark_spark.http.infill.fim_tokens import find_fim_tokens
from dspark_spark.http.journal import JournalIntake
from dspark_spark.http.key_guard import HEALTH_PATHS, ApiKeyGuard, ApiKeys, list_open_paths
from dspark_spark.http.labels import LabelReader
from dspark_spark.http.limits import RequestLimits
from dspark_spark.http.middleware import RequestEnvelope
from dspark_spark.http.missing_routes import answer_missing_route
from dspark_spark.http.openapi import ApiDocs
from dspark_spark.http.rerank.decoder import DecoderReranker
from dspark_spark.http.rerank.routes import build_rerank_routes
from dspark_spark.http.service import ServiceRoutes, StatusRoutes
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests.errors import (
    ApiError,
    answer_api_error,
    answer_client_gone,
    answer_http_exception,
    answer_too_deep,
)
from dspark_spark.requests.tokenizer import ServingTokenizer


def build_app(
    engine: AsyncEngine,
    tokenizer: ServingTokenizer,
    metrics: ServerMetrics,
    settings: EndpointSettings,
    image_encoder: ImageEncoder | None = None,
) -> Starlette:
    """Build a language model's application. Raises UserError for settings that cannot be used.

    Its `state` has `warnings` for the operator, and `takes_images` for the web chat page.
    """
    defaults = settings.http.default_chat_template_kwargs, settings.http.reasoning_budget
    chat_format = detect_chat_format(tokenizer, settings.http.reasoning_parser, *defaults)
    adapter = chat_format.adapter
    reasoning_parser = chat_format.reasoning_parser
    depth = cast(int, engine.describe().get("num_speculative_tokens", 0))
    fim_tokens = find_fim_tokens(tokenizer)
    images = ImageIntake(image_encoder or NoImageEncoder(ONLY_TEXT_MODEL))
    completions = CompletionRoutes(
        engine, tokenizer, metrics, settings, adapter, depth, reasoning_parser, fim_tokens, images
    )
    service = ServiceRoutes(engine, tokenizer, metrics, settings, adapter, images)
    labels = LabelReader(engine, tokenizer, metrics, settings, adapter, reasoning_parser)
    decisions = DecisionRoutes(labels, images)
    routes = [
        Route("/v1/chat/completions", completions.chat, methods=["POST"]),
        Route("/v1/completions", completions.text, methods=["POST"]),
        Route("/v1/responses", completions.respond, methods=["POST"]),
        Route("/v1/messages", completions.message, methods=["POST"]),
        Route("/v1/messages/count_tokens", completions.count_tokens, methods=["POST"]),
        Route("/infill", completions.infill, methods=["POST"], include_in_schema=fim_tokens is not None),
        Route("/v1/decisions", decisions.decide, methods=["POST"]),
        Route("/v1/systemone", decisions.system_one, methods=["POST"]),
        *build_rerank_routes(DecoderReranker(labels).answer, settings.max_body_bytes),
        Route("/tokenize", service.tokenize, methods=["POST"]),
        Route("/detokenize", service.detokenize, methods=["POST"]),
        Route("/tokenizer_info", service.tokenizer_info, methods=["GET"]),
        Route("/props", service.props, methods=["GET"]),
    ]
    app = model_app(routes, service)
    app.state.warnings = chat_format.warnings
    app.state.takes_images = images.takes_images
    return app


def model_app(routes: list[Route], service: StatusRoutes) -> Starlette:
    """Return one model's application: `routes`, the status routes, and refusals of other model kinds' routes."""
    routes = [
        *routes,
        Route("/v1/models", service.models, methods=["GET"]),
        Route("/v1/models/{model_id:path}", service.model, methods=["GET"]),
        Route("/health", service.health, methods=["GET"]),
        Route("/ready", service.ready, methods=["GET"]),
        Route("/metrics", service.render_metrics, methods=["GET"]),
        Route("/version", service.version, methods=["GET"]),
    ]
    docs = ApiDocs([route for route in routes if route.include_in_schema], service.settings)
    for path in REFUSED_PATHS[service.kind]:
        routes.append(Route(path, service.refuse, methods=["GET", "POST"], include_in_schema=False))
    routes += [Route("/openapi.json", docs.as_json), Route("/docs", docs.as_page)]
    return guarded_app(routes, service.settings)


def guarded_app(routes: list[Route], settings: EndpointSettings) -> Starlette:
    """Return an application that serves `routes` behind the checks of hosts, origins, API keys and limits."""
    return Starlette(
        routes=routes,
        middleware=_middleware(settings),
        exception_handlers={
            ApiError: answer_api_error,
            ClientDisconnect: answer_client_gone,
            RecursionError: answer_too_deep,
            HTTPException: answer_http_exception,
            404: answer_missing_route,
        },
    )


def _middleware(settings: EndpointSettings) -> list[Middleware]:
    stack = [Middleware(RequestEnvelope, identify_model=settings.identify_model)]
    origins = origin_pattern(settings.http.allowed_origins or ())
    if settings.http.allowed_host:
        stack.append(Middleware(HostGuard, patterns=settings.http.allowed_host))
    elif settings.is_loopback and not settings.asks_for_key:
        stack.append(Middleware(RebindingGuard, origins=origins))
    if origins:
        stack = [Middleware(OriginHeaders, origins=origins), *stack, Middleware(CorsPreflights, origins=origins)]
    if settings.asks_for_key:
        key_guard = Middleware(
            ApiKeyGuard,
            keys=ApiKeys(settings.http),
            open_paths=list_open_paths(settings.http),
            health_paths=HEALTH_PATHS,
            router_secret=settings.router_secret,
        )
        stack.append(key_guard)
    if settings.router_secret:
        stack.append(Middleware(JournalIntake, secret=settings.router_secret, identify_model=settings.identify_model))
    return [
        *stack,
        Middleware(LingeringClose),
        Middleware(RequestLimits, settings=settings),
        Middleware(BodyBudget, settings=settings),
        Middleware(CancelOnDisconnect),
    ]

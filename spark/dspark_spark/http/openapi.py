"""Serves GET /openapi.json and GET /docs, generated from the request models and the response structs."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec
from pydantic import BaseModel
from pydantic.json_schema import models_json_schema
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.routing import Route

from dspark_spark.http import chunks, refusals, service
from dspark_spark.http.admission import RANKING_PATHS, SCORE_PATHS
from dspark_spark.http.anthropic.reply import MessageObject, TokenCount
from dspark_spark.http.anthropic.request import CountRequest, MessageRequest
from dspark_spark.http.decisions.reply import Decision, SystemOneDecision
from dspark_spark.http.decisions.request import DecisionRequest, SystemOneRequest
from dspark_spark.http.docs_page import docs_page
from dspark_spark.http.infill.reply import Infill
from dspark_spark.http.infill.request import InfillRequest
from dspark_spark.http.key_guard import HEALTH_PATHS, list_open_paths
from dspark_spark.http.rerank.reply import RankedText, Ranking, ScoreList
from dspark_spark.http.rerank.request import RerankRequest, ScoreRequest
from dspark_spark.http.responses.objects import ResponseObject
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests import schema
from dspark_spark.requests.errors import ANTHROPIC_PATH, ErrorBody, MessagesErrorBody, json_response
from dspark_spark.requests.field_types import ClosedModel

_JSON = "application/json"
_SCHEMA_REF_PREFIX = "#/components/schemas/"
_QUESTION = "What is the capital of France?"
_IS_QUESTION = "Is it a question?"
_EXAMPLE_MESSAGES: dict[str, object] = {"messages": [{"role": "user", "content": _QUESTION}]}


class ChatCompletion(chunks.Answer[chunks.ChatChoice]):
    """A whole answer of the chat route."""


class TextCompletion(chunks.Answer[chunks.TextChoice]):
    """An answer of /v1/completions, or a chunk of one."""


class UnloadRequest(BaseModel):
    """The model that a server of several models is to unload."""

    model: str


class _RouteSchema(msgspec.Struct, frozen=True):
    """A route's answer type, its request model, an example request, and the fields that it refuses."""

    answer: object
    request: type[BaseModel] | None = None
    example: Mapping[str, object] = {}
    refused: Mapping[str, refusals.Neutral] = {}


_ROUTE_SCHEMAS = {
    "/v1/chat/completions": _RouteSchema(
        ChatCompletion,
        schema.ChatRequest,
        _EXAMPLE_MESSAGES | {"max_tokens": 32},
        refusals.CHAT,
    ),
    "/v1/completions": _RouteSchema(TextCompletion, schema.CompletionRequest, {"prompt": "1 2 3"}, refusals.COMPLETION),
    "/v1/responses": _RouteSchema(
        ResponseObject, ResponseRequest, {"input": _QUESTION, "max_output_tokens": 32}, refusals.RESPONSE
    ),
    "/v1/messages": _RouteSchema(
        MessageObject, MessageRequest, _EXAMPLE_MESSAGES | {"max_tokens": 32}, refusals.MESSAGES
    ),
    "/v1/messages/count_tokens": _RouteSchema(TokenCount, CountRequest, _EXAMPLE_MESSAGES, refusals.COUNT_TOKENS),
    "/infill": _RouteSchema(
        Infill, InfillRequest, {"input_prefix": "1 2", "input_suffix": " 5", "n_predict": 8}, refusals.INFILL
    ),
    "/v1/embeddings": _RouteSchema(
        chunks.EmbeddingList, schema.EmbeddingRequest, {"input": _QUESTION}, refusals.HARMLESS_IN_EMBEDDINGS
    ),
    "/v1/decisions": _RouteSchema(
        Decision,
        DecisionRequest,
        {"input": _QUESTION, "questions": [{"type": "predicate", "instructions": _IS_QUESTION}]},
        refusals.DECISIONS,
    ),
    "/v1/systemone": _RouteSchema(
        SystemOneDecision,
        SystemOneRequest,
        {"state": _QUESTION, "questions": {"asks": {"type": "noul", "instructions": _IS_QUESTION}}},
        refusals.SYSTEM_ONE,
    ),
    **dict.fromkeys(
        RANKING_PATHS,
        _RouteSchema(
            Ranking | list[RankedText],
            RerankRequest,
            {"query": _QUESTION, "documents": ["Rome", "Paris"]},
            refusals.HARMLESS_IN_RERANK,
        ),
    ),
    **dict.fromkeys(
        SCORE_PATHS, _RouteSchema(ScoreList, ScoreRequest, {"queries": _QUESTION, "documents": ["Rome", "Paris"]})
    ),
    "/tokenizer_info": _RouteSchema(service.TokenizerInfo),
    "/props": _RouteSchema(service.Properties),
    "/v1/models": _RouteSchema(service.ModelList),
    "/v1/models/{model_id}": _RouteSchema(service.ModelCard),
    "/tokenize": _RouteSchema(service.Tokenized, schema.TokenizeRequest, {"prompt": _QUESTION}, refusals.TOKENIZE),
    "/detokenize": _RouteSchema(service.Detokenized, schema.DetokenizeRequest, {"tokens": [40, 41]}),
    "/metrics": _RouteSchema(str),
    "/models/unload": _RouteSchema(dict, UnloadRequest, {"model": "NAME"}),
}


class ApiDocs:
    """Documents `routes`, with each handler's docstring as its summary. The document is built on first use."""

    def __init__(self, routes: Sequence[Route], settings: EndpointSettings) -> None:
        self._routes = routes
        self._settings = settings

    async def as_json(self, request: Request) -> Response:
        return json_response(await asyncio.to_thread(lambda: self._document))

    async def as_page(self, request: Request) -> Response:
        return HTMLResponse(await asyncio.to_thread(lambda: self._page))

    @cached_property
    def _page(self) -> str:
        return docs_page(self._document)

    @cached_property
    def _document(self) -> dict[str, Any]:
        route_schemas = [_ROUTE_SCHEMAS.get(route.path_format, _RouteSchema(dict)) for route in self._routes]
        (error, messages_error, *answers), struct_schemas = msgspec.json.schema_components(
            [ErrorBody, MessagesErrorBody, *(route_schema.answer for route_schema in route_schemas)],
            ref_template=_SCHEMA_REF_PREFIX + "{name}",
        )
        paths = {}
        for route, route_schema, answer in zip(self._routes, route_schemas, answers, strict=True):
            error_schema = messages_error if route.path.startswith(ANTHROPIC_PATH) else error
            operation = _operation(route, route_schema, answer, error_schema)
            if self._settings.asks_for_key and route.path not in HEALTH_PATHS | list_open_paths(self._settings.http):
                operation["security"] = [{"key": []}, {"x-api-key": []}]
            paths[route.path_format] = {"post" if route_schema.request else "get": operation}
        return {
            "openapi": "3.1.0",
            "info": {"title": "dspark", "version": self._settings.version},
            "paths": paths,
            "components": {
                "schemas": _request_schemas(route_schemas) | struct_schemas,
                "securitySchemes": {
                    "key": {"type": "http", "scheme": "bearer"},
                    "x-api-key": {"type": "apiKey", "in": "header", "name": "x-api-key"},
                },
            },
        }


def _request_schemas(route_schemas: Sequence[_RouteSchema]) -> dict[str, Any]:
    refused_by_model = {
        route_schema.request: route_schema.refused for route_schema in route_schemas if route_schema.request
    }
    _, root_schema = models_json_schema(
        [(model, "validation") for model in refused_by_model], ref_template=_SCHEMA_REF_PREFIX + "{model}"
    )
    schemas: dict[str, Any] = root_schema["$defs"]
    for model, refused_fields in refused_by_model.items():
        schemas[model.__name__]["properties"] |= {
            name: {"enum": [*neutral, None], "description": "not supported: any other value is refused"}
            for name, neutral in refused_fields.items()
        }
        if issubclass(model, ClosedModel):
            schemas[model.__name__]["additionalProperties"] = {"enum": [None, "", [], {}]}
    return schemas


def _operation(route: Route, route_schema: _RouteSchema, answer: object, error: object) -> dict[str, Any]:
    content: dict[str, object] = {"text/plain" if route_schema.answer is str else _JSON: {"schema": answer}}
    error_content = {"content": {_JSON: {"schema": error}}}
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.endpoint.__doc__,
        "parameters": [
            {"name": name, "in": "path", "required": True, "schema": {"type": "string", "pattern": "[^/]"}}
            for name in route.param_convertors
        ],
        "responses": {
            "200": {"description": "The answer.", "content": content},
            "4XX": {"description": "The request is refused; 429 has Retry-After.", **error_content},
            "5XX": {"description": "The server failed or is busy; 503 has Retry-After.", **error_content},
        },
    }
    if (request_model := route_schema.request) is not None:
        body = {"schema": {"$ref": _SCHEMA_REF_PREFIX + request_model.__name__}, "example": route_schema.example}
        operation["requestBody"] = {"required": True, "content": {_JSON: body}}
        if "stream" in request_model.model_fields:
            content["text/event-stream"] = {}
    return operation

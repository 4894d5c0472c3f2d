"""The HTTP application of an embedding model or a cross-encoder, with the same middleware as a language model's.

A cross-encoder reranks: it scores pairs of a query and a document. These models generate no text, so they run on an
`EmbeddingEngine` instead of the generating engine.
"""

import asyncio
import time
from collections.abc import Awaitable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dspark_spark.engine.embedding_engine import EmbeddingEngine, EmbeddingError, Vectors
from dspark_spark.http import admission, refusals
from dspark_spark.http.app import model_app
from dspark_spark.http.body import ignored_headers, read_model
from dspark_spark.http.body_budget import body_budget_share
from dspark_spark.http.embeddings.answer import build_answer
from dspark_spark.http.embeddings.inputs import InputReader, tokenize_text
from dspark_spark.http.middleware import access_record
from dspark_spark.http.rerank.cross_encoder import PairReader, check_logits, sigmoid
from dspark_spark.http.rerank.reply import build_reply
from dspark_spark.http.rerank.request import PairFields
from dspark_spark.http.rerank.routes import build_rerank_routes, read_pairs
from dspark_spark.http.service import ENCODER_ARCHITECTURES, Architecture, StatusRoutes, Tokenized
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.shutdown import explain_shutdown, interrupt_at_shutdown
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR, FINISH_STOP
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import bad_request, engine_error, json_response, unsupported_parameter
from dspark_spark.requests.schema import EmbeddingRequest, SearchFields, TokenizeRequest
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import TextTokenizer


def build_app(
    engine: EmbeddingEngine,
    tokenizer: TextTokenizer,
    metrics: ServerMetrics,
    settings: EndpointSettings,
    *,
    auto_truncate: bool = False,
) -> Starlette:
    """Build the application. Raises UserError for settings that cannot be used.

    With `auto_truncate`, an input that exceeds the context is cut even if its request does not ask for that.
    """
    service: EncoderRoutes
    if engine.pair_format is None:
        input_reader = InputReader(tokenizer, settings.max_prompts, engine.max_context, auto_truncate)
        service = EmbeddingRoutes(engine, tokenizer, metrics, settings, input_reader=input_reader)
        routes = [Route(admission.EMBEDDINGS_PATH, service.embeddings, methods=["POST"])]
    else:
        pair_reader = PairReader(tokenizer, engine.pair_format, engine.max_context, auto_truncate)
        service = CrossEncoderRoutes(engine, tokenizer, metrics, settings, pair_reader=pair_reader)
        routes = build_rerank_routes(service.answer, settings.max_body_bytes)
    return model_app([*routes, Route("/tokenize", service.tokenize, methods=["POST"])], service)


async def _list_ignored(fields: SearchFields) -> dict[str, str]:
    """Return the header that names a priority as ignored, since this engine serves requests in turn."""
    return await ignored_headers(fields, ["priority"] if fields.priority else [])


class _Interruption:
    """Cancels a request's task when the server's grace period for shutdown ends."""

    def __init__(self, task: asyncio.Task[Response]) -> None:
        self.has_happened = False
        self._task = task

    def interrupt(self) -> None:
        self.has_happened = True
        self._task.cancel()


@dataclass(frozen=True, slots=True)
class EncoderRoutes(StatusRoutes):
    """The routes and helpers that an embedding model and a cross-encoder share."""

    engine: EmbeddingEngine

    async def tokenize(self, request: Request) -> Response:
        """Return the token ids of a text, by which a client can keep its inputs within the limit."""
        fields = await read_model(request, TokenizeRequest, self.settings.max_body_bytes)
        admission.check_model_name(self.engine, self.settings, fields.model)
        if fields.prompt is None or fields.messages is not None:
            raise bad_request(f"prompt: give a text, since {self.kind.value} takes no messages", "prompt")
        max_context = self.engine.max_context
        add_special = fields.add_special_tokens is not False
        limit = TextLimit(max_context, counts_only=True)
        ids = await preparation.run(tokenize_text, self.tokenizer, fields.prompt, limit, add_special)
        return json_response(Tokenized(len(ids), max_context, tuple(ids)), headers=await ignored_headers(fields))

    def _describe_architecture(self) -> Architecture:
        return ENCODER_ARCHITECTURES[self.kind]

    async def _answer_until_shutdown(self, request: Request, answer: Coroutine[Any, Any, Response]) -> Response:
        task = asyncio.create_task(answer)
        interruption = _Interruption(task)
        interrupt_at_shutdown(request.scope, interruption)
        try:
            return await task
        except asyncio.CancelledError:
            if interruption.has_happened:
                raise explain_shutdown(self.settings.retry_after_s) from None
            raise

    async def _await_engine(self, computation: Awaitable[Vectors]) -> Vectors:
        """Return the engine's result, and record the finish reason in the metrics. Raises ApiError 500."""
        started_s = time.monotonic()
        try:
            vectors = await computation
        except EmbeddingError as error:
            self.metrics.record_finish(FINISH_ERROR, time.monotonic() - started_s)
            raise engine_error(str(error)) from None
        except asyncio.CancelledError:
            self.metrics.record_finish(FINISH_ABORT, time.monotonic() - started_s)
            raise
        self.metrics.record_finish(FINISH_STOP, time.monotonic() - started_s)
        return vectors


@dataclass(frozen=True, slots=True)
class EmbeddingRoutes(EncoderRoutes):
    """The routes of an embedding model."""

    kind = admission.ModelKind.EMBEDDING
    input_reader: InputReader = field(kw_only=True)

    async def embeddings(self, request: Request) -> Response:
        """Compute a vector for each input."""
        fields = await read_model(
            request, EmbeddingRequest, self.settings.max_body_bytes, refusals.HARMLESS_IN_EMBEDDINGS
        )
        model = admission.check_model_name(self.engine, self.settings, fields.model)
        admission.require_engine(self.engine, self.settings)
        if (fields.dimensions or 0) > self.engine.dimensions:
            message = f"dimensions: give at most {self.engine.dimensions}, which is the size of this model's vectors"
            raise bad_request(message, "dimensions")
        return await self._answer_until_shutdown(request, self._answer(request, fields, model))

    async def _answer(self, request: Request, fields: EmbeddingRequest, model: str) -> Response:
        is_normalized = fields.read_normalization()
        if is_normalized is None:
            is_normalized = self.engine.is_normalized
        budget_share = body_budget_share(request.scope)
        inputs = await self.input_reader.read(fields, budget_share)
        token_count = sum(map(len, inputs))
        access_record(request.scope).update(inputs=len(inputs), prompt_tokens=token_count)
        vectors = await self._await_engine(self.engine.embed(inputs))
        build = partial(build_answer, vectors, fields, model, token_count, is_normalized)
        # A single vector takes less time than switching threads.
        answer = build() if len(vectors) == 1 else await asyncio.to_thread(build)
        response = json_response(answer, headers=await _list_ignored(fields))
        budget_share.add_answer(len(response.body))  # a slow client keeps it in memory
        return response


@dataclass(frozen=True, slots=True)
class CrossEncoderRoutes(EncoderRoutes):
    """The routes of a cross-encoder."""

    kind = admission.ModelKind.CROSS_ENCODER
    pair_reader: PairReader = field(kw_only=True)

    async def answer(self, request: Request, fields: PairFields) -> Response:
        """Score the request's pairs."""
        model = admission.check_model_name(self.engine, self.settings, fields.model)
        admission.require_engine(self.engine, self.settings)
        if fields.instruction:
            raise unsupported_parameter("instruction", remedy="a cross-encoder reads only the query and a document")
        return await self._answer_until_shutdown(request, self._answer(request, fields, model))

    async def _answer(self, request: Request, fields: PairFields, model: str) -> Response:
        wants_logits = fields.wants_logits(self.engine.score_activation)
        pairs = await read_pairs(request, fields, self.settings.max_prompts)
        inputs = await self.pair_reader.read(fields, pairs, body_budget_share(request.scope))
        token_count = inputs.token_count
        access_record(request.scope).update(inputs=len(inputs), prompt_tokens=token_count)
        headers = await _list_ignored(fields)
        if admission.is_validate_only(request):
            return json_response({}, headers=headers)
        logits = check_logits(await self._await_engine(self.engine.score(inputs)), pairs) if inputs else []
        scores = logits if wants_logits else sigmoid(logits)
        return json_response(build_reply(fields, model, scores, token_count), headers=headers)

"""The routes that generate: the way of a request through validation, prompt, grammar, engine and answer.

Everything is validated before the engine sees it; a client that leaves cancels its generation; a busy engine is a 503,
streamed or not.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, replace

from starlette.requests import Request
from starlette.responses import Response

from dspark_spark.engine.api import AsyncEngine, SamplingParams
from dspark_spark.http import refusals
from dspark_spark.http.admission import checked_model, require_engine
from dspark_spark.http.body import ignored_headers, read_model
from dspark_spark.http.conversation import Conversation, chat_conversation
from dspark_spark.http.disconnect import until_disconnect
from dspark_spark.http.errors import bad_request, json_response
from dspark_spark.http.generation import Generation
from dspark_spark.http.logprobs import LogprobShapes
from dspark_spark.http.middleware import access_record
from dspark_spark.http.prediction import with_prediction
from dspark_spark.http.prompts import Ids, completion_prompts
from dspark_spark.http.reply import ChatReply, ReplyHead, TextReply
from dspark_spark.http.responses.reply import ResponseReply
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.http.sampling_parameters import capped_headers, engine_requests, sampling_params
from dspark_spark.http.schema import ChatRequest, CompletionRequest, GenerationFields
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.stream import EventStream, Reply, frames
from dspark_spark.http.structured import constraint_of
from dspark_spark.http.tokenizer import ChatTokenizer
from dspark_spark.http.tools.dialect import ToolDialect
from dspark_spark.http.tools.formats import CallFormat
from dspark_spark.http.tools.grammar import call_grammar
from dspark_spark.http.tools.offer import ToolOffer
from dspark_spark.monitoring.metrics import Metrics

COMPLETION_DEFAULT_TOKENS = 16
"""OpenAI's default budget of /v1/completions."""


@dataclass(frozen=True, slots=True)
class CompletionRoutes:
    """The generating routes over one engine. depth: its `num_speculative_tokens`."""

    engine: AsyncEngine
    tokenizer: ChatTokenizer
    metrics: Metrics
    settings: EndpointSettings
    dialect: ToolDialect
    depth: int

    async def chat(self, request: Request) -> Response:
        """Answer a conversation."""
        fields = await read_model(request, ChatRequest, self.settings.max_body_bytes, refusals.CHAT)
        head = self._head("chatcmpl-", fields)
        conversation = chat_conversation(fields, fields.messages)
        prompt, params, calls = await self._prepared(fields, conversation)
        last = conversation.messages[-1]
        reply = ChatReply(head, fields, calls, last["content"] if fields.echo and last["role"] == "assistant" else "")
        return await self._answer(request, fields, head, reply, [prompt], params)

    async def respond(self, request: Request) -> Response:
        """Answer a conversation in the form of the Responses API; nothing is stored."""
        fields = await read_model(request, ResponseRequest, self.settings.max_body_bytes, refusals.RESPONSE)
        head = self._head("resp_", fields)
        prompt, params, calls = await self._prepared(fields, fields.as_conversation())
        return await self._answer(request, fields, head, ResponseReply(head, fields, params, calls), [prompt], params)

    async def text(self, request: Request) -> Response:
        """Continue one or several prompts."""
        fields = await read_model(request, CompletionRequest, self.settings.max_body_bytes, refusals.COMPLETION)
        head = self._head("cmpl-", fields)
        prompts = await asyncio.to_thread(
            completion_prompts, self.tokenizer, fields, self.settings.max_prompts, self.engine.max_context
        )
        params = await self._params(fields, None, COMPLETION_DEFAULT_TOKENS)
        return await self._answer(request, fields, head, TextReply(head, fields), prompts, params)

    def _head(self, prefix: str, fields: GenerationFields) -> ReplyHead:
        """Checks that need no prompt, then the identity of the answer."""
        fields.check_together()
        lowest = self.settings.min_priority
        if lowest is not None and (fields.priority or 0) < lowest:
            raise bad_request(f"priority: this server allows {lowest} or more", "priority")
        model = checked_model(self.engine, self.settings, fields.model)
        require_engine(self.engine, self.settings)
        return ReplyHead(
            id=f"{prefix}{uuid.uuid4().hex}",
            created=int(time.time()),
            model=model,
            fingerprint=self.settings.system_fingerprint,
            depth=self.depth,
            shapes=LogprobShapes(self.tokenizer, bool(fields.return_tokens_as_token_ids)),
        )

    async def _prepared(
        self, fields: GenerationFields, conversation: Conversation
    ) -> tuple[Ids, SamplingParams, CallFormat | None]:
        """The prompt, how to sample, and how to read calls where there may be any."""
        context, truncated = self.engine.max_context, fields.truncate_prompt_tokens is not None
        prompt = await asyncio.to_thread(conversation.prompt, self.tokenizer, self.dialect, context, truncated)
        params = await self._params(fields, conversation.offer, context)
        if conversation.offer is None:
            return prompt, params, None
        # In an answer that is JSON, a marker is part of a string.
        form = self.dialect.form
        return prompt, params, form if constraint_of(fields) is None else replace(form, first_only=True)

    async def _params(self, fields: GenerationFields, offer: ToolOffer | None, budget: int) -> SamplingParams:
        """budget: the route's own, for requests that name none."""
        params = await asyncio.to_thread(sampling_params, fields, self.tokenizer, self.settings.defaults, budget)
        constraint = constraint_of(fields)
        if constraint is not None:
            params = replace(params, grammar=await constraint.compile(self.engine))
        if offer is not None:
            grammar = await call_grammar(self.engine, self.tokenizer, self.dialect, offer, constraint)
            params = replace(params, grammar=grammar, shown_tokens={**params.shown_tokens, **self.dialect.shown_tokens})
        return params

    async def _answer(
        self,
        request: Request,
        fields: GenerationFields,
        head: ReplyHead,
        reply: Reply,
        prompts: Sequence[Ids],
        params: SamplingParams,
    ) -> Response:
        record = access_record(request.scope)
        record["answer_id"] = head.id
        key = str(record.get("key", ""))
        requests = engine_requests(fields, prompts, params, self.engine.max_context, head.id, key)
        headers = ignored_headers(fields) | capped_headers(fields, requests)
        if isinstance(fields, ChatRequest) and fields.prediction is not None:
            context = self.engine.max_context
            requests = await asyncio.to_thread(with_prediction, requests, fields.prediction, self.tokenizer, context)
        generation = Generation(self.engine, self.metrics, requests, self.settings.retry_after_s, record)
        if fields.stream:
            return await self._stream(generation, reply, headers)
        return await until_disconnect(request.receive, _collect(generation, reply, headers))

    async def _stream(self, generation: Generation, reply: Reply, headers: dict[str, str]) -> Response:
        """Give the engine a moment to refuse, while a status code can still say so; then let the headers go."""
        try:
            first = await generation.next(self.settings.admission_grace_s)
        except BaseException:
            await generation.aclose()
            raise
        return EventStream(frames(generation, reply, first, self.settings.keepalive_s), generation, headers)


async def _collect(generation: Generation, reply: Reply, headers: dict[str, str]) -> Response:
    try:
        while not generation.finished:
            await generation.next()
        choices = generation.choices
        # The logprobs of a long text are many objects: other streams must not wait for them.
        is_large = choices[0].logprobs or choices[0].prompt_logprobs
        body = await asyncio.to_thread(reply.whole, choices) if is_large else reply.whole(choices)
        return json_response(body, headers=headers)
    finally:
        await generation.aclose()

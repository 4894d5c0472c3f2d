"""The routes that generate text: chat, completions, responses, messages and infill.

Each route validates the request, builds a `ChatJob` (prompt, sampling parameters and grammar), submits it to the
engine, and formats the answer. A client that disconnects cancels its generation. An outage gives a 503, with or without
streaming. `preparation` runs CPU work on a thread, so that it does not block the event loop.

Behind `dspark router`, a stream keeps a *journal* of its deltas, from which another replica can resume it (see
`journal`). `OwnChat` serves dspark's terminal and web chat. FIM is fill-in-the-middle.
"""

import asyncio
import time
import uuid
from collections.abc import Collection, Mapping, Sequence
from copy import replace
from datetime import datetime

from msgspec import Struct, field
from starlette.requests import Request
from starlette.responses import Response

from dspark.models.text import chat_template
from dspark.sampling.schema_validator import SchemaValidator
from dspark_spark.chat.conversation import Conversation, chat_conversation
from dspark_spark.chat.output_parser import OutputSpec
from dspark_spark.chat.reasoning import ReasoningParser
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.engine.api import AsyncEngine, GenerateRequest, SamplingParams
from dspark_spark.http import journaled_stream, refusals, request_memory
from dspark_spark.http.admission import check_model_name, check_priority, is_validate_only, require_engine
from dspark_spark.http.answer_checks import AnswerChecks
from dspark_spark.http.anthropic.reply import MessageReply, TokenCount
from dspark_spark.http.anthropic.request import CountRequest, MessageRequest
from dspark_spark.http.body import ignored_headers, read_model
from dspark_spark.http.body_budget import body_budget_share
from dspark_spark.http.chat_jobs import ChatJob, ChatJobs
from dspark_spark.http.generation import Arrival, Generation, count_choices_at_once
from dspark_spark.http.image_intake import ImageIntake
from dspark_spark.http.infill.fim_tokens import NO_FIM_TOKENS, FimTokens, fim_prompt_budget
from dspark_spark.http.infill.reply import InfillReply
from dspark_spark.http.infill.request import InfillRequest
from dspark_spark.http.infill.suffix import fim_prompts
from dspark_spark.http.journal import Origin, digest_job, find_journal, resume_requests
from dspark_spark.http.logprobs import LogprobFormatter
from dspark_spark.http.middleware import access_record, cache_scope
from dspark_spark.http.own_chats import BASE_MODEL_DEFAULT_TOKENS, OwnChat, encode_for_base_model
from dspark_spark.http.prediction import with_prediction
from dspark_spark.http.reply import ChatReply, ReplyHead, TextReply
from dspark_spark.http.responses.reply import ResponseReply
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.shutdown import interrupt_at_shutdown
from dspark_spark.http.stream import EventStream, ReplyFormat, failed_stream, frames
from dspark_spark.http.tool_share import ToolShareWarning
from dspark_spark.http.trainer.gate import find_gated_answer
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ApiError, ContextOverflowError, bad_request, json_response
from dspark_spark.requests.field_types import StrictModel
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.prompts import Ids, TokenizedPrompt, completion_prompts
from dspark_spark.requests.sampling_parameters import capped_headers, engine_requests, sampling_params
from dspark_spark.requests.schema import ChatRequest, CompletionRequest
from dspark_spark.requests.structured import constraint_of
from dspark_spark.requests.tokenizer import ServingTokenizer

COMPLETION_DEFAULT_TOKENS = 16
"""OpenAI's default `max_tokens` for /v1/completions."""
_PATHS_WITH_FINISH_REASONS = ("/v1/chat/completions", "/v1/completions")
"""The routes that can mark an answer as aborted. On the others, a partial answer would look complete."""


def _ignore_truncation_side(job: ChatJob, fields: GenerationFields) -> ChatJob:
    """Report `truncation_side` as ignored, since a prompt for infill keeps the text on both sides of its gap."""
    return replace(job, ignored_fields=[*job.ignored_fields, "truncation_side"]) if fields.truncation_side else job


class CompletionRoutes(Struct, frozen=True):
    """The generating routes of one engine.

    `depth` is its `num_speculative_tokens`. `reasoning_parser` is None if reasoning is not parsed.
    `fim_tokens` is None if the model cannot fill in the middle.
    """

    engine: AsyncEngine
    tokenizer: ServingTokenizer
    metrics: ServerMetrics
    settings: EndpointSettings
    adapter: TemplateAdapter
    depth: int
    reasoning_parser: ReasoningParser | None
    fim_tokens: FimTokens | None
    images: ImageIntake
    tool_share_warning: ToolShareWarning = field(default_factory=ToolShareWarning)
    validator: SchemaValidator = field(default_factory=SchemaValidator)

    async def chat(self, request: Request) -> Response:
        """Answer a conversation."""
        fields = await self._read_chat_body(request, ChatRequest, refusals.CHAT)
        head = self._admit(request, "chatcmpl-", fields)
        conversation = await preparation.run_if_large(chat_conversation, fields, fields.messages, self.images.refusal)
        own_chat = None
        if fields.dspark_chat:
            is_base_model = not self.tokenizer.template_source
            own_chat = OwnChat(self.settings.chat_advice, self.engine.max_context, is_base_model)
            fields = own_chat.add_sampling(fields)
        # A base model's plain prompt cannot hold tools or images. The chat path refuses them, as for any client.
        if own_chat and own_chat.is_base_model and not (conversation.selection or conversation.image_parts):
            job = await self._base_model_job(fields, conversation)
        else:
            job = await self._chat_job(request, fields, conversation)
        last_message = conversation.messages[-1]
        echo = last_message["content"] if fields.echo and last_message["role"] == "assistant" else ""
        reply = ChatReply(head, fields, job.params, job.output_spec, echo, own_chat)
        return await self._run_job(request, fields, head, reply, job)

    async def respond(self, request: Request) -> Response:
        """Answer a conversation in the form of the Responses API; nothing is stored."""
        fields = await self._read_chat_body(request, ResponseRequest, refusals.RESPONSE)
        head = self._admit(request, "resp_", fields)
        try:
            conversation = await preparation.run_if_large(fields.as_conversation, self.images.refusal)
            job = await self._chat_job(request, fields, conversation)
            reply = await preparation.run_if_large(ResponseReply, head, fields, job.params, job.output_spec)
            return await self._run_job(request, fields, head, reply, job)
        except ContextOverflowError as error:
            if not fields.stream:
                raise
            # Codex treats every 400 as a malformed request. It recognizes a context overflow only in a stream.
            params = await self._resolve_sampling_params(fields, self.engine.max_context)
            reply = await preparation.run_if_large(ResponseReply, head, fields, params, OutputSpec())
            return failed_stream(reply, error)

    async def message(self, request: Request) -> Response:
        """Answer a conversation in the form of Anthropic's Messages API."""
        fields = await self._read_chat_body(request, MessageRequest, refusals.MESSAGES)
        head = self._admit(request, "msg_", fields)
        conversation = await self._convert_messages(fields)
        job = await self._chat_job(request, fields, conversation)
        return await self._run_job(request, fields, head, MessageReply(head, bool(fields.stream), job.output_spec), job)

    async def count_tokens(self, request: Request) -> Response:
        """Count the prompt tokens of a conversation in Anthropic's format."""
        fields = await self._read_chat_body(request, CountRequest, refusals.COUNT_TOKENS)
        check_model_name(self.engine, self.settings, fields.model)
        conversation = await self._convert_messages(fields)
        conversation = await self.images.prepare(request, conversation, fields.cache_salt)
        prompt = await preparation.run(conversation.prompt, self.tokenizer, self.adapter, self.engine.max_context)
        headers = await ignored_headers(fields, conversation.ignored(self.adapter))
        return json_response(TokenCount(len(prompt)), headers=headers)

    async def text(self, request: Request) -> Response:
        """Continue one or several prompts."""
        fields = await read_model(request, CompletionRequest, self.settings.max_body_bytes, refusals.COMPLETION)
        head = self._admit(request, "cmpl-", fields)
        params = await self._resolve_sampling_params(fields, COMPLETION_DEFAULT_TOKENS)
        limits = self.settings.max_prompts, self.engine.max_context
        if not fields.suffix:
            prompts = await preparation.run(completion_prompts, self.tokenizer, fields, *limits)
        elif self.fim_tokens is None:
            raise bad_request(f"suffix: {NO_FIM_TOKENS}", "suffix", "unsupported_parameter")
        else:
            prompts = await preparation.run(fim_prompts, self.fim_tokens, fields, params, *limits)
            params = self.fim_tokens.with_stop_tokens(params)
        job = await self._completion_job(fields, prompts, params)
        if fields.suffix:
            job = _ignore_truncation_side(job, fields)
        return await self._run_job(request, fields, head, TextReply(head, fields), job)

    async def infill(self, request: Request) -> Response:
        """Fill the gap between two texts, in the form of llama.cpp's server."""
        if self.fim_tokens is None:
            raise ApiError(404, f"/infill: {NO_FIM_TOKENS}", code="unsupported_route")
        fields = await read_model(request, InfillRequest, self.settings.max_body_bytes, refusals.INFILL)
        fields = fields.normalized()
        head = self._admit(request, "infill-", fields)
        max_context = self.engine.max_context
        params = replace(
            self.fim_tokens.with_stop_tokens(await self._resolve_sampling_params(fields, max_context)),
            token_forcer=fields.make_indentation_forcer(self.fim_tokens),
        )
        budget_tokens = fim_prompt_budget(fields, params, max_context)
        prompt, is_truncated = await preparation.run(fields.fitted_prompt, self.fim_tokens, budget_tokens)
        job = _ignore_truncation_side(await self._completion_job(fields, [prompt], params), fields)
        return await self._run_job(request, fields, head, InfillReply(head.model, fields, is_truncated), job)

    async def _read_chat_body[Model: StrictModel](
        self, request: Request, model: type[Model], unsupported: Mapping[str, refusals.Neutral]
    ) -> Model:
        return await read_model(request, model, self.settings.max_body_bytes, unsupported, media=self.images.media)

    async def _convert_messages(self, fields: CountRequest) -> Conversation:
        parses_reasoning = self.reasoning_parser is not None
        return await preparation.run_if_large(fields.as_conversation, parses_reasoning, self.images.refusal)

    async def _completion_job(
        self, fields: GenerationFields, prompt_ids: Sequence[Ids], params: SamplingParams
    ) -> ChatJob:
        """Build the job of a plain completion, which has neither reasoning nor tool calls."""
        prompts = [TokenizedPrompt(ids) for ids in prompt_ids]
        if (constraint := await preparation.run_if_large(constraint_of, fields)) is None:
            return ChatJob(prompts, params, ())
        grammar = await constraint.compile(self.engine)
        return ChatJob(prompts, replace(params, grammar=grammar), (), schema_checks=grammar.gaps.checks)

    async def _base_model_job(self, fields: ChatRequest, conversation: Conversation) -> ChatJob:
        params = await self._resolve_sampling_params(fields, BASE_MODEL_DEFAULT_TOKENS)
        prompt = await preparation.run(encode_for_base_model, conversation, self.tokenizer, self.engine.max_context)
        return await self._completion_job(fields, [prompt], params)

    def _admit(self, request: Request, prefix: str, fields: GenerationFields) -> ReplyHead:
        """Run the checks that need no prompt, then choose the answer's id, creation time and model name."""
        fields.check_combinations()
        check_priority(self.settings, fields.priority)
        model = check_model_name(self.engine, self.settings, fields.model)
        require_engine(self.engine, self.settings)
        origin = Origin(id=prefix + uuid.uuid4().hex, created=int(time.time()), model=model, local_time=datetime.now())
        if journal := find_journal(request.scope):
            origin = journal.begin(origin)
            chat_template.fixed_time.set(origin.local_time)  # a context variable, so it affects only this request
        gated_answer = find_gated_answer(request.scope)
        return ReplyHead(
            id=origin.id,
            created=origin.created,
            model=origin.model,
            get_fingerprint=gated_answer.get_fingerprint if gated_answer else self.settings.current_fingerprint,
            depth=self.depth,
            logprob_formatter=LogprobFormatter(self.tokenizer, bool(fields.return_tokens_as_token_ids)),
        )

    async def _chat_job(self, request: Request, fields: GenerationFields, conversation: Conversation) -> ChatJob:
        max_context = self.engine.max_context
        params = await self._resolve_sampling_params(fields, max_context)
        constraint = await preparation.run_if_large(constraint_of, fields)
        side = fields.truncated_side() or ("left" if conversation.drops_oldest else None)
        conversation = await self.images.prepare(
            request, conversation, fields.cache_salt, max_context, truncated_side=side
        )
        jobs = ChatJobs(self.engine, self.tokenizer, self.adapter, self.reasoning_parser, self.tool_share_warning)
        return await jobs.build(fields, conversation, params, constraint)

    async def _resolve_sampling_params(self, fields: GenerationFields, default_max_tokens: int) -> SamplingParams:
        """Resolve the sampling parameters. `default_max_tokens` is the route's limit for requests that give none."""
        defaults = self.settings.defaults
        return await preparation.run(sampling_params, fields, self.tokenizer, defaults, default_max_tokens)

    async def _run_job(
        self, request: Request, fields: GenerationFields, head: ReplyHead, reply: ReplyFormat, job: ChatJob
    ) -> Response:
        access_record(request.scope)["answer_id"] = head.id
        max_context = self.engine.max_context
        scope = cache_scope(request, fields.cache_salt)
        requests = await preparation.run_if_large(
            engine_requests, fields, job.prompts, job.params, max_context, head.id, scope
        )
        headers = await ignored_headers(fields, job.ignored_fields) | capped_headers(fields, requests)
        if isinstance(fields, ChatRequest) and fields.prediction is not None:
            requests = await preparation.run(with_prediction, requests, fields.prediction, self.tokenizer, max_context)
        if is_validate_only(request):
            return json_response({}, headers=headers)
        self._charge_budget(request, fields, requests)
        if gated_answer := find_gated_answer(request.scope):
            await gated_answer.enter()
        journal = find_journal(request.scope)
        if fields.stream and journal is not None and journal.is_resumed:
            return await self._resume(request, requests, job, reply)
        if fields.stream:
            return await self._stream(request, requests, job, reply, headers)
        return await _collect_whole_answer(self._generate(request, requests, job), reply, headers)

    def _charge_budget(self, request: Request, fields: GenerationFields, requests: Sequence[GenerateRequest]) -> None:
        """Charge the memory budget for the choices, and for the answer of a bulk request. Raises ApiError 503."""
        budget_share = body_budget_share(request.scope)
        budget_share.set_sequence_count(len(requests))
        choices_at_once = count_choices_at_once(self.engine, len(requests))
        budget_share.add(request_memory.estimate_waiting_bytes(requests, choices_at_once, self.tokenizer.vocab_size))
        if isinstance(fields, CompletionRequest) and (fields.echo or fields.return_token_ids):
            budget_share.add(request_memory.estimate_echo_bytes(requests))
        budget_share.prepay_answer(request_memory.estimate_prepaid_bytes(requests))

    def _generate(
        self,
        request: Request,
        requests: Sequence[GenerateRequest],
        job: ChatJob,
        finished_indexes: Collection[int] = (),
    ) -> Generation:
        record = access_record(request.scope)
        retry_after_s = self.settings.retry_after_s
        reasoning = job.output_spec.reasoning
        checks = AnswerChecks(self.validator, job.schema_checks, job.output_spec) if job.schema_checks else None
        budget_share = body_budget_share(request.scope)
        generation = Generation(
            self.engine,
            self.metrics,
            requests,
            retry_after_s,
            record,
            reasoning,
            finished_indexes,
            checks,
            budget_share,
        )
        interrupt_at_shutdown(request.scope, generation)
        if gated_answer := find_gated_answer(request.scope):
            has_finish_reasons = request.scope["path"] in _PATHS_WITH_FINISH_REASONS
            gated_answer.watch(generation, is_last=True, keeps_partial_answer=has_finish_reasons)
        return generation

    async def _stream(
        self,
        request: Request,
        requests: Sequence[GenerateRequest],
        job: ChatJob,
        reply: ReplyFormat,
        headers: dict[str, str],
    ) -> Response:
        """Start a stream, with a journal if it comes from the router."""
        keepalive_s = self.settings.keepalive_s
        journal = find_journal(request.scope)
        if journal is not None:
            journal.check_job(self._digest_job(requests, job))
            journal.record_limits(requests)
        generation = self._generate(request, requests, job)
        first_arrivals = await self._start(generation, watches_queue=journal is not None)
        if journal is None:
            return EventStream(frames(generation, reply, first_arrivals, keepalive_s), generation, headers)
        events = journaled_stream.frames(generation, reply, first_arrivals, keepalive_s, journal)
        return EventStream(events, generation, headers | journaled_stream.HEADERS)

    async def _resume(
        self, request: Request, requests: Sequence[GenerateRequest], job: ChatJob, reply: ReplyFormat
    ) -> Response:
        """Continue a stream that another replica began. The client already has the response headers."""
        journal = find_journal(request.scope)
        assert journal is not None
        journal.check_job(self._digest_job(requests, job))
        entries = await preparation.run(journal.take_entries, len(requests))
        requests = resume_requests(requests, entries)
        finished_indexes = {entry.choice_index for entry in entries if entry and entry.finish_reason}
        requests = journal.restore_limits(requests, finished_indexes, self.engine.max_context)
        resumed_tokens = sum(len(engine_request.resumed_ids) for engine_request in requests)
        access_record(request.scope)["resumed_tokens"] = resumed_tokens
        generation = self._generate(request, requests, job, finished_indexes)
        await journaled_stream.replay(generation, reply, entries)
        events = journaled_stream.start_after_headers(generation, reply, self.settings, journal)
        return EventStream(events, generation, journaled_stream.HEADERS)

    async def _start(self, generation: Generation, *, watches_queue: bool) -> list[Arrival]:
        """Start a stream's generation, and wait briefly, so that a refusal can still become an HTTP status."""
        generation.start(watches_queue=watches_queue)
        try:
            return await generation.await_first_token(self.settings.admission_grace_s)
        except BaseException:
            await generation.aclose()
            raise

    def _digest_job(self, requests: Sequence[GenerateRequest], job: ChatJob) -> str:
        settings = self.settings
        # Markers that were derived from the chat template count too.
        reply_options = (
            settings.http.reasoning_parser,
            settings.http.reasoning_budget,
            *job.output_spec.derived_markers,
        )
        return digest_job(self.engine.describe(), requests, reply_options)


async def _collect_whole_answer(generation: Generation, reply: ReplyFormat, headers: dict[str, str]) -> Response:
    generation.start()
    try:
        while not generation.finished:
            await generation.next()
        choices = generation.choices
        # Encoding logprobs or echoed prompts is slow, so it must not block the event loop.
        is_large = preparation.is_large() or choices[0].logprobs or choices[0].prompt_logprobs
        body = await asyncio.to_thread(reply.whole, choices) if is_large else reply.whole(choices)
        return json_response(body, headers=headers)
    finally:
        await generation.aclose()

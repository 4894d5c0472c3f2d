"""Classifies with a language model: reads the probability of each *label*, such as "A" or "Yes", as the next token.

The routes for decisions (multiple-choice questions) and for reranking both use this.

Each prompt is an ordinary engine request for one token, with `logprob_token_ids`. Prompts with a common prefix
therefore share their prefill through the prefix cache, and need no special case in the scheduler or the metrics.

Invariants:

- The probabilities are normalized over the labels, because a model may give most of its mass to other tokens.
- At most `PROMPTS_AT_ONCE` prompts of a request exist at a time, since each holds a copy of the shared text.
"""

import itertools
import math
import uuid
from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property

from msgspec import Struct
from starlette.requests import Request

from dspark.models.text import chat_template
from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.reasoning import Phase, ReasoningParser
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.engine.api import AsyncEngine, GenerateRequest, SamplingParams, TokenLogprob
from dspark_spark.engine.turns import CHOICES_AT_ONCE
from dspark_spark.http import admission, request_memory
from dspark_spark.http.body_budget import body_budget_share
from dspark_spark.http.generation import ChoiceState, Generation
from dspark_spark.http.middleware import access_record, cache_scope
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.shutdown import interrupt_at_shutdown
from dspark_spark.http.trainer.gate import find_gated_answer
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ApiError, bad_request
from dspark_spark.requests.prompts import Ids, TokenizedPrompt
from dspark_spark.requests.schema import LabelFields
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import ServingTokenizer, decode_with_special

PROMPTS_AT_ONCE = 2 * CHOICES_AT_ONCE
FIRST_PROMPTS = 2
"""How many prompts run before the others, to bring the shared text into the prefix cache.

The scheduler keeps a slot for each prompt that waits for that text, so more prompts would leave none for other clients.
Two are needed to show the prefix cache where the prompts part."""
ANSWER_PREFIX = "Answer:"
"""The text with which the server begins the model's answer, so that the next token is a label."""


class LabelledPrompt(Struct, frozen=True):
    """A prompt that fits the context, and for each label the tokens that spell it, such as those of "A" and " A"."""

    prompt: TokenizedPrompt
    label_token_ids: Sequence[Ids]


class LabelReadings(Struct):
    """The probabilities of each prompt's labels, and the token counts of all prompts."""

    probabilities: list[list[float]] = []
    prompt_tokens: int = 0
    cached_tokens: int = 0


@dataclass(frozen=True)
class LabelReader:
    """Renders and runs the prompts of one language model. `reasoning_parser` is None if it does not reason."""

    engine: AsyncEngine
    tokenizer: ServingTokenizer
    metrics: ServerMetrics
    settings: EndpointSettings
    adapter: TemplateAdapter
    reasoning_parser: ReasoningParser | None

    def admit(self, fields: LabelFields) -> str:
        """Make the checks that need no prompt, and return the model's name for the answer. Raises ApiError."""
        admission.check_priority(self.settings, fields.priority)
        model = admission.check_model_name(self.engine, self.settings, fields.model)
        admission.require_engine(self.engine, self.settings)
        if refusal := self.settings.readout.refusal:
            raise ApiError(404, f"{model!r} is {refusal}; serve another model", code="unsupported_route")
        chat_template.fixed_time.set(datetime.now())  # so that prompts that show the time share their prefix
        return model

    def render(self, conversation: Conversation, *, begins_answer: bool) -> TokenizedPrompt:
        """Return the prompt of a conversation, with reasoning switched off. Raises ApiError 400.

        With `begins_answer`, the prompt ends in `ANSWER_PREFIX`. That also skips the reasoning of a model whose
        template cannot switch it off.
        """
        if not self._shows_user_text:
            message = (
                "model: its chat template leaves the user's message out; serve a chat model, or a reranker's folder"
            )
            raise bad_request(message, "model")
        conversation = replace(conversation, enable_reasoning=False)
        if begins_answer:
            messages = [*conversation.messages, {"role": "assistant", "content": ANSWER_PREFIX}]
            conversation = replace(conversation, messages=messages, continues=True, add_generation_prompt=False)
        limit = TextLimit(self.engine.max_context, conversation.param)
        prompt = conversation.render(self.tokenizer, self.adapter, limit)
        return replace(prompt, ids=self._close_reasoning(prompt.ids)) if begins_answer else prompt

    async def read(
        self,
        request: Request,
        fields: LabelFields,
        text_lengths: Sequence[int],
        build_prompt: Callable[[int], LabelledPrompt],
    ) -> LabelReadings | None:
        """Run `build_prompt(i)` for each index i of `text_lengths`. Return None if the request is only validated.

        The longest texts go first, so that an overflow is found before the others are computed. Raises ApiError.
        """
        readings = LabelReadings([[] for _ in text_lengths])
        longest_first = sorted(range(len(text_lengths)), key=lambda index: -text_lengths[index])
        scope = cache_scope(request, fields.cache_salt)
        later_batches = itertools.batched(longest_first[FIRST_PROMPTS:], PROMPTS_AT_ONCE, strict=False)
        for indexes in filter(None, (longest_first[:FIRST_PROMPTS], *later_batches)):
            prompts = [await preparation.run(build_prompt, index) for index in indexes]
            requests = [self._build_request(labelled, fields.priority or 0, scope) for labelled in prompts]
            if admission.is_validate_only(request):
                return None
            if indexes[0] == longest_first[0]:
                self._charge_budget(request, requests[0], len(text_lengths))
            choices = await self._generate(request, requests)
            for index, labelled, choice in zip(indexes, prompts, choices, strict=True):
                readings.probabilities[index] = _label_probabilities(choice.logprobs[0], labelled.label_token_ids)
                readings.prompt_tokens += len(labelled.prompt.ids)
                readings.cached_tokens += choice.cached_tokens
            access_record(request.scope).update(
                inputs=len(text_lengths), prompt_tokens=readings.prompt_tokens, cached_tokens=readings.cached_tokens
            )
        return readings

    @cached_property
    def needs_answer_prefix(self) -> bool:
        """Whether the model may write something before its answer: reasoning, a marker or a line break."""
        sample = Conversation([{"role": "user", "content": "a"}], selection=None, param="model")
        question_ids = self.render(sample, begins_answer=False).ids
        parser = self.reasoning_parser
        if parser is not None and parser.initial_state(question_ids, None, False).phase is not Phase.ANSWER:
            return True
        try:
            ids_with_prefix = self.render(sample, begins_answer=True).ids
        except ApiError:  # the template cannot continue an answer
            return False
        before_answer = decode_with_special(self.tokenizer, ids_with_prefix).removesuffix(ANSWER_PREFIX.encode())
        generation_prompt = decode_with_special(self.tokenizer, question_ids)
        return before_answer != generation_prompt and before_answer.startswith(generation_prompt)

    def _close_reasoning(self, ids: Ids) -> Ids:
        """Close the reasoning before a prompt's `ANSWER_PREFIX`, if the template has opened it, as Nemotron's does."""
        parser = self.reasoning_parser
        if parser is None:
            return ids
        prefix = ANSWER_PREFIX.encode()
        starts = reversed(range(len(ids)))
        start = next(start for start in starts if len(decode_with_special(self.tokenizer, ids[start:])) >= len(prefix))
        state = parser.initial_state(ids[:start], None, False)
        if state.phase is not Phase.REASONING:
            return ids
        return (*ids[:start], *parser.closing_tokens(state, ids[start]), *ids[start:])

    @cached_property
    def _shows_user_text(self) -> bool:
        """Whether a user's message reaches the prompt. A reranker's template takes other roles, and may drop it."""
        samples = [Conversation([{"role": "user", "content": text}], selection=None, param="model") for text in "ab"]
        return len({sample.prompt(self.tokenizer, self.adapter, self.engine.max_context) for sample in samples}) > 1

    def _charge_budget(self, request: Request, longest: GenerateRequest, prompt_count: int) -> None:
        """Charge the memory budget for a whole batch of the longest prompt, so that no later batch can be refused."""
        batch = [longest] * min(prompt_count, PROMPTS_AT_ONCE)
        budget_share = body_budget_share(request.scope)
        budget_share.set_sequence_count(prompt_count)
        budget_share.add(request_memory.estimate_waiting_bytes(batch, len(batch), self.tokenizer.vocab_size))

    def _build_request(self, labelled: LabelledPrompt, priority: int, scope: str) -> GenerateRequest:
        prompt = labelled.prompt
        label_ids = tuple(itertools.chain.from_iterable(labelled.label_token_ids))
        params = SamplingParams(temperature=0, max_tokens=1, ignore_eos=True, logprobs=0, logprob_token_ids=label_ids)
        return GenerateRequest(
            request_id=f"label-{uuid.uuid4().hex}",
            prompt_ids=prompt.ids,
            images=prompt.images,
            params=params,
            speculate=False,
            priority=priority,
            cache_salt=scope,
        )

    async def _generate(self, request: Request, requests: Sequence[GenerateRequest]) -> list[ChoiceState]:
        generation = Generation(self.engine, self.metrics, requests, self.settings.retry_after_s, record={})
        interrupt_at_shutdown(request.scope, generation)
        if gated_answer := find_gated_answer(request.scope):
            await gated_answer.enter()
            gated_answer.watch(generation, is_last=False, keeps_partial_answer=False)
        generation.start()
        try:
            while not generation.finished:
                await generation.next()
        finally:
            await generation.aclose()
        return generation.choices


def _label_probabilities(next_token: TokenLogprob, label_token_ids: Sequence[Ids]) -> list[float]:
    """Return each label's share of the probability that all labels have together."""
    logprobs = dict(next_token.top)
    max_logprob = max(logprobs.values())
    weights = [math.fsum(math.exp(logprobs[token] - max_logprob) for token in ids) for ids in label_token_ids]
    total = math.fsum(weights)
    return [weight / total for weight in weights]

"""Builds the responses of OpenAI's chat and text completions APIs.

All chunks of one answer share `id`, `created` and `model`. Each has the `system_fingerprint` of the moment at which it
is made, since a server can gain or lose a tensor-parallel rank during an answer. A non-streamed choice is built like a
chunk that has all deltas at once, so a stream adds up to the same answer.
"""

import hashlib
import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence

from msgspec import UNSET, Struct, UnsetType

from dspark_spark.chat.messages import custom_input
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.chat.reasoning import Phase
from dspark_spark.chat.tools.parser import PartialToolCall, ToolCallDelta
from dspark_spark.engine.api import Delta, SamplingParams, TokenLogprob
from dspark_spark.http import chunks
from dspark_spark.http.chunks import Answer, Choice
from dspark_spark.http.generation import ChoiceState
from dspark_spark.http.logprobs import LogprobBuffer, LogprobFormatter, TextOffsets
from dspark_spark.http.own_chats import OwnChat
from dspark_spark.http.stream import DONE, event
from dspark_spark.http.timings import timings_of
from dspark_spark.http.usage import metrics_of, speculation_of, usage_of
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.generation_fields import ChoiceFields
from dspark_spark.requests.schema import ChatRequest, CompletionRequest
from dspark_spark.requests.tokenizer import decode_with_special


class ReplyHead(Struct, frozen=True):
    """The values that all chunks of a response share. `depth` is the server's `num_speculative_tokens`."""

    id: str
    created: int  # Unix time
    model: str
    get_fingerprint: Callable[[], str]
    depth: int
    logprob_formatter: LogprobFormatter

    def derive_item_id(self, prefix: str, *position: int) -> str:
        """Return the id of a part of the answer. It is derived from the answer's id, so all replicas agree on it."""
        return f"{prefix}_{hashlib.sha256(f'{self.id} {prefix} {position}'.encode()).hexdigest()[:32]}"

    def derive_call_id(self, call: PartialToolCall, choice_index: int = 0) -> str:
        """Return the id of a tool call, which is as long as OpenAI's."""
        return self.derive_item_id("call", choice_index, call.index)[: len("call_") + 24]


class ChoicesReply(ABC):
    """The `stream.ReplyFormat` of answers with `choices`. `own_chat` is set for dspark's own chat clients."""

    whole_object: str
    chunk_object: str

    def __init__(self, head: ReplyHead, fields: ChoiceFields, own_chat: OwnChat | None = None) -> None:
        self.head = head
        self.fields = fields
        self._own_chat = own_chat
        options = fields.stream_options
        self._with_usage = bool(options and options.include_usage)
        self._has_continuous_usage = self._with_usage and bool(options and options.continuous_usage_stats)
        self._with_logprobs = fields.top_count() is not None
        self._shows_tokens = bool(fields.dspark_token_origins or fields.return_token_ids or self._with_logprobs)

    def opening(self) -> bytes:
        return b""

    def events(self, state: ChoiceState, delta: Delta) -> bytes:
        if delta.progress is not None:
            return self._empty_chunk(state, delta)
        is_first = state.delta_count == 1
        choice, has_text = self._build_choice(state, delta, is_first)
        if not (has_text or is_first or delta.finish_reason or (self._shows_tokens and delta.token_ids)):
            return b""
        return self._chunk(choice, state, delta, is_first)

    def heartbeat(self, choices: Sequence[ChoiceState]) -> bytes:
        """Return a chunk with an empty choice. Many clients read `choices[0]` of every chunk, so it must exist."""
        state = next(choice for choice in choices if choice.finish_reason is None)
        return self._empty_chunk(state, Delta())

    def closing(self, choices: Sequence[ChoiceState]) -> bytes:
        return (event(self._answer_with_totals(self.chunk_object, choices)) if self._with_usage else b"") + DONE

    def failure(self, error: ApiError) -> bytes:
        return event(error.body) + DONE

    def whole(self, choices: Sequence[ChoiceState]) -> Answer[Choice]:
        answer = self._answer_with_totals(self.whole_object, choices)
        for index, state in enumerate(_select_best_choices(choices, *self.fields.choice_counts())):
            delta = state.as_one_delta()
            choice, _ = self._build_choice(state, delta, is_first=True)
            choice.index = index
            self._append_choice(answer, choice, state, delta, is_first=True)
        return answer

    @abstractmethod
    def _build_choice(self, state: ChoiceState, delta: Delta, is_first: bool) -> tuple[Choice, bool]:
        """Build the route-specific part of a choice, and return it with whether it has any text."""

    def _empty_chunk(self, state: ChoiceState, delta: Delta) -> bytes:
        choice, _ = self._build_choice(state, delta, is_first=False)
        return self._chunk(choice, state, delta, is_first=False)

    def _chunk(self, choice: Choice, state: ChoiceState, delta: Delta, is_first: bool) -> bytes:
        answer = self._empty_answer(self.chunk_object)
        self._append_choice(answer, choice, state, delta, is_first)
        if delta.progress is not None:
            answer.prompt_progress = delta.progress
        if self._with_usage:
            answer.usage = usage_of([state]) if self._has_continuous_usage else None
        elif delta.finish_reason is not None:  # no chunk of totals follows
            self._add_timings_and_chat_facts(answer, [state])
        return event(answer)

    def _append_choice(
        self, answer: Answer[Choice], choice: Choice, state: ChoiceState, delta: Delta, is_first: bool
    ) -> None:
        """Append `choice` to `answer`, with the stop reason and the token ids and logprobs that were requested."""
        fields = self.fields
        answer.choices.append(choice)
        if delta.finish_reason is not None:
            choice.stop_reason = delta.stop_reason
        if fields.dspark_token_origins:
            choice.dspark = chunks.Origins(token_ids=list(delta.token_ids), from_draft=list(delta.from_draft))
            if self._own_chat:
                tokenizer = self.head.logprob_formatter.tokenizer
                choice.dspark.token_bytes = [len(tokenizer.decode_bytes((token,))) for token in delta.token_ids]
        if fields.return_token_ids:
            choice.token_ids = delta.token_ids
        # A chat has one prompt for all its choices.
        prompt_holder = choice if isinstance(choice, chunks.TextChoice) else answer
        if is_first and fields.return_token_ids:
            prompt_holder.prompt_token_ids = state.request.prompt_ids
        if is_first and fields.prompt_logprobs is not None and prompt_holder.prompt_logprobs is UNSET:
            formatter = self.head.logprob_formatter
            prompt_holder.prompt_logprobs = formatter.prompt(delta.prompt_logprobs, fields.prompt_logprobs)

    def _answer_with_totals(self, object_type: str, choices: Sequence[ChoiceState]) -> Answer[Choice]:
        """Return an answer that has the usage, the metrics and the timings of `choices`, but no choice yet."""
        answer = self._empty_answer(object_type)
        answer.usage = usage_of(choices)
        answer.speculation = speculation_of(choices)
        answer.metrics = metrics_of(choices, self.head.depth)
        self._add_timings_and_chat_facts(answer, choices)
        return answer

    def _add_timings_and_chat_facts(self, answer: Answer[Choice], choices: Sequence[ChoiceState]) -> None:
        answer.timings = timings_of(choices)
        if self._own_chat:
            answer.dspark_chat = self._own_chat.describe(choices)

    def _empty_answer(self, object_type: str) -> Answer[Choice]:
        head = self.head
        return Answer(
            id=head.id,
            object=object_type,
            created=head.created,
            model=head.model,
            system_fingerprint=head.get_fingerprint(),
        )


def _select_best_choices(choices: Sequence[ChoiceState], n: int, best_of: int) -> Sequence[ChoiceState]:
    """Return the `n` choices with the highest mean logprob among the `best_of` choices of each prompt."""
    if n == best_of:
        return choices

    def negative_mean_logprob(choice: ChoiceState) -> float:
        if not choice.logprobs:  # it was aborted before its first token
            return math.inf
        return -sum(entry.logprob for entry in choice.logprobs) / len(choice.logprobs)

    groups = (choices[start : start + best_of] for start in range(0, len(choices), best_of))
    return [choice for group in groups for choice in sorted(group, key=negative_mean_logprob)[:n]]


class ChatReply(ChoicesReply):
    """The response of /v1/chat/completions. Each choice begins with the text `echo`."""

    whole_object = "chat.completion"
    chunk_object = "chat.completion.chunk"

    def __init__(
        self,
        head: ReplyHead,
        fields: ChatRequest,
        params: SamplingParams,
        output_spec: OutputSpec,
        echo: str,
        own_chat: OwnChat | None,
    ) -> None:
        super().__init__(head, fields, own_chat)
        self._parsers: dict[int, OutputParser] = defaultdict(lambda: OutputParser(output_spec))
        self._output_spec = output_spec
        self._includes_reasoning = fields.include_reasoning is not False
        self._echo_text = echo
        self._indexes_with_role: set[int] = set()
        self._logprobs: dict[int, LogprobBuffer] = defaultdict(
            lambda: LogprobBuffer(head.logprob_formatter.tokenizer, params.shown_tokens)
        )

    def _build_choice(self, state: ChoiceState, delta: Delta, is_first: bool) -> tuple[Choice, bool]:
        parser = self._parsers[state.index]
        is_last = delta.finish_reason is not None
        reasoning, text, call_deltas = parser.read(delta)
        if is_first:
            text = self._echo_text + text
        calls: list[chunks.ToolCall] | UnsetType = self._build_tool_calls(state.index, call_deltas, is_last) or UNSET
        choice: chunks.ChatChunkChoice | chunks.ChatChoice
        if self.fields.stream:
            message: chunks.ChatDelta | chunks.ChatMessage
            message = chunks.ChatDelta(content=text if text or is_first else UNSET, tool_calls=calls)
            # Clients concatenate the roles of all chunks, so only the first has one. That may be a heartbeat.
            if state.index not in self._indexes_with_role:
                self._indexes_with_role.add(state.index)
                message.role = "assistant"
            choice = chunks.ChatChunkChoice(index=state.index, delta=message)
        else:
            message = chunks.ChatMessage(content=text if text or not call_deltas else None, tool_calls=calls)
            choice = chunks.ChatChoice(index=state.index, message=message)
        if reasoning and self._includes_reasoning:
            message.reasoning = message.reasoning_content = reasoning
        choice.finish_reason = parser.calls.finish_reason(delta.finish_reason)
        if self._with_logprobs:
            logprobs = self._select_logprobs(state.index, delta)
            choice.logprobs = chunks.ChatLogprobs(self.head.logprob_formatter.chat(logprobs))
        return choice, bool(text or calls or message.reasoning)

    def _select_logprobs(self, index: int, delta: Delta) -> Sequence[TokenLogprob]:
        """Return the logprobs after the reasoning, or all if the client gets all token ids to pair them with."""
        if self._output_spec.reasoning is None or self.fields.return_token_ids or self.fields.dspark_token_origins:
            return delta.logprobs
        parser = self._parsers[index]
        logprobs = self._logprobs[index]
        logprobs.add(delta.logprobs)
        is_known = parser.phase is Phase.ANSWER or delta.finish_reason is not None
        return logprobs.take(parser.answer_start) if is_known else ()

    def _build_tool_calls(
        self, choice_index: int, call_deltas: list[ToolCallDelta], is_last: bool
    ) -> list[chunks.ToolCall]:
        """Convert deltas of tool calls to JSON. A custom tool's call is sent whole, once complete or cut off."""
        if is_last and not call_deltas:
            last_call = self._parsers[choice_index].calls.calls[-1:]
            call_deltas = [ToolCallDelta(call, "", False) for call in last_call if not call.complete]
        calls = []
        for call_delta in call_deltas:
            parsed_call = call_delta.call
            call = chunks.ToolCall(index=call_delta.call.index if self.fields.stream else UNSET)
            if not self._output_spec.tool(parsed_call.name).custom:
                call.function = chunks.FunctionCall(arguments=call_delta.arguments)
                if call_delta.is_first:
                    call.id = self.head.derive_call_id(parsed_call, choice_index)
                    call.type = "function"
                    call.function.name = parsed_call.name
                calls.append(call)
            elif parsed_call.complete or is_last:
                call.id = self.head.derive_call_id(parsed_call, choice_index)
                call.type = "custom"
                call.custom = chunks.CustomCall(parsed_call.name, custom_input(parsed_call.arguments))
                calls.append(call)
        return calls


class TextReply(ChoicesReply):
    """The response of /v1/completions."""

    whole_object = "text_completion"
    chunk_object = "text_completion"

    def __init__(self, head: ReplyHead, fields: CompletionRequest) -> None:
        super().__init__(head, fields)
        self._add_special = fields.add_special_tokens is not False
        self._offsets: dict[int, TextOffsets] = defaultdict(TextOffsets)

    def _build_choice(self, state: ChoiceState, delta: Delta, is_first: bool) -> tuple[Choice, bool]:
        text = delta.text
        ids = delta.token_ids
        top_count = self.fields.top_count()
        entries: Sequence[TokenLogprob | None] = delta.logprobs
        shown_tokens = state.request.params.shown_tokens
        tokenizer = self.head.logprob_formatter.tokenizer
        echoed_pieces: list[bytes] = []
        if is_first and self.fields.echo:
            echoed_pieces = self._echoed_bytes(state.request.prompt_ids)
            text = b"".join(echoed_pieces).decode("utf-8", "replace") + text
            ids = state.request.prompt_ids + ids
            # A choice that was aborted before its first token has no logprobs of its prompt.
            prompt_entries = delta.prompt_logprobs or (None,) * (len(state.request.prompt_ids) - 1)
            entries = (None, *prompt_entries, *entries)
        choice = chunks.TextChoice(index=state.index, text=text, finish_reason=delta.finish_reason)
        if top_count is not None:
            pieces = echoed_pieces + [
                shown_tokens.get(token) or tokenizer.decode_bytes((token,)) for token in delta.token_ids
            ]
            offsets = [self._offsets[state.index].take(piece) for piece in pieces]
            choice.logprobs = self.head.logprob_formatter.text(ids, entries, top_count, offsets)
        return choice, bool(text)

    def _echoed_bytes(self, prompt: Sequence[int]) -> list[bytes]:
        """Return each prompt token's bytes: with control tokens, but without the BOS and space that tokenizers add."""
        tokenizer = self.head.logprob_formatter.tokenizer
        pieces = [decode_with_special(tokenizer, (token,)) for token in prompt]
        # Tokenizing a sample text shows what the tokenizer puts before it.
        added_prefix = decode_with_special(tokenizer, tokenizer.encode("0", self._add_special)).rpartition(b"0")[0]
        for index, piece in enumerate(pieces):
            size = min(len(piece), len(added_prefix))
            if not size or piece[:size] != added_prefix[:size]:
                break
            pieces[index] = piece[size:]
            added_prefix = added_prefix[size:]
        return pieces

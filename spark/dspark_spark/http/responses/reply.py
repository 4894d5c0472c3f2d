"""Builds the answer of OpenAI's POST /v1/responses from the engine's deltas, whole or as server-sent events.

Both forms come from one `ResponseObject` that grows with each delta. A stream's events describe its changes.
"""

import itertools
import math
import time
from collections.abc import Sequence

from msgspec import UNSET

from dspark_spark.chat.messages import custom_input
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.chat.reasoning import Phase
from dspark_spark.chat.tools.parser import ToolCallDelta
from dspark_spark.engine.api import Delta, SamplingParams, TokenLogprob
from dspark_spark.http.generation import ChoiceState
from dspark_spark.http.logprobs import LogprobBuffer
from dspark_spark.http.reply import ReplyHead
from dspark_spark.http.responses.objects import (
    OutputCall,
    OutputCustomCall,
    OutputItem,
    OutputMessage,
    OutputReasoning,
    OutputText,
    ReasoningText,
    ResponseObject,
    ResponseUsage,
)
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.http.responses.settings import begin_response
from dspark_spark.http.stream import event
from dspark_spark.http.usage import metrics_of, speculation_of, usage_of
from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH
from dspark_spark.requests.errors import CONTEXT_OVERFLOW_CODE, ApiError, ContextOverflowError


class ResponseReply:
    """The `stream.ReplyFormat` of /v1/responses. The output is reasoning, a message and calls, or some of them."""

    def __init__(
        self, head: ReplyHead, fields: ResponseRequest, params: SamplingParams, output_spec: OutputSpec
    ) -> None:
        self._head = head
        self._is_streaming = bool(fields.stream)
        self._output_spec = output_spec
        self._parser = OutputParser(output_spec)
        self._sequence_numbers = itertools.count()
        self._text_part = OutputText()
        self._reasoning_part = ReasoningText()
        self._last_call_arguments = ""
        self._logprobs = LogprobBuffer(head.logprob_formatter.tokenizer, params.shown_tokens)
        self._response = begin_response(head, fields, params)

    def opening(self) -> bytes:
        return self._event("created", response=self._response) + self._event("in_progress", response=self._response)

    def events(self, state: ChoiceState, delta: Delta) -> bytes:
        is_last = delta.finish_reason is not None
        reasoning, text, call_deltas = self._parser.read(delta)
        self._logprobs.add(delta.logprobs)
        events = self._add_reasoning(reasoning) if reasoning else b""
        if text or (is_last and self._text_part.text):
            logprobs = self._take_logprobs(len(text), is_last)
            events += self._add_text(text, logprobs) if text or logprobs else b""
        events += b"".join(map(self._add_call, call_deltas))
        if is_last and not self._response.output:  # a response has at least one item, even if that is empty
            has_reasoning = self._parser.answer_start or self._parser.phase is Phase.REASONING
            events += self._add_reasoning("") if has_reasoning else self._add_text("", self._take_logprobs(0, is_last))
        return events

    def heartbeat(self, choices: Sequence[ChoiceState]) -> bytes:
        return self._event("in_progress", response=self._response)

    def closing(self, choices: Sequence[ChoiceState]) -> bytes:
        response = self._response
        usage = usage_of(choices)
        if choices[0].finish_reason == FINISH_LENGTH:
            response.status = "incomplete"
            response.incomplete_details = {"reason": "max_output_tokens"}
        else:
            response.status = "completed"
            response.completed_at = int(time.time())
        response.usage = ResponseUsage(
            input_tokens=usage.prompt_tokens,
            input_tokens_details={"cached_tokens": usage.prompt_tokens_details.cached_tokens, "cache_write_tokens": 0},
            output_tokens=usage.completion_tokens,
            output_tokens_details={"reasoning_tokens": usage.completion_tokens_details.reasoning_tokens},
            total_tokens=usage.total_tokens,
        )
        response.speculation = speculation_of(choices)
        response.metrics = metrics_of(choices, self._head.depth)
        complete = self._is_last_item_complete(was_cut=response.status == "incomplete")
        return self._end_item(complete) + self._event(response.status, response=response)

    def failure(self, error: ApiError) -> bytes:
        response = self._response
        response.status = "failed"
        code = "server_error" if error.status >= 500 else "invalid_prompt"
        if isinstance(error, ContextOverflowError):
            code = CONTEXT_OVERFLOW_CODE
        response.error = {"code": code, "message": str(error)}
        if response.output:
            response.output[-1].status = "completed" if self._is_last_item_complete(was_cut=True) else "incomplete"
        return self._event("failed", response=response)

    def whole(self, choices: Sequence[ChoiceState]) -> ResponseObject:
        self.events(choices[0], choices[0].as_one_delta())
        self.closing(choices)
        return self._response

    def _is_last_item_complete(self, was_cut: bool) -> bool:
        """Return whether the last item is complete. That is possible although a limit cut the markup after it."""
        calls = self._parser.calls
        if calls.calls:
            return calls.calls[-1].complete
        if isinstance(self._response.output[-1], OutputReasoning):
            return not was_cut or self._parser.phase is not Phase.REASONING
        return not was_cut or (calls.in_calls and bool(self._text_part.text))

    def _take_logprobs(self, char_count: int, is_last: bool) -> list[TokenLogprob]:
        """Return the logprobs of the next `char_count` characters, and of the final tokens unless a call follows."""
        start = self._parser.answer_start
        takes_all_remaining = is_last and not self._parser.calls.in_calls
        return self._logprobs.take(
            start, math.inf if takes_all_remaining else start + len(self._text_part.text) + char_count
        )

    def _add_reasoning(self, text: str) -> bytes:
        events = b""
        if not self._response.output:
            item = OutputReasoning(self._derive_item_id("rs"))
            events = self._begin_item(item)
            events += self._item_event("content_part.added", content_index=0, part=self._reasoning_part)
            item.content.append(self._reasoning_part)
        self._reasoning_part.text += text
        return events + self._item_event("reasoning_text.delta", content_index=0, delta=text)

    def _add_text(self, text: str, entries: Sequence[TokenLogprob]) -> bytes:
        events = b""
        output = self._response.output
        if not (output and isinstance(output[-1], OutputMessage)):
            message = OutputMessage(self._derive_item_id("msg"))
            events = self._begin_item(message)
            events += self._item_event("content_part.added", content_index=0, part=self._text_part)
            message.content.append(self._text_part)
        logprobs = self._head.logprob_formatter.chat(entries)
        self._text_part.text += text
        self._text_part.logprobs += logprobs
        return events + self._item_event("output_text.delta", content_index=0, delta=text, logprobs=logprobs)

    def _add_call(self, call_delta: ToolCallDelta) -> bytes:
        events = b""
        if call_delta.is_first:
            tool = self._output_spec.tool(call_delta.call.name)
            call_class, prefix = (OutputCustomCall, "ctc") if tool.custom else (OutputCall, "fc")
            call_id = self._head.derive_call_id(call_delta.call)
            item_id = self._derive_item_id(prefix)
            events = self._begin_item(call_class(item_id, call_id, tool.client_name, namespace=tool.namespace or UNSET))
        item = self._response.output[-1]
        self._last_call_arguments = call_delta.call.arguments
        if isinstance(item, OutputCall) and call_delta.arguments:
            item.arguments = self._last_call_arguments
            events += self._item_event("function_call_arguments.delta", delta=call_delta.arguments)
        elif isinstance(item, OutputCustomCall) and call_delta.call.complete:
            item.input = custom_input(self._last_call_arguments)
        return events

    def _derive_item_id(self, prefix: str) -> str:
        return self._head.derive_item_id(prefix, len(self._response.output))

    def _begin_item(self, item: OutputItem) -> bytes:
        output = self._response.output
        events = self._end_item(complete=True) if output else b""
        output.append(item)
        return events + self._event("output_item.added", output_index=len(output) - 1, item=item)

    def _end_item(self, complete: bool) -> bytes:
        output = self._response.output
        part = self._text_part
        item = output[-1]
        item.status = "completed" if complete else "incomplete"
        if isinstance(item, OutputCall):
            events = self._item_event("function_call_arguments.done", name=item.name, arguments=item.arguments)
        elif isinstance(item, OutputCustomCall):
            item.input = custom_input(self._last_call_arguments)
            events = self._item_event("custom_tool_call_input.delta", delta=item.input)
            events += self._item_event("custom_tool_call_input.done", input=item.input)
        elif isinstance(item, OutputReasoning):
            events = self._item_event("reasoning_text.done", content_index=0, text=self._reasoning_part.text)
            events += self._item_event("content_part.done", content_index=0, part=self._reasoning_part)
        else:
            events = self._item_event("output_text.done", content_index=0, text=part.text, logprobs=part.logprobs)
            events += self._item_event("content_part.done", content_index=0, part=part)
        return events + self._event("output_item.done", output_index=len(output) - 1, item=item)

    def _item_event(self, event_type: str, **fields: object) -> bytes:
        output = self._response.output
        return self._event(event_type, item_id=output[-1].id, output_index=len(output) - 1, **fields)

    def _event(self, event_type: str, **fields: object) -> bytes:
        if not self._is_streaming:
            return b""
        body = {"type": f"response.{event_type}", "sequence_number": next(self._sequence_numbers), **fields}
        return f"event: response.{event_type}\n".encode() + event(body)

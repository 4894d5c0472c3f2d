"""Builds a response from the engine's deltas. A stream's events are the changes of that one object."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Sequence

from dspark.finish_reasons import FINISH_LENGTH
from dspark_spark.engine.api import Delta, SamplingParams
from dspark_spark.http.chunks import TokenEntry
from dspark_spark.http.errors import ApiError
from dspark_spark.http.generation import ChoiceState
from dspark_spark.http.reply import ReplyHead
from dspark_spark.http.responses.objects import OutputCall, OutputMessage, OutputText, ResponseObject, ResponseUsage
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.http.stream import event
from dspark_spark.http.tools.formats import CallFormat
from dspark_spark.http.tools.parser import CallParser, CallPiece
from dspark_spark.http.usage import metrics_of, speculation_of, usage_of


class ResponseReply:
    """Implements `stream.Reply`. The output is a message, calls, or a message and then calls."""

    def __init__(
        self, head: ReplyHead, fields: ResponseRequest, params: SamplingParams, calls: CallFormat | None
    ) -> None:
        self._head = head
        self._streams = bool(fields.stream)
        self._parser = CallParser(calls)
        self._numbers = itertools.count()
        self._text = OutputText()
        self._unsent: list[TokenEntry] = []  # logprobs of tokens whose text is held back
        given = fields.model_dump(include={"text", "tools", "tool_choice"}, by_alias=True, exclude_none=True)
        choice = given.get("tool_choice", {"type": "auto"})
        self._response = ResponseObject(
            id=head.id,
            created_at=head.created,
            model=head.model,
            instructions=fields.instructions,
            max_output_tokens=fields.asked_tokens(),
            temperature=params.temperature,
            top_p=params.top_p,
            text={"format": {"type": "text"}} | given.get("text", {}),
            tools=given.get("tools", []),
            tool_choice=choice if choice["type"] == "function" else choice["type"],
            parallel_tool_calls=fields.parallel_tool_calls is not False,
            metadata=fields.metadata or {},
        )

    def opening(self) -> bytes:
        return self._event("created", response=self._response) + self._event("in_progress", response=self._response)

    def events(self, state: ChoiceState, delta: Delta) -> bytes:
        is_last = delta.finish_reason is not None
        text, pieces = self._parser.push(delta.text, is_last)
        self._unsent += self._head.shapes.chat(delta.logprobs)
        ends_message = is_last and not self._parser.calls and (self._unsent or not self._response.output)
        return (self._add_text(text) if text or ends_message else b"") + b"".join(map(self._add_call, pieces))

    def closing(self, choices: Sequence[ChoiceState]) -> bytes:
        response, usage = self._response, usage_of(choices)
        response.status = "completed"
        if choices[0].finish_reason == FINISH_LENGTH:
            response.status, response.incomplete_details = "incomplete", {"reason": "max_output_tokens"}
        response.usage = ResponseUsage(
            input_tokens=usage.prompt_tokens,
            input_tokens_details={"cached_tokens": usage.prompt_tokens_details.cached_tokens, "cache_write_tokens": 0},
            output_tokens=usage.completion_tokens,
            output_tokens_details={"reasoning_tokens": 0},
            total_tokens=usage.total_tokens,
        )
        response.speculation, response.metrics = speculation_of(choices), metrics_of(choices, self._head.depth)
        calls = self._parser.calls
        complete = calls[-1].complete if calls else response.status == "completed"
        return self._end_item(complete) + self._event(response.status, response=response)

    def failure(self, error: ApiError) -> bytes:
        response = self._response
        response.status = "failed"
        response.error = {"code": "server_error" if error.status >= 500 else "invalid_prompt", "message": str(error)}
        if response.output:
            response.output[-1].status = "incomplete"
        return self._event("failed", response=response)

    def whole(self, choices: Sequence[ChoiceState]) -> ResponseObject:
        self.events(choices[0], choices[0].as_one_delta())
        self.closing(choices)
        return self._response

    def _add_text(self, text: str) -> bytes:
        events = b""
        if not self._response.output:
            message = OutputMessage(f"msg_{uuid.uuid4().hex}")
            events = self._begin_item(message) + self._of_item("content_part.added", content_index=0, part=self._text)
            message.content.append(self._text)
        logprobs, self._unsent = self._unsent, []
        self._text.text += text
        self._text.logprobs += logprobs
        return events + self._of_item("output_text.delta", content_index=0, delta=text, logprobs=logprobs)

    def _add_call(self, piece: CallPiece) -> bytes:
        events = b""
        if piece.is_first:
            events = self._begin_item(OutputCall(f"fc_{uuid.uuid4().hex}", piece.call.id, piece.call.name))
        item = self._response.output[-1]
        assert isinstance(item, OutputCall)
        item.arguments += piece.arguments
        if piece.arguments:
            events += self._of_item("function_call_arguments.delta", delta=piece.arguments)
        return events

    def _begin_item(self, item: OutputMessage | OutputCall) -> bytes:
        output = self._response.output
        events = self._end_item(complete=True) if output else b""
        output.append(item)
        return events + self._event("output_item.added", output_index=len(output) - 1, item=item)

    def _end_item(self, complete: bool) -> bytes:
        output, part = self._response.output, self._text
        item = output[-1]
        item.status = "completed" if complete else "incomplete"
        if isinstance(item, OutputCall):
            events = self._of_item("function_call_arguments.done", name=item.name, arguments=item.arguments)
        else:
            events = self._of_item("output_text.done", content_index=0, text=part.text, logprobs=part.logprobs)
            events += self._of_item("content_part.done", content_index=0, part=part)
        return events + self._event("output_item.done", output_index=len(output) - 1, item=item)

    def _of_item(self, kind: str, **fields: object) -> bytes:
        output = self._response.output
        return self._event(kind, item_id=output[-1].id, output_index=len(output) - 1, **fields)

    def _event(self, kind: str, **fields: object) -> bytes:
        if not self._streams:
            return b""
        body = {"type": f"response.{kind}", "sequence_number": next(self._numbers), **fields}
        return f"event: response.{kind}\n".encode() + event(body)

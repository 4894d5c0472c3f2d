"""Builds the answer of Anthropic's POST /v1/messages from the engine's deltas, whole or as server-sent events.

Both forms come from one `MessageObject` that grows with each delta. A stream's events describe its changes.
"""

from collections.abc import Sequence
from typing import Any

from msgspec import UNSET, Struct, UnsetType, field

from dspark_spark.chat.messages import parse_arguments
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.engine.api import Delta
from dspark_spark.http.chunks import RequestMetrics, Speculation
from dspark_spark.http.generation import ChoiceState
from dspark_spark.http.reply import ReplyHead
from dspark_spark.http.stream import event
from dspark_spark.http.usage import metrics_of, speculation_of, usage_of
from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH
from dspark_spark.requests.errors import ApiError


class TextBlock(Struct, tag="text"):
    """The assistant's text."""

    text: str = ""


class ThinkingBlock(Struct, tag="thinking"):
    """The model's reasoning, which is not signed."""

    thinking: str = ""
    signature: str = ""


class ToolUseBlock(Struct, tag="tool_use"):
    """A call for the client to make; its result names `id`."""

    id: str
    name: str
    input: dict[str, Any] = field(default_factory=dict)


class MessageUsage(Struct, kw_only=True):
    """Token counts; `input_tokens` are those of the prompt that the prefix cache did not have."""

    input_tokens: int = 0
    cache_read_input_tokens: int = 0
    cache_creation_input_tokens: int = 0
    output_tokens: int = 0
    output_tokens_details: dict[str, int] = field(default_factory=dict)


class MessageObject(Struct, kw_only=True, tag="message"):
    """The answer of /v1/messages."""

    id: str
    role: str = "assistant"
    model: str
    content: list[TextBlock | ThinkingBlock | ToolUseBlock] = field(default_factory=list)
    stop_reason: str | None = None
    stop_sequence: str | None = None
    usage: MessageUsage = field(default_factory=MessageUsage)
    speculation: Speculation | UnsetType = UNSET
    metrics: RequestMetrics | UnsetType = UNSET


class TokenCount(Struct):
    """The length of a prompt."""

    input_tokens: int


class MessageReply:
    """Formats one answer as an Anthropic message, or as its events if `streams`. Implements `stream.ReplyFormat`."""

    def __init__(self, head: ReplyHead, streams: bool, output_spec: OutputSpec) -> None:
        self._head = head
        self._is_streaming = streams
        self._parser = OutputParser(output_spec)
        self._message = MessageObject(id=head.id, model=head.model)
        self._has_begun = False

    def opening(self) -> bytes:
        """Send nothing yet: `message_start` needs the count of cached tokens, which comes with the first delta."""
        return b""

    def events(self, state: ChoiceState, delta: Delta) -> bytes:
        events = b""
        if not self._has_begun:
            self._has_begun = True
            self._message.usage = _usage([state])
            events = self._event("message_start", message=self._message)
        reasoning, text, call_deltas = self._parser.read(delta)
        for block_class, text_field, new_text in ((ThinkingBlock, "thinking", reasoning), (TextBlock, "text", text)):
            if new_text:
                content = self._message.content
                if not (content and isinstance(content[-1], block_class)):
                    events += self._begin_block(block_class())
                setattr(content[-1], text_field, getattr(content[-1], text_field) + new_text)
                events += self._block_event("delta", delta={"type": f"{text_field}_delta", text_field: new_text})
        for call_delta in call_deltas:
            if call_delta.is_first:
                call_id = self._head.derive_call_id(call_delta.call)
                events += self._begin_block(ToolUseBlock(call_id, call_delta.call.name))
            json_delta = {"type": "input_json_delta", "partial_json": call_delta.arguments}
            events += self._block_event("delta", delta=json_delta)
        return events

    def heartbeat(self, choices: Sequence[ChoiceState]) -> bytes:
        return self._event("ping")

    def closing(self, choices: Sequence[ChoiceState]) -> bytes:
        message = self._message
        [state] = choices
        reason = self._parser.calls.finish_reason(state.finish_reason)
        message.stop_reason = {FINISH_LENGTH: "max_tokens", "tool_calls": "tool_use"}.get(reason or "", "end_turn")
        if message.stop_reason == "end_turn" and isinstance(state.stop_reason, str):
            message.stop_reason = "stop_sequence"
            message.stop_sequence = state.stop_reason
        message.usage = _usage(choices)
        message.speculation = speculation_of(choices)
        message.metrics = metrics_of(choices, self._head.depth)
        stop_fields = {"stop_reason": message.stop_reason, "stop_sequence": message.stop_sequence}
        events = self._block_event("stop") if message.content else b""
        events += self._event("message_delta", delta=stop_fields, usage=message.usage)
        return events + self._event("message_stop")

    def failure(self, error: ApiError) -> bytes:
        return b"event: error\n" + event(error.anthropic_body)

    def whole(self, choices: Sequence[ChoiceState]) -> MessageObject:
        # Replaying the output as one delta builds the message. The events themselves are not needed.
        self.events(choices[0], choices[0].as_one_delta())
        self.closing(choices)
        blocks = [block for block in self._message.content if isinstance(block, ToolUseBlock)]
        for block, call in zip(blocks, self._parser.calls.calls, strict=True):
            block.input = parse_arguments(call.arguments)
        return self._message

    def _begin_block(self, block: TextBlock | ThinkingBlock | ToolUseBlock) -> bytes:
        events = self._block_event("stop") if self._message.content else b""
        self._message.content.append(block)
        return events + self._block_event("start", content_block=block)

    def _block_event(self, event_suffix: str, **fields: object) -> bytes:
        return self._event(f"content_block_{event_suffix}", index=len(self._message.content) - 1, **fields)

    def _event(self, event_type: str, **fields: object) -> bytes:
        return f"event: {event_type}\n".encode() + event({"type": event_type, **fields}) if self._is_streaming else b""


def _usage(choices: Sequence[ChoiceState]) -> MessageUsage:
    usage = usage_of(choices)
    cached_tokens = usage.prompt_tokens_details.cached_tokens
    return MessageUsage(
        input_tokens=usage.prompt_tokens - cached_tokens,
        cache_read_input_tokens=cached_tokens,
        output_tokens=usage.completion_tokens,
        output_tokens_details={"thinking_tokens": usage.completion_tokens_details.reasoning_tokens},
    )

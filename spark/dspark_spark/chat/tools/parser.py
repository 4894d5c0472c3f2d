"""The streaming tool parser: splits generated text into content and tool calls.

The result does not depend on how the text is chunked. One step's tokens may end the content, hold a whole call and
begin the next. A grammar has already constrained the calls, so nothing is repaired here.
"""

from collections.abc import Mapping

from msgspec import Struct

from dspark_spark.chat.markers import strip_partial_marker
from dspark_spark.chat.tools.arguments import ArgumentReader, GemmaReader, JsonReader, PythonReader, XmlReader
from dspark_spark.chat.tools.element_reader import ElementReader
from dspark_spark.chat.tools.formats import ToolCallFormat
from dspark_spark.engine.api import xml_values


class PartialToolCall(Struct):
    """A tool call, with the arguments that have been parsed so far."""

    index: int
    name: str
    arguments: str = ""
    complete: bool = False


class ToolCallDelta(Struct, frozen=True):
    """The argument text that one chunk adds to `call`. `is_first` says that the call begins in this chunk."""

    call: PartialToolCall
    arguments: str
    is_first: bool


class ToolParser:
    """Parses the tool calls of one choice. Without a format, all text is content.

    `kinds` holds the JSON types of each function's parameters.
    """

    def __init__(
        self, call_format: ToolCallFormat | None, kinds: Mapping[str, xml_values.ParameterKinds] | None = None
    ) -> None:
        self.calls: list[PartialToolCall] = []
        self._call_format = call_format
        self._kinds = kinds or {}
        self._pending = ""
        self._has_content = False
        self.in_calls = False
        self._reader: ArgumentReader = JsonReader()
        self._consumed_spans: list[tuple[str, bool]] = []  # (text, whether it is content or an argument's value)

    def push(self, text: str, is_last: bool) -> tuple[str, list[ToolCallDelta]]:
        """Consume `text`, and return the new content and call deltas. A call cut off before its name is dropped."""
        call_format = self._call_format
        self._consumed_spans = []
        self._pending += text
        if call_format is None:
            return self._consume(len(self._pending)), []
        content = "" if self.in_calls else self._consume_content(call_format, is_last)
        call_deltas = self._read_calls(call_format) if self.in_calls else []
        return content, call_deltas

    def spans(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Consume `text`, and return its spans as (text, whether stop strings apply). Do not mix this with `push`."""
        self.push(text, is_last)
        if is_last:
            self._consume(len(self._pending), is_markup=True)
        return self._consumed_spans

    def finish_reason(self, reason: str | None) -> str | None:
        """Return "tool_calls" if the output stopped after a complete call, and else the engine's `reason`."""
        return "tool_calls" if reason == "stop" and self.calls and self.calls[-1].complete else reason

    def _consume_content(self, call_format: ToolCallFormat, is_last: bool) -> str:
        pending = self._pending
        # After content, `pending` starts in mid-line. A dummy character keeps `^` in the pattern from matching there.
        line_prefix = "." if self._has_content else ""
        find = call_format.any_marker.match if call_format.first_only else call_format.any_marker.search
        if marker_match := find(line_prefix + pending, len(line_prefix)):
            self.in_calls = True
            marker_start = marker_match.start(marker_match.lastindex or 0) - len(line_prefix)
            content = self._consume(len(pending[:marker_start].rstrip()))
            self._consume(marker_start - len(content), is_markup=True)
            return content
        if is_last:
            return self._consume(len(pending))
        if call_format.first_only:
            if any(marker.startswith(pending) for marker in call_format.markers):
                return ""
            self._call_format = None  # the answer does not begin with a call, so all further text is content
            return self._consume(len(pending))
        # Trailing whitespace is held back too, because it is dropped if a call follows.
        content = self._consume(len(strip_partial_marker(pending, call_format.markers).rstrip()))
        self._has_content |= bool(content)
        return content

    def _read_calls(self, call_format: ToolCallFormat) -> list[ToolCallDelta]:
        deltas = []
        while self._pending:
            is_first = not self.calls or self.calls[-1].complete
            if is_first:
                head = (call_format.next_head if self.calls else call_format.first_head).match(self._pending)
                if head is None:
                    break
                self._consume(head.end(), is_markup=True)
                self.calls.append(PartialToolCall(len(self.calls), head[1]))
                self._reader = self._reader_of(call_format, head[1])
            call = self.calls[-1]
            arguments = self._read_arguments()
            call.arguments += arguments
            call.complete = self._reader.complete
            if arguments or is_first:
                deltas.append(ToolCallDelta(call, arguments, is_first))
            if not call.complete:
                break
        return deltas

    def _reader_of(self, call_format: ToolCallFormat, name: str) -> ArgumentReader:
        if (tags := call_format.tags) is not None:
            kinds = self._kinds[name]
            return XmlReader(tags, kinds) if kinds.elements is None else ElementReader(tags, kinds.elements)
        if call_format.notation == "python":
            return PythonReader()
        return GemmaReader() if call_format.notation == "gemma" else JsonReader()

    def _read_arguments(self) -> str:
        parts = []
        while self._pending and not self._reader.complete and (step := self._reader.read(self._pending)):
            self._consume(step.size, step.is_markup)
            parts.append(step.json)
        return "".join(parts)

    def _consume(self, count: int, is_markup: bool = False) -> str:
        taken = self._pending[:count]
        self._pending = self._pending[count:]
        self._consumed_spans.append((taken, not is_markup))
        return taken

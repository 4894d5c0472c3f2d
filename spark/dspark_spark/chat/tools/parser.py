"""The streaming tool parser: splits generated text into content and tool calls.

The result does not depend on how the text is chunked. One speculative round may end the content, hold a whole call and
begin the next. A grammar has already constrained the calls, so nothing is repaired here.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field

from dspark_spark.chat.marks import until_mark
from dspark_spark.chat.tools.arguments import ArgumentReader, GemmaReader, JsonReader, XmlReader
from dspark_spark.chat.tools.formats import CallFormat
from dspark_spark.engine.api import xml_values


@dataclass(slots=True)
class Call:
    """A call, with the arguments so far."""

    index: int
    name: str
    arguments: str = ""
    complete: bool = False
    id: str = field(default_factory=lambda: f"call_{uuid.uuid4().hex[:24]}")


@dataclass(frozen=True, slots=True)
class CallPiece:
    """What one push added to a call."""

    call: Call
    arguments: str
    is_first: bool


class CallParser:
    """Parses the tool calls of one choice. Without a format, all text is content.

    `kinds` holds the JSON types of each function's parameters.
    """

    def __init__(self, form: CallFormat | None, kinds: Mapping[str, xml_values.ParameterKinds] | None = None) -> None:
        self.calls: list[Call] = []
        self._form = form
        self._kinds = kinds or {}
        self._held = ""
        self.in_calls = False
        self._reader: ArgumentReader = JsonReader()
        self._taken: list[tuple[str, bool]] = []

    def push(self, text: str, is_last: bool) -> tuple[str, list[CallPiece]]:
        """Consume `text`, and return the new content and call deltas. A call cut off before its name is dropped."""
        form = self._form
        self._taken = []
        self._held += text
        if form is None:
            return self._take(len(self._held)), []
        message = "" if self.in_calls else self._message(form, is_last)
        return message, self._pieces(form) if self.in_calls else []

    def stretches(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Consume `text` in place of `push`, and return its classified spans: True for content and arguments."""
        self.push(text, is_last)
        if is_last:
            self._take(len(self._held), is_frame=True)
        return self._taken

    def finish_reason(self, reason: str | None) -> str | None:
        """The engine's reason, or "tool_calls" where the client can now make them."""
        return "tool_calls" if reason == "stop" and self.calls and self.calls[-1].complete else reason

    def _message(self, form: CallFormat, is_last: bool) -> str:
        held = self._held
        find = re.match if form.first_only else re.search
        if found := find("|".join(map(re.escape, form.markers)), held):
            self.in_calls = True
            message = self._take(len(held[: found.start()].rstrip()))
            self._take(found.start() - len(message), is_frame=True)
            return message
        if is_last:
            return self._take(len(held))
        if form.first_only:
            if any(marker.startswith(held) for marker in form.markers):
                return ""
            self._form = None
            return self._take(len(held))
        # Trailing whitespace is held back too, because it is dropped if a call follows.
        return self._take(len(until_mark(held, form.markers)[0].rstrip()))

    def _pieces(self, form: CallFormat) -> list[CallPiece]:
        pieces = []
        while self._held:
            is_first = not self.calls or self.calls[-1].complete
            if is_first:
                head = (form.next_head if self.calls else form.first_head).match(self._held)
                if head is None:
                    break
                self._take(head.end(), is_frame=True)
                self.calls.append(Call(len(self.calls), head[1]))
                self._reader = self._reader_of(form, head[1])
            call = self.calls[-1]
            arguments = self._arguments()
            call.arguments += arguments
            call.complete = self._reader.complete
            if arguments or is_first:
                pieces.append(CallPiece(call, arguments, is_first))
            if not call.complete:
                break
        return pieces

    def _reader_of(self, form: CallFormat, name: str) -> ArgumentReader:
        if form.tags is not None:
            return XmlReader(form.tags, self._kinds[name])
        return GemmaReader() if form.notation == "gemma" else JsonReader()

    def _arguments(self) -> str:
        parts = []
        while self._held and not self._reader.complete and (step := self._reader.read(self._held)):
            self._take(step.size, step.is_frame)
            parts.append(step.json)
        return "".join(parts)

    def _take(self, count: int, is_frame: bool = False) -> str:
        taken = self._held[:count]
        self._held = self._held[count:]
        self._taken.append((taken, not is_frame))
        return taken

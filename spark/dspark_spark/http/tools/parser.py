"""Splits generated text into the message and its calls, as it comes.

The result does not depend on how the text is cut: one speculative round may end the message, hold a whole call and
begin the next. The grammar has shaped the calls already, so nothing is repaired here.
"""

from __future__ import annotations

import re
import uuid
from dataclasses import dataclass, field

from dspark_spark.http.tools.formats import CallFormat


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


class _ObjectEnd:
    """Finds where a JSON object ends."""

    def __init__(self) -> None:
        self._depth = 0
        self._quoted = self._escaped = False

    def find(self, text: str) -> int | None:
        """How many characters of this further text belong to the object, if it ends there."""
        for count, char in enumerate(text, 1):
            if self._escaped:
                self._escaped = False
            elif char == '"':
                self._quoted = not self._quoted
            elif self._quoted:
                self._escaped = char == "\\"
            elif char in "{}":
                self._depth += 1 if char == "{" else -1
                if not self._depth:
                    return count
        return None


class CallParser:
    """One choice's text. Without a format all of it is the message."""

    def __init__(self, form: CallFormat | None) -> None:
        self.calls: list[Call] = []
        self._form = form
        self._held = ""
        self.in_calls = False
        self._end = _ObjectEnd()
        self._taken: list[tuple[str, bool]] = []

    def push(self, text: str, is_last: bool) -> tuple[str, list[CallPiece]]:
        """New text of the message, and new parts of calls. A call that is cut off before its name is dropped."""
        form, self._taken = self._form, []
        self._held += text
        if form is None:
            return self._take(len(self._held)), []
        message = "" if self.in_calls else self._message(form, is_last)
        return message, self._pieces(form) if self.in_calls else []

    def stretches(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Instead of `push`: the text itself, as far as it is known whether it is message or arguments, or frame."""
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
        begun = max(size for marker in form.markers for size in range(len(marker)) if held.endswith(marker[:size]))
        # White space waits too: before a call it is layout.
        return self._take(len(held[: len(held) - begun].rstrip()))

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
            call, end = self.calls[-1], self._end.find(self._held)
            arguments = self._take(end or len(self._held))
            call.arguments += arguments
            call.complete = end is not None
            pieces.append(CallPiece(call, arguments, is_first))
        return pieces

    def _take(self, count: int, is_frame: bool = False) -> str:
        taken, self._held = self._held[:count], self._held[count:]
        self._taken.append((taken, not is_frame))
        return taken

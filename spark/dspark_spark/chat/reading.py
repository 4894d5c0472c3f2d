"""Splits a model's streamed output into reasoning, content and tool calls, and drops the markup between them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from dspark_spark.chat.marks import as_bytes, from_bytes, until_mark
from dspark_spark.chat.thinking import ANSWER, Phase, Place, Position, Stretches, Thinking
from dspark_spark.chat.thought_budget import Budget
from dspark_spark.chat.tools.formats import CallFormat
from dspark_spark.chat.tools.offer import Offered, ToolOffer
from dspark_spark.chat.tools.parser import CallParser, CallPiece
from dspark_spark.engine.api import Delta, StopScope, xml_values
from dspark_spark.monitoring.finish_reasons import FINISH_STOP


class Parsed(NamedTuple):
    """The reasoning, content and tool call deltas that a chunk of output adds."""

    thought: str
    message: str
    pieces: list[CallPiece]


@dataclass(frozen=True, slots=True)
class Reading:
    """The description of how one request's output is parsed.

    `calls` is the tool call format, if calls are allowed. `thinking` is None if reasoning is not parsed. `kinds` holds
    the JSON types of each function's parameters, for notations that do not show them. `budget` is the reasoning budget,
    if the answer is free text. After it has cut the reasoning short, stray reasoning markers are dropped from the
    content.
    """

    calls: CallFormat | None = None
    offer: ToolOffer | None = None
    thinking: Thinking | None = None
    kinds: Mapping[str, xml_values.ParameterKinds] = field(default_factory=dict)
    budget: Budget | None = None

    def tool(self, name: str) -> Offered:
        """Return the tool that a call names."""
        return next((tool for tool in (self.offer.allowed if self.offer else ()) if tool.name == name), Offered(name))

    def stop_scope(self) -> StopScope:
        """Limit stop strings to content and arguments, since the client does not control markup or reasoning."""
        return AnswerParser(self).stretches


class AnswerParser:
    """The streaming parser of one choice. Its result does not depend on how the output is chunked.

    `answer_start` counts the characters so far that precede the answer: reasoning, markers and whitespace.
    """

    def __init__(self, reading: Reading) -> None:
        self.calls = CallParser(reading.calls, reading.kinds)
        self.answer_start = 0
        self._place: Position = reading.thinking.start if reading.thinking else ANSWER
        self._answering = False
        self._call_phase = Phase.CALL if reading.calls and reading.calls.in_header else Phase.ANSWER
        self._open_call: list[str] = []
        self._budget = reading.budget
        self._strays: tuple[str, ...] = ()
        self._held = ""

    @property
    def phase(self) -> Phase:
        return self._place.phase

    def read(self, delta: Delta) -> Parsed:
        for token in delta.token_ids if self._budget else ():
            self._budget = self._budget and self._budget.after(token)
            if self._budget and self._budget.cut_short:
                self._strays = self._budget.parser.strays
                self._budget = None
        ends_turn = delta.finish_reason == FINISH_STOP and delta.stop_reason is None
        return self.push(delta.text, delta.finish_reason is not None, ends_turn)

    def push(self, text: str, is_last: bool, ends_turn: bool = False) -> Parsed:
        """Parse the next chunk. `ends_turn` says that the model itself ended the output."""
        thought = ""
        message = ""
        pieces = []
        for phase, stretch, ends in self._split(text, is_last, ends_turn):
            self._answering |= phase in (Phase.ANSWER, Phase.CALL)
            if phase is self._call_phase:
                content, new = self.calls.push(stretch, ends)
                message += content
                pieces += new
            elif phase is Phase.ANSWER:
                message += stretch
            elif not self._answering:
                self.answer_start += len(stretch)
                thought += stretch if phase is Phase.THOUGHT else ""
        return Parsed(thought, self._without_strays(message, is_last) if self._strays else message, pieces)

    def _without_strays(self, content: str, is_last: bool) -> str:
        """Drop stray reasoning markers. They are not masked, since a model kept from closing would retry forever."""
        kept = ""
        rest = self._held + content
        while True:
            before, mark, rest = until_mark(rest, self._strays, is_last or self.calls.in_calls)
            kept += before
            if not mark:
                self._held = rest
                return kept

    def stretches(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Consume `text` in place of `push`, and return its spans, each with whether stop strings apply to it."""
        found = []
        for phase, stretch, ends in self._split(text, is_last):
            may_have_calls = phase is self._call_phase
            found += self.calls.stretches(stretch, ends) if may_have_calls else [(stretch, phase is Phase.ANSWER)]
        return found

    def _split(self, text: str, is_last: bool, ends_turn: bool = False) -> list[tuple[Phase, str, bool]]:
        """Split `text` into spans, each with its phase and whether it is the last of the output."""
        if self._place is ANSWER:
            return [(Phase.ANSWER, text, is_last)]
        place, found = self._place.after(as_bytes(text), is_last and not ends_turn)
        has_called = ends_turn and isinstance(place, Place) and place.watch is not None and place.watch.may_be_whole
        more: Stretches = []
        if has_called:
            place = ANSWER
            more = [(Phase.ANSWER, "")]
        elif ends_turn:
            place, more = place.after("", True)
        self._place = place
        stretches = []
        for phase, stretch in (*found, *more):
            self._open_call.append(stretch)
            if phase is not Phase.OPEN_CALL:
                stretches.append((phase, from_bytes("".join(self._open_call))))
                self._open_call.clear()
        return [(phase, stretch, is_last and n == len(stretches)) for n, (phase, stretch) in enumerate(stretches, 1)]

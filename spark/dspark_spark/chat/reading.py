"""What the text of a conversation's answer means: a thought, a message, calls, and the frame between them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from dspark_spark.chat.marks import as_bytes, from_bytes, until_mark
from dspark_spark.chat.thinking import ANSWER, Phase, Place, Position, Thinking
from dspark_spark.chat.thought_budget import Budget
from dspark_spark.chat.tools.formats import CallFormat
from dspark_spark.chat.tools.offer import Offered, ToolOffer
from dspark_spark.chat.tools.parser import CallParser, CallPiece
from dspark_spark.engine.api import Delta, StopScope, xml_values
from dspark_spark.monitoring.finish_reasons import FINISH_STOP


class Parsed(NamedTuple):
    """What further text adds to each part."""

    thought: str
    message: str
    pieces: list[CallPiece]


@dataclass(frozen=True, slots=True)
class Reading:
    """calls: how the model writes them, if it may. thinking: None where the text has no thought to set apart.

    kinds: of each function's parameters, for a notation that does not show them. budget: of the thought, where the
    answer is free text. Behind a thought that it has cut short, the marks of thoughts are dropped from the message.
    """

    calls: CallFormat | None = None
    offer: ToolOffer | None = None
    thinking: Thinking | None = None
    kinds: Mapping[str, xml_values.ParameterKinds] = field(default_factory=dict)
    budget: Budget | None = None

    def tool(self, name: str) -> Offered:
        """The one that a call names."""
        return next((tool for tool in (self.offer.allowed if self.offer else ()) if tool.name == name), Offered(name))

    def stop_scope(self) -> StopScope:
        """Stop strings count in the message and in arguments: the client has no say in the frame or the thought."""
        return AnswerParser(self).stretches


class AnswerParser:
    """One choice's text, however it is cut. answer_start: the characters so far of thought, marks and gap."""

    def __init__(self, reading: Reading) -> None:
        self.calls = CallParser(reading.calls, reading.kinds)
        self.answer_start = 0
        self._place: Position = reading.thinking.start if reading.thinking else ANSWER
        self._answering = False
        self._of_calls = Phase.CALL if reading.calls and reading.calls.in_header else Phase.ANSWER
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
                self._strays = self._budget.marks.strays
                self._budget = None
        ends_turn = delta.finish_reason == FINISH_STOP and delta.stop_reason is None
        return self.push(delta.text, delta.finish_reason is not None, ends_turn)

    def push(self, text: str, is_last: bool, ends_turn: bool = False) -> Parsed:
        """ends_turn: the model itself has ended the text."""
        thought = ""
        message = ""
        pieces = []
        for phase, stretch, ends in self._split(text, is_last, ends_turn):
            self._answering |= phase in (Phase.ANSWER, Phase.CALL)
            if phase is self._of_calls:
                words, new = self.calls.push(stretch, ends)
                message += words
                pieces += new
            elif phase is Phase.ANSWER:
                message += stretch
            elif not self._answering:
                self.answer_start += len(stretch)
                thought += stretch if phase is Phase.THOUGHT else ""
        return Parsed(thought, self._without_strays(message, is_last) if self._strays else message, pieces)

    def _without_strays(self, words: str, is_last: bool) -> str:
        """The model does see them: one that is kept from closing its thought would try again and again."""
        kept = ""
        rest = self._held + words
        while True:
            before, mark, rest = until_mark(rest, self._strays, is_last or self.calls.in_calls)
            kept += before
            if not mark:
                self._held = rest
                return kept

    def stretches(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Instead of `push`: see `StopScope`."""
        found = []
        for phase, stretch, ends in self._split(text, is_last):
            is_read = phase is self._of_calls
            found += self.calls.stretches(stretch, ends) if is_read else [(stretch, phase is Phase.ANSWER)]
        return found

    def _split(self, text: str, is_last: bool, ends_turn: bool = False) -> list[tuple[Phase, str, bool]]:
        """Each stretch with whether it is the very last."""
        if self._place is ANSWER:
            return [(Phase.ANSWER, text, is_last)]
        place, found = self._place.after(as_bytes(text), is_last and not ends_turn)
        has_called = ends_turn and isinstance(place, Place) and place.watch is not None and place.watch.may_be_whole
        place, more = (
            (ANSWER, [(Phase.ANSWER, "")]) if has_called else place.after("", True) if ends_turn else (place, [])
        )
        self._place = place
        stretches = []
        for phase, stretch in (*found, *more):
            self._open_call.append(stretch)
            if phase is not Phase.OPEN_CALL:
                stretches.append((phase, from_bytes("".join(self._open_call))))
                self._open_call.clear()
        return [(phase, stretch, is_last and n == len(stretches)) for n, (phase, stretch) in enumerate(stretches, 1)]

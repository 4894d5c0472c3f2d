"""What the text of a conversation's answer means: a thought, a message, calls, and the frame between them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from dspark_spark.chat.thinking import ANSWER, Phase, Position, Thinking
from dspark_spark.chat.tools.formats import CallFormat
from dspark_spark.chat.tools.offer import Offered, ToolOffer
from dspark_spark.chat.tools.parser import CallParser, CallPiece
from dspark_spark.engine.api import StopScope, xml_values


class Parsed(NamedTuple):
    """What further text adds to each part."""

    thought: str
    message: str
    pieces: list[CallPiece]


@dataclass(frozen=True, slots=True)
class Reading:
    """calls: how the model writes them, if it may. thinking: None where the text has no thought to set apart.

    kinds: of each function's parameters, for a notation that does not show them.
    """

    calls: CallFormat | None = None
    offer: ToolOffer | None = None
    thinking: Thinking | None = None
    kinds: Mapping[str, xml_values.ParameterKinds] = field(default_factory=dict)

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

    @property
    def phase(self) -> Phase:
        return self._place.phase

    def push(self, text: str, is_last: bool) -> Parsed:
        thought, message, pieces = "", "", []
        for phase, stretch, ends in self._split(text, is_last):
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
        return Parsed(thought, message, pieces)

    def stretches(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Instead of `push`: see `StopScope`."""
        found = []
        for phase, stretch, ends in self._split(text, is_last):
            is_read = phase is self._of_calls
            found += self.calls.stretches(stretch, ends) if is_read else [(stretch, phase is Phase.ANSWER)]
        return found

    def _split(self, text: str, is_last: bool) -> list[tuple[Phase, str, bool]]:
        """Each stretch with whether it is the very last."""
        if self._place is ANSWER:
            return [(Phase.ANSWER, text, is_last)]
        self._place, stretches = self._place.after(text, is_last)
        return [(phase, stretch, is_last and n == len(stretches)) for n, (phase, stretch) in enumerate(stretches, 1)]
